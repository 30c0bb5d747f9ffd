"""Refuses, or warns of, a branch or tag that is named like a commit id but points to another
commit.
"""

import dataclasses
import logging
from collections.abc import Sequence
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.ref_rules import RefRule
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.request_context import (
    RequestContext,
    required_request,
)
from quorepo.rpc.edge.writes.portable_names import PortableNames
from quorepo.rpc.edge.writes.verification import Target
from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.errors import Rejected
from quorepo.storage.history.rules.misnamed_refs import (
    FindMisnamed,
    Ref,
    misleading_id,
    misnamed_warning,
)
from quorepo.storage.history.rules.rule_jobs import NewPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import describe
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.worker_pool import WorkerPool

log = logging.getLogger(__name__)

_SCANNED_INLINE_MAX = 200  # refs, on the event loop


@dataclasses.dataclass(eq=False, repr=False)
class CommitNames:
    """Finds the refs that are named like the id of a commit that the caller may read, but point to
    another commit.
    """

    portable_names: PortableNames
    reads: Reads
    visible_refs: VisibleRefs
    workers: WorkerPool
    metrics: EdgeMetrics
    limits: StorageLimits

    async def refusals(
        self,
        ctx: RequestContext,
        target: Target,
        changes: Sequence[RefChange],
        packs: Sequence[log_pb2.PackAddition],
        rules: Sequence[RefRule],
    ) -> dict[bytes, str]:
        """Returns a refusal for each ref that is named like a commit id but would point to another
        commit, if any of `rules` protects refs.

        Warns the caller of the other misnamed refs. Raises what workers raise.
        """
        new = [(change.name, change.new) for change in changes if change.new]
        if not (found := await self._find(ctx, target, new, packs)):
            return {}
        refused = {}
        if rule := next((rule for rule in rules if rule.protects), None):
            refs = target.view.refs if target.view else {}
            old = [(name, refs[name]) for name, _ in found if name in refs]
            already = dict(await self._find(ctx, target, old, ()))
            why = f"a name that is the id of another commit prohibited by {rule.name}"
            refused = {name: why for name, _ in found if name not in already}
            self.metrics.rule_refusals.labels("ambiguous").inc(len(refused))
        if allowed := [ref for ref in found if ref[0] not in refused]:
            ctx.warn(warning := misnamed_warning(allowed))
            if ctx.identity.mirror:  # nobody waits for most of its runs
                log.warning("misnamed refs", extra=fields(path=target.path, warning=warning))
        return refused

    async def warn_of_stored(self, path: str, repository_id: str) -> None:
        """Warns the caller of stored refs that are named like a commit id, or that fail on macOS or
        Windows.

        A failure becomes a warning too, because the caller's change is done.
        """
        ctx = required_request()
        await self.portable_names.warn_of_all(ctx, repository_id)
        try:
            states = self.reads.states
            is_small = states.lookup_nowait(
                GROUP_STORAGE, lambda c: _has_few_refs(c, repository_id)
            )
            read = states.lookup if is_small else states.in_group
            refs = await read(GROUP_STORAGE, lambda state: _named_like_ids(state, repository_id))
            view = await self.reads.find(path, consistency="local") if refs else None
            if view and view.repository_id == repository_id:
                shown = self.visible_refs.shown_to(ctx.identity, view).refs
                refs = [ref for ref in refs if shown.get(ref[0]) == ref[1]]
                if found := await self._find(ctx, Target(path, view, view.object_format), refs, ()):
                    ctx.warn(misnamed_warning(found))
        except Rejected as error:
            ctx.warn(f"the check for refs that are named after a commit failed: {error.reason}")

    async def _find(
        self,
        ctx: RequestContext,
        target: Target,
        refs: Sequence[Ref],
        packs: Sequence[log_pb2.PackAddition],
    ) -> list[Ref]:
        if not (suspects := [ref for ref in refs if misleading_id(*ref)]):
            return []
        states, tips = self.reads.states, None
        if target.view is None:
            layout = states.layout(target.group)
            objects = describe(layout, new_repository_id(), (), target.object_format)
        else:
            objects = target.view.describe()
            shown = await self.visible_refs.read_by(ctx.identity, target.view)
            if shown.hides_refs or shown.hides_unreached:  # a hidden commit must stay unknown
                tips = await states.in_thread(lambda: list(shown.refs_view().tips()))
                tips += [value for _, value in refs]
        job = FindMisnamed([NewPack(p.digest, p.pack, p.index) for p in packs], suspects, tips)
        return await self.workers.run(job, objects, self.limits.worker_timeout_s)


def _has_few_refs(state: Connection, repository_id: str) -> bool:
    query = "SELECT 1 FROM refs WHERE repository_id = ? LIMIT 1 OFFSET ?"
    return not state.execute(query, (repository_id, _SCANNED_INLINE_MAX)).fetchall()


def _named_like_ids(state: Connection, repository_id: str) -> list[Ref]:
    """Returns the branches and tags whose names spell another id. Scans only hex initials."""
    query = (
        "SELECT name, oid FROM refs WHERE repository_id = ? AND name > ? AND name < ?"
        " AND length(name) = ? + 2 * length(oid)"
    )
    return [
        ref
        for start in (b"refs/heads/", b"refs/tags/")
        for ref in state.execute(query, (repository_id, start + b"0", start + b"g", len(start)))
        if misleading_id(*ref)
    ]

"""Updates a mirrored folder's repository from its source, while the client that reads it waits.

A node asks through the log, as `quorepo mirror sync` does. Its readers share one request, and the
leader answers the requests of all nodes with one run. Ages come from this node's monotonic clock.
"""

import asyncio
import dataclasses
import functools
import math
import re
import time
from collections.abc import Collection, Sequence

from cachetools import LRUCache

from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR_ASKED
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.config.sections import ImportsSection, NodeSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.mirror_records import FolderOptions, folder_of
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.sources import Need
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.rpc.edge.shared_rounds import Rounds
from quorepo.rpc.features.mirrors import skipped_refs
from quorepo.rpc.features.mirrors.authorizer import ORPHANED, MirrorAuthorizer
from quorepo.rpc.features.mirrors.cache_reads import BRANCHES_AND_TAGS, CacheRead, Caches
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.records import HEAD, READ_PRECISION, Mirror, State
from quorepo.storage.errors import QuorepoError, Rejected, Unavailable
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.names import last_argument

_POLL_S, _PROGRESS_S = 0.05, 2.0
_MISSING_WAIT_S = 60.0  # at least: the last state is of no use to a reader of something new
_REMEMBERED_MAX = 10_000
_OBJECT_ID = re.compile(rb"([0-9a-f]{64}|[0-9a-f]{40})(?=$|/|\.\w)", re.IGNORECASE)


@dataclasses.dataclass
class _Checks:
    """When this node last knew a mirror to be up to date, and the result of its last check."""

    rounds: Rounds[None, str]
    fresh_at: float = -math.inf  # the mirror has all that the source had then
    problem: str = ""  # of the last check
    answered: int = 0  # of the mirror's state then; a later run outdates the problem


@dataclasses.dataclass(eq=False, repr=False)
class Freshness:
    """Updates a folder's mirror from its source before a read.

    Implements `reads.sources.Sources`.
    """

    access_changes: AccessChanges
    caches: Caches
    directory: Directory
    folders: FolderRepositories
    authorizer: MirrorAuthorizer
    reads: Reads
    clock: Clock
    stopping: asyncio.Event
    metrics: EdgeMetrics
    config: ImportsSection
    node: NodeSection

    def __post_init__(self) -> None:
        self._checks: LRUCache[bytes, _Checks] = LRUCache(_REMEMBERED_MAX)  # by version

    async def refresh(
        self,
        path: str,
        need: Need,
        notify: Notify | None = None,
        refs: Collection[bytes] | None = None,
    ) -> bool:
        """Creates a mirrored folder's repository at `path`, or updates it from its upstream server,
        before a read that requires `need`; see `Sources.refresh`.
        """
        if cache := await self.cache(path):
            if need == "refs":
                await cache.update(BRANCHES_AND_TAGS)
            if notify and cache.warning:
                notify(cache.warning)
            return False
        has_waited = await self._update(path, "refs" if need == "listing" else need, notify)
        if need in ("refs", "listing") and (mirror := self._with_skipped_refs(path)):
            self._refuse_skipped(mirror, refs, is_corrected=need == "listing")
        return has_waited

    async def cache(self, path: str) -> CacheRead | None:
        """Returns the object through which the current request reads the cache repository at
        `path`, or None if the path is in no cache.
        """
        ctx = current_request()
        may_be = (ctx and ctx.identity.by_forge) or self._is_followed(path)
        return await self.caches.open(path) if may_be else None

    def is_partial(self, path: str) -> bool:
        """Returns whether a repository holds only what a cache's clients have asked for."""
        mirror = self.folders.mirror_at(path) if self.directory.is_in_use else None
        return mirror is not None and mirror.state.is_partial

    def corrected(self, path: str, listing: list[bytes]) -> list[bytes]:
        """Returns a mirror's `ls-refs` response with the upstream server's values for the refs that
        the mirror failed to update, if it is configured not to serve stale refs.
        """
        mirror = self._with_skipped_refs(path)
        if mirror is None or (behind := mirror.state.behind) is None or not behind.source_values:
            return listing
        if mirror.record.refuses_stale:
            return [skipped_refs.with_source_values(b"".join(listing), behind.source_values)]
        # A clone of an unborn HEAD would succeed, and check nothing out.
        if listing[0].startswith(b"unborn ", 4) and (head := behind.source_values.get(HEAD)):
            return [skipped_refs.with_source_values(b"".join(listing), {HEAD: head})]
        return listing

    def _with_skipped_refs(self, path: str) -> Mirror | None:
        mirror = self.folders.mirror_at(path) if self._is_followed(path) else None
        return mirror if mirror and mirror.record.folder and mirror.state.left_alone_count else None

    def _refuse_skipped(
        self, mirror: Mirror, refs: Collection[bytes] | None, *, is_corrected: bool = False
    ) -> None:
        """Raises Unavailable if the reader names an absent ref, or must not get an old one."""
        state, is_strict = mirror.state, mirror.record.refuses_stale
        named = skipped_refs.absent(state).intersection(refs or ())
        if is_strict and state.behind and not is_corrected:
            old = state.behind.source_values.keys()
            named |= set(old) if refs is None else old & refs
        if named or (is_strict and state.behind is None):
            problem = skipped_refs.describe(state, named)
            raise Unavailable(_behind(mirror, problem), next_step="meanwhile, use that URL")

    async def _update(self, path: str, need: Need, notify: Notify | None) -> bool:
        """Waits for a run of the path's mirror, if the reader needs one. Returns whether it did.

        Raises Unavailable if the run fails or is late, unless the stored refs may be served.
        """
        arrived = time.monotonic()
        mirror = await self._find_or_create(path)
        if mirror is None or mirror.record.folder is None or need == "repository":
            if need == "refs":
                await self._warn_if_orphaned(path, notify)
            return False

        options = mirror.record.folder
        checks = self._checks_of(mirror)
        is_old = need == "refs" and checks.fresh_at < arrived - options.max_age_s
        wait_s = self._wait_limit_s(mirror, options, need, is_old=is_old)
        if wait_s is None:
            return False

        problem = await self._wait(mirror, checks, wait_s, notify)
        state = (self.folders.mirror_at(path) or mirror).state
        checks.problem = problem
        checks.answered = state.answered

        if not problem:
            checks.fresh_at = max(checks.fresh_at, arrived)
        elif not state.success_ms or (is_old and options.refuse_stale):
            self.metrics.mirror_reads.labels("refused").inc()
            advice = f"; {options.advice_to_serve_stale}" if state.success_ms else ""
            raise Unavailable(
                _behind(mirror, problem), next_step=f"meanwhile, use that URL{advice}"
            )

        if notify and (warning := self.warning(path)):
            notify(warning)
        self.metrics.mirror_reads.labels("stale" if problem or state.left_alone else "fresh").inc()
        return True

    async def _find_or_create(self, path: str) -> Mirror | None:
        """Returns the mirror that this request may update. A path's first reader creates it."""
        if not self._is_followed(path):
            return None

        if not await self.folders.is_created(path):
            await self.folders.create(path)
        return self.folders.mirror_at(path)

    async def _warn_if_orphaned(self, path: str, notify: Notify | None) -> None:
        """Warns the reader of a mirror whose folder is gone. Raises Rejected if it has no copy,
        or serves no old refs."""
        if warning := self.warning(path):
            await self._refuse_if_never_filled(path)
            self._refuse_if_orphaned(path)
            if notify:
                notify(warning)

    def _refuse_if_orphaned(self, path: str) -> None:
        """Raises Rejected if a mirror's folder is gone, and refused to serve old refs."""
        mirror = self.folders.mirror_at(path) if self.directory.is_in_use else None
        if mirror and mirror.record.folder is None and mirror.record.refuses_stale:
            raise Rejected(
                _behind(mirror, ORPHANED),
                next_step="use that URL; an admin can add the folder again, or keep this state as "
                f"an ordinary repository with: quorepo mirror remove {last_argument(path)}",
            )

    def _checks_of(self, mirror: Mirror) -> _Checks:
        checks = self._checks.get(mirror.version)
        if checks is None:
            checks = _Checks(Rounds(functools.partial(self._round, mirror)))
            self._checks[mirror.version] = checks
        return checks

    def _wait_limit_s(
        self, mirror: Mirror, options: FolderOptions, need: Need, *, is_old: bool
    ) -> float | None:
        """Returns how long a reader may wait for a run; None if it needs no run."""
        if not mirror.state.success_ms:  # the first run copies the whole repository
            return self.config.timeout_s
        if need == "missing":
            return max(options.wait_s, _MISSING_WAIT_S)

        # A run also records the read, which keeps the mirror from expiring.
        if is_old or mirror.is_unread(self.clock.now_ms(), READ_PRECISION):
            return options.wait_s
        return None

    async def refresh_revision(self, path: str, revision: bytes) -> None:
        """Creates or updates the mirror at a path for a read of one ref or object id."""
        if not _OBJECT_ID.match(revision):
            self._refuse_if_orphaned(path)
        if not self._is_followed(path):
            return
        if cache := await self.cache(path):
            if found := _OBJECT_ID.match(revision):
                await cache.prepare(FetchRequest(2, (bytes.fromhex(found[1].decode()),)))
            else:
                await cache.update(skipped_refs.names_in(revision), exact=True)
            return
        need: Need = "refs"
        if (found := _OBJECT_ID.match(revision)) and (
            view := await self.reads.find(path, consistency="local")
        ):
            oid = bytes.fromhex(found[1].decode())
            if len(oid) == len(view.object_format.zero):
                lookup = functools.partial(self.reads.stored_locally, view, [oid])
                need = "stored" if await self.reads.states.in_thread(lookup) else "missing"
        await self._update(path, need, None)
        if need == "refs" and (mirror := self._with_skipped_refs(path)):
            self._refuse_skipped(mirror, skipped_refs.named_by(mirror.state, revision))

    def warning(self, path: str) -> str:
        """Returns a warning line if the mirror at a path may be behind its source; else empty."""
        if not self.directory.is_in_use or (mirror := self.folders.mirror_at(path)) is None:
            return ""
        if mirror.record.folder is None:
            return f"warning: {_behind(mirror, ORPHANED)}; use that URL\n"
        if mirror.is_cache or not self._is_followed(path):
            return ""
        problem, checks = _problem(mirror.state), self._checks.get(mirror.version)
        if checks and checks.answered == mirror.state.answered:
            problem = problem or checks.problem
        problem = problem or skipped_refs.describe(mirror.state)
        return problem and f"warning: {_behind(mirror, problem)}\n"

    async def _refuse_if_never_filled(self, path: str) -> None:
        """Raises Rejected if a clone would be empty only because no run has ever succeeded."""
        mirror = self.folders.mirror_at(path)
        if mirror and not mirror.state.success_ms and not (await self.reads.open(path)).refs:
            raise Rejected(
                f"this mirror never got a copy of {mirror.url}", next_step="use that URL"
            )

    def _is_followed(self, path: str) -> bool:
        if folder_of(self.directory, path) is None:
            return False
        # A run waits for its callbacks, so their reads must not wait for a run.
        ctx = current_request()
        return ctx is not None and not isinstance(ctx.identity.revalidator, PreviewReader)

    async def _wait(
        self, mirror: Mirror, checks: _Checks, wait_s: float, notify: Notify | None
    ) -> str:
        """Returns why the mirror may be behind its source; empty if it is not."""
        if self.directory.is_cut_off:
            return "no majority of this cluster answers"
        progress = asyncio.create_task(_show_progress(mirror, notify)) if notify else None
        try:
            with Phase("wait"):
                return await checks.rounds.ask(None, wait_s)
        except TimeoutError:
            return f"its update took longer than {wait_s:g} s"
        except QuorepoError as error:
            return error.message
        finally:
            if progress:
                progress.cancel()

    async def _round(self, mirror: Mirror, waiting: Sequence[None], wait_s: float) -> list[str]:
        async with asyncio.timeout(wait_s):
            await self.authorizer.require_outbound(learner_may=True)
            self._state(mirror)  # a mirror that cannot run gets no entry in the log
            ask = SetPolicy(kind=MIRROR_ASKED, scope=mirror.repository_id, name=mirror.name)
            ask.mirror_digest = mirror.digest
            origin = Origin.of_node(f"node:{self.node.name}", clock_ms=self.clock.now_ms)
            asked = await self.access_changes.propose(ChangeAccess(set_policy=ask), origin)
            while (state := self._state(mirror)).answered < asked.log_index:
                if self.stopping.is_set():
                    raise Unavailable("this node is stopping")
                await asyncio.sleep(_POLL_S)
            await self.reads.states.confirm()  # the refs are in another group than the answer
        return [_problem(state)] * len(waiting)

    def _state(self, mirror: Mirror) -> State:
        """The mirror's present state. Raises Unavailable if no run will come."""
        now = self.folders.mirror_at(mirror.path)
        if now is None or now.key != mirror.key:
            raise Unavailable("it was removed meanwhile")
        if self.authorizer.suspension_reason(now):
            raise Unavailable("it waits for an admin")
        return now.state


def _problem(state: State) -> str:
    return state.last_error if state.is_failing else ""


def _behind(mirror: Mirror, problem: str) -> str:
    return f"this mirror may be behind {mirror.url}: {problem}"


async def _show_progress(mirror: Mirror, notify: Notify) -> None:
    started = time.monotonic()
    while True:
        await asyncio.sleep(_PROGRESS_S)
        notify(f"Fetching from {mirror.url}: {time.monotonic() - started:.0f} s\r")

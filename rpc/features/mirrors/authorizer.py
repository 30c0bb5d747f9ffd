"""Decides whether a mirror may run now, and with which user's rights."""

import contextlib
import dataclasses
import shlex
from collections.abc import AsyncIterator

from quorepo.cluster.state.lookups.mirrors import mirrors_of
from quorepo.rpc.edge.access.mirror_records import folder_of
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import Action, Identity
from quorepo.rpc.features.mirrors.pauses import Pauses
from quorepo.rpc.features.mirrors.records import PULL, Mirror
from quorepo.storage.errors import PermissionDenied, Rejected, Unavailable

_RESTORED = "the cluster was restored or recovered since an admin added or resumed it"
ORPHANED = "the folder that created it does not follow it any more"


@dataclasses.dataclass(eq=False, repr=False)
class MirrorAuthorizer:
    """Decides whether a mirror may run now, and with which user's rights.

    Lives in the edge's event loop.
    """

    auditor: Auditor
    directory: Directory
    owners: Owners
    states: States
    outbound_policy: OutboundPolicy

    def __post_init__(self) -> None:
        self.pauses = Pauses()

    def of_repository(self, repository_id: str) -> list[Mirror]:
        """Returns a repository's mirrors from this node's local state."""
        rows = self.directory.rows(mirrors_of, repository_id)
        return [self.with_inherited_settings(Mirror.of(row)) for row in rows]

    def with_inherited_settings(self, mirror: Mirror) -> Mirror:
        """Returns the mirror with the settings that it inherits from its folder."""
        return mirror.inheriting(lambda path: folder_of(self.directory, path))

    def suspension_reason(self, mirror: Mirror) -> str:
        """Returns why the mirror is suspended until an admin resumes it; empty if it may run.

        Raises Unavailable.
        """
        if not mirror.record.owner:
            return ORPHANED
        if mirror.record.timeline != self.owners.timeline():
            return _RESTORED
        needs: Action = "write" if mirror.direction == PULL else "read"
        try:
            self.owners.admin_of(mirror.record.owner, "mirror", mirror.resource, needs)
        except PermissionDenied as error:
            return error.message
        return ""

    async def require_outbound(self, *, learner_may: bool = False) -> None:
        """Raises Unavailable or Rejected if this node must not talk to other servers."""
        if self.outbound_policy.is_rehearsal:
            # As Unavailable, a client would retry it for an hour.
            raise Rejected("no mirror runs in a rehearsal")
        if reason := await self.outbound_policy.reason(learner_may=learner_may):
            raise Unavailable(f"no mirror runs here, because {reason}")

    async def identity(self, mirror: Mirror) -> Identity:
        """Returns the identity of a mirror's owner, after a linearizable read confirms that the
        mirror may still run.

        Raises: Unavailable, PermissionDenied.
        """
        await self.require_outbound(learner_may=mirror.is_cache)
        await self.states.confirm()
        now = self.current(mirror)
        if why := self.suspension_reason(now):
            raise PermissionDenied(why, next_step=f"quorepo mirror resume {shlex.quote(now.path)}")
        owner = self.owners.admin_of(now.record.owner, "mirror", now.resource)
        return dataclasses.replace(owner, mirror=now.lineage.encode())

    @contextlib.asynccontextmanager
    async def as_owner(self, mirror: Mirror) -> AsyncIterator[Identity]:
        """Runs the block as an audited request of the mirror's owner. Raises as `identity`."""
        owner = await self.identity(mirror)
        with self.auditor.request_context(
            owner, f"mirror {mirror.direction}", "mirror", "", None
        ) as ctx:
            ctx.is_read = mirror.direction != PULL
            yield owner

    def current(self, mirror: Mirror) -> Mirror:
        """Reloads a mirror, to get its current credential and state.

        Raises Unavailable if it was removed, or its settings have changed.
        """
        folder = None if mirror.repository_id else folder_of(self.directory, mirror.path)
        if folder and folder.lineage == mirror.record.lineage:  # a full cache has not created it
            return mirror
        for now in self.of_repository(mirror.repository_id):
            if now.version == mirror.version:
                return now
        raise Unavailable("the mirror was removed or changed meanwhile")

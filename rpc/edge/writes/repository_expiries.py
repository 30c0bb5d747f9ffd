"""Checks, sets and reads the expiry of a repository. `rpc/edge/maintenance/expiry.py` deletes."""

import dataclasses
import math
from collections.abc import Sequence

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine.expiries import LIFE_MS_MAX
from quorepo.cluster.state.machine.lookups.expiries import expiries_of
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.storage.errors import InvalidArgument, PermissionDenied


@dataclasses.dataclass(eq=False, repr=False)
class RepositoryExpiries:
    """Checks and sets a repository's expiry, the time at which it is deleted.

    Its methods must run inside a request context (`RequestContext`), and take normalized paths.
    """

    core: Core
    guard: Guard
    states: States
    repository_rules: RepositoryRules

    def for_new(self, identity: Identity, path: str, in_s: float) -> log_pb2.End:
        """Returns the expiry for a repository that is about to be made. Raises as `validated`."""
        becomes_admin = identity.is_replicated and not identity.limits
        if not (becomes_admin or self.guard.may(identity, "delete", Resource(path))):
            raise PermissionDenied(
                f"{identity.user!r} may not delete {path!r}, and so may not give it an expiry; "
                "nothing was made",
                next_step="use a token that may delete there",
            )
        return self.validated(identity, path, in_s)

    def validated(self, identity: Identity, path: str, in_s: float) -> log_pb2.End:
        """Checks that a repository may expire in `in_s` seconds, and returns the expiry for the
        Raft log; the caller must have the right to delete.

        Raises: InvalidArgument, PermissionDenied.
        """
        if not 0 < in_s <= LIFE_MS_MAX / 1000:
            raise InvalidArgument(
                f"expires_in_s must be above 0 and at most 100 years, got {in_s:g}"
            )
        self.repository_rules.check_expiry(path)
        folders = reversed(Resource(path).scopes)
        widest = next((f for f in folders if self.guard.may(identity, "admin", Resource(f))), "")
        return log_pb2.End(in_ms=math.ceil(in_s * 1000), admin_of=widest)

    async def set(
        self, origin: Origin, view: RepositoryView, expiry: log_pb2.End, timeout_s: float
    ) -> log_pb2.RepositoryResult:
        """Sets the time at which the repository is deleted, through Raft; an empty `expiry` removes
        it. Raises as `Core.propose`.
        """
        command = origin.command()
        command.set_end.repository_id = view.repository_id
        command.set_end.end.CopyFrom(expiry)
        return (await self.core.propose(view.group, command, timeout_s)).repository


async def expiry_times_ms(states: States, repository_ids: Sequence[str]) -> dict[str, int]:
    """Returns the expiries of those repositories that have one, in log time."""
    read = states.lookup if len(repository_ids) == 1 else states.in_group
    rows = await read(GROUP_STORAGE, lambda c: expiries_of(c, repository_ids))
    return {key: row.end_ms for key, row in rows.items()}

"""Which caller may have the kept answer to a request.

Events and logs show request ids, so an id proves nothing. The actor in the history decides.
"""

from __future__ import annotations

import itertools
from sqlite3 import Connection

from quorepo.cluster.state import caller_lookups
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.access.visible_repositories import may_read
from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.writes.origin import Origin
from quorepo.storage.errors import OutcomeUnknown, Rejected, Unavailable

__all__ = ["check_answer", "foreign_request", "may_have_answer", "own_change"]

# The names that `Origin.step` gets for the later attempts at a change.
_RETRIED = ("attempt", "create", "fork", "rename", "transaction")


def foreign_request() -> Rejected:
    """The answer to a caller that repeats the request of another caller."""
    return Rejected(
        "the request id is that of another caller's request; nothing was changed",
        next_step="use a new request id",
    )


async def own_change(
    edge: EdgeContext, origin: Origin, repository_id: str = ""
) -> log_pb2.Result | None:
    """The kept answer, if this same actor changed that repository, or anything, with this id."""

    def look(connection: Connection) -> list[log_pb2.Result]:
        steps = (origin, origin.step("delete"), origin.step("create 0"))
        found = [
            kept for step in steps for kept in caller_lookups.kept(connection, step.request_id)
        ]
        for name in _RETRIED:
            for number in itertools.count(1):
                more = caller_lookups.kept(connection, origin.step(f"{name} {number}").request_id)
                if not more:
                    break
                found += more
        return [
            kept.result
            for kept in found
            if kept.actor == origin.actor and repository_id in ("", kept.repository_id)
        ]

    return next(iter(await edge.reads.in_every_group(look)), None)


async def may_have_answer(edge: EdgeContext, origin: Origin, repository_id: str) -> bool:
    """Whether the caller may read the repository that an answer describes, or made the request."""
    if origin.visit is None or may_read(edge, origin.visit.identity, repository_id):
        return True
    await edge.reads.confirm()
    return await own_change(edge, origin, repository_id) is not None


async def check_answer(edge: EdgeContext, origin: Origin, repository_id: str) -> None:
    """The same as a check, which may follow a write. Raises Rejected, OutcomeUnknown."""
    try:
        if not await may_have_answer(edge, origin, repository_id):
            raise foreign_request()
    except Unavailable as error:  # as it is, this would say that nothing happened
        raise OutcomeUnknown(
            f"the answer cannot be given now ({error.message})",
            next_step="repeat it with the same request id",
        ) from error

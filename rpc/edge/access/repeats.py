"""Which caller may have the kept answer to a request.

Events and logs show request ids, so an id proves nothing. The actor in the history decides, and
from level 7 on the asker that is kept with the answer.
"""

from __future__ import annotations

import itertools
from sqlite3 import Connection

from quorepo.cluster.state import caller_lookups
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.visible_repositories import may_read
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.core_client.rejections import foreign_request
from quorepo.rpc.edge.request.origin import Origin
from quorepo.storage.errors import OutcomeUnknown, Unavailable

# The names that `Origin.step` gets for the later attempts at a change.
_RETRIED = ("attempt", "create", "fork", "rename", "transaction")


async def own_change(
    edge: EdgeContext, origin: Origin, repository_id: str = ""
) -> log_pb2.Result | None:
    """The kept answer, if this same actor changed that repository, or anything, with this id."""
    found = await _kept(edge, origin, repository_id)
    return next((kept.result for kept in found if kept.actor == origin.actor), None)


async def _kept(edge: EdgeContext, origin: Origin, repository_id: str) -> list[caller_lookups.Kept]:
    def look(connection: Connection) -> list[caller_lookups.Kept]:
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
        return [kept for kept in found if repository_id in ("", kept.repository_id)]

    return await edge.reads.in_every_group(look)


async def may_have_answer(edge: EdgeContext, origin: Origin, repository_id: str) -> bool:
    """Whether the caller may read the repository that an answer describes, or made the request."""
    if origin.visit is None or may_read(edge, origin.visit.identity, repository_id):
        return True
    await edge.reads.confirm()
    return await own_change(edge, origin, repository_id) is not None


async def check_answer(edge: EdgeContext, origin: Origin, repository_id: str) -> None:
    """The same as a check, which may follow a write. It also refuses the answer to a different
    request of another caller. Raises Rejected, OutcomeUnknown."""
    try:
        found = await _kept(edge, origin, repository_id)
        if origin.visit and found and all(origin.visit.is_foreign(kept.result) for kept in found):
            raise foreign_request()
        if not await may_have_answer(edge, origin, repository_id):
            raise foreign_request()
    except Unavailable as error:  # as it is, this would say that nothing happened
        raise OutcomeUnknown(
            f"the answer cannot be given now ({error.message})",
            next_step="repeat it with the same request id",
        ) from error

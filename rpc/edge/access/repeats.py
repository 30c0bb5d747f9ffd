"""Decides whether a caller that repeats a request id may get the stored result.

Events and logs show request ids, so an id proves nothing. The actor in the history decides, and
from level 7 on the asker that is kept with the answer.
"""

from __future__ import annotations

import itertools
import uuid
from sqlite3 import Connection

from quorepo.cluster.state import caller_lookups
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.core_client.rejections import foreign_request
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import (
    AppliedBefore,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    QuorepoError,
    RepositoryNotFound,
    Unavailable,
)

# The names that `Origin.step` gets for the later attempts at a change.
_RETRIED = ("attempt", "create", "fork", "rename", "transaction")


class Repeats:
    """Finds the stored result of a retried request, and checks that the caller may see it."""

    def __init__(self, reads: Reads, visible_repositories: VisibleRepositories) -> None:
        self._reads = reads
        self._visible_repositories = visible_repositories

    async def own_change(self, origin: Origin, repository_id: str = "") -> log_pb2.Result | None:
        """Returns the stored result of this actor's request, in that repository or in any."""
        found = await self._kept(origin, repository_id)
        return next((kept.result for kept in found if kept.actor == origin.actor), None)

    async def _kept(self, origin: Origin, repository_id: str) -> list[caller_lookups.Kept]:
        def look(connection: Connection) -> list[caller_lookups.Kept]:
            steps = (origin, origin.step("delete"), origin.step("create 0"))
            found = [
                kept for step in steps for kept in caller_lookups.kept(connection, step.request_id)
            ]
            for name in _RETRIED:
                for number in itertools.count(1):
                    more = caller_lookups.kept(
                        connection, origin.step(f"{name} {number}").request_id
                    )
                    if not more:
                        break
                    found += more
            return [kept for kept in found if repository_id in ("", kept.repository_id)]

        return await self._reads.states.in_every_group(look)

    async def may_have_answer(self, origin: Origin, repository_id: str) -> bool:
        """Whether the caller may read the repository that an answer describes, or made the
        request."""
        if origin.visit is None or self._visible_repositories.may_read(
            origin.visit.identity, repository_id
        ):
            return True
        await self._reads.states.confirm()
        return await self.own_change(origin, repository_id) is not None

    async def check_answer(self, origin: Origin, repository_id: str) -> None:
        """Checks that the caller may see a request's answer. It may be called after a write.

        It also refuses the answer to a different request of another caller. Raises Rejected,
        OutcomeUnknown.
        """
        try:
            found = await self._kept(origin, repository_id)
            if (
                origin.visit
                and found
                and all(origin.visit.is_foreign(kept.result) for kept in found)
            ):
                raise foreign_request()
            if not await self.may_have_answer(origin, repository_id):
                raise foreign_request()
        except Unavailable as error:  # as it is, this would say that nothing happened
            raise OutcomeUnknown(
                f"the answer cannot be given now ({error.message})",
                next_step="repeat it with the same request id",
            ) from error

    async def final_error(
        self, error: QuorepoError, identity: Identity | None, request: object
    ) -> QuorepoError:
        """Returns the error to report for a failed call: AppliedBefore if the request was applied.

        A repeated request may find its repository renamed or deleted, or its grant lost. "Nothing
        happened" would then be wrong. A write's error has the request id in its metadata.
        """
        if identity is not None and not identity.reads_all:
            return await self._final_error_by_actor(error, identity.user, request)
        request_id = error.metadata.get("request_id")
        if not isinstance(error, RepositoryNotFound) or request_id is None:
            return error
        origin = Origin("" if identity is None else identity.user, uuid.UUID(request_id).bytes, 0)
        for group in (GROUP_STORAGE, GROUP_DIRECTORY):
            try:
                is_applied = await self._is_applied(group, origin)
            except Unavailable:  # no state here; what was found out before stands
                return error
            if is_applied:
                return _applied_before(error, request_id)
        return error

    async def _final_error_by_actor(
        self, error: QuorepoError, actor: str, request: object
    ) -> QuorepoError:
        """Returns a call's error for a caller that depends on grants: AppliedBefore if this same
        caller's request was applied. Other callers' requests do not count."""
        given = getattr(request, "request_id", None)
        if not isinstance(error, NotFound | PermissionDenied) or not isinstance(given, str):
            return error
        # The guard refuses before a call reads its id. The metadata must not tell the two apart.
        error.metadata.pop("request_id", None)
        try:
            request_id = uuid.UUID(given)
        except ValueError:  # a request without an id is no repeat
            return error
        try:
            await self._reads.states.confirm()
            if await self.own_change(Origin(actor, request_id.bytes, 0)) is not None:
                return _applied_before(error, str(request_id))
        except Unavailable as unavailable:
            error = unavailable
        error.metadata["request_id"] = str(request_id)
        return error

    async def _is_applied(self, group: int, origin: Origin) -> bool:
        """Returns whether any attempt of this request changed the state.

        An attempt that lost a race may have been followed by another.
        """
        for attempt in itertools.count():
            kept = await self._reads.kept(group, origin.attempt(attempt).request_id, None)
            if kept is None or kept.asker.actor not in ("", origin.actor):
                return False
            if _changed_something(kept):
                return True
        raise AssertionError("there is always a next number")


def _applied_before(error: QuorepoError, request_id: str) -> AppliedBefore:
    return AppliedBefore(
        f"this request was applied before; by now {error.message}", request_id=request_id
    )


def _changed_something(result: log_pb2.Result) -> bool:
    if result.HasField("transaction"):
        return any(ref.status == log_pb2.REF_STATUS_OK for ref in result.transaction.refs)
    return not result.HasField("rejection")

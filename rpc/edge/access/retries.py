"""Answers a retried API call whose earlier attempt was applied; see rpc/DESIGN.md, "Retries".

Events and logs show request ids, so an id proves nothing: the stored result's actor decides who
learns of it.
"""

import asyncio
import contextlib
import dataclasses
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.callers import StoredResult, stored_at_ms
from quorepo.cluster.state.lookups.rewinds import predates_rewind
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.commands import REQUEST_WINDOW_MS
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import RequestExpired, foreign_request, reuse_refusal
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.callers import NODE_ITSELF
from quorepo.rpc.edge.request.damage import skipped_if_unavailable
from quorepo.rpc.edge.request.origin import Origin, Step, parse_request_id
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.request_digest import is_other_request, is_same_request
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.request_ids import request_id_time_ms
from quorepo.storage.errors import (
    AppliedBefore,
    DamagedState,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    QuorepoError,
    Rejected,
    RepositoryNotFound,
    StaleReference,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_LOOKUP_TIMEOUT_S = 1.0  # a node whose disk hangs must still refuse quickly


@dataclasses.dataclass(eq=False, repr=False)
class Retries:
    """Keeps a retry from being refused when its earlier attempt was applied."""

    core: Core
    reads: Reads
    visible_repositories: VisibleRepositories

    async def serve[T](
        self, handler: Callable[[], Awaitable[T]], request: Any, ctx: RequestContext
    ) -> T:
        """Runs an API call's handler; if that fails although an earlier attempt with the same
        request id was applied, runs it once more to get the stored result.

        The earlier attempt may have been applied while the handler ran, so the second run can give
        the first answer. If that run refuses too, this raises AppliedBefore.
        """
        await self.refuse_forgotten(ctx.identity, request.request_id)
        is_second_run = False
        while True:
            try:
                return await handler()
            except Unavailable, Unauthenticated, StaleReference:  # no retry causes these
                raise
            except Rejected as error:
                found = []
                with skipped_if_unavailable():  # the refusal stands
                    if not isinstance(error, NotFound | PermissionDenied | InvalidArgument):
                        await self.reads.states.confirm_directory()  # it may rest on a peer's state
                    found = await self._applied(ctx.identity, request.request_id)
                if found and not is_second_run:
                    is_second_run = True
                elif any(_is_retry_of(one, request, ctx) for one in found):
                    raise _applied_before(error) from error
                else:
                    raise

    async def refuse_forgotten(self, identity: Identity, request_id: str | bytes) -> None:
        """Raises RequestExpired if a forward jump of the log time may have deleted the result of an
        earlier attempt with this request id.

        The handler would take the earlier attempt's effects for a reason to refuse.
        """
        states, is_earlier = self.reads.states, False
        # The handler reports these errors.
        with contextlib.suppress(InvalidArgument), skipped_if_unavailable():
            if made_ms := request_id_time_ms(parse_request_id(request_id).bytes):
                query = partial(predates_rewind, seen_ms=made_ms, now_ms=int(1000 * time.time()))
                is_earlier = await states.lookup(GROUP_STORAGE, query)
        if is_earlier:
            await states.confirm()
            if not await self._applied(identity, request_id):
                raise RequestExpired("the request may be from before log time was set back")

    async def final_error(
        self,
        error: QuorepoError,
        identity: Identity | None,
        request_id: str | bytes,
        *,
        may_be_retry: bool,
        in_storage: bool = True,
        request_digest: bytes = b"",
    ) -> QuorepoError:
        """Returns the error to send to the client for a failed write: usually `error` with the
        request id added, or another if an earlier attempt was or may have been applied.

        That is AppliedBefore if the caller's request was applied, and its repository or right is
        gone since. A node that cannot serve an applied request says OutcomeUnknown, since another
        attempt may have steps to finish. `in_storage` is false for a call that changes only the
        directory. `may_be_retry` is false if this node chose the id, or shed the call under load.
        """
        if identity is not None and may_be_retry:
            error = await self._uncertain_if_needed(error, identity, request_id)

        if identity is not None and _is_missing_or_denied(error, identity):
            if may_be_retry:
                error = await self._applied_or(
                    error, identity, request_id, request_digest, in_storage=in_storage
                )
            elif not identity.reads_all:
                # Without the generated id, a hidden and a missing repository give the same bytes.
                return error

        if request_id and isinstance(request_id, str):
            with contextlib.suppress(InvalidArgument):
                error.metadata["request_id"] = str(parse_request_id(request_id))
        return error

    async def _uncertain_if_needed(
        self, error: QuorepoError, identity: Identity, request_id: str | bytes
    ) -> QuorepoError:
        """Replaces a retry's refusal, which says that nothing happened, where that may be false.

        It returns RequestExpired if the first attempt's result may have been dropped. It returns
        OutcomeUnknown if the retry failed with Unavailable, but that result is stored here.
        """
        if isinstance(error, Rejected):
            try:
                await self.refuse_forgotten(identity, request_id)  # a stream skips `serve`
            except (RequestExpired, Unavailable) as other:
                error = other

        if isinstance(error, Unavailable):  # also if the check above has just failed with it
            with contextlib.suppress(Unavailable, TimeoutError):
                if await asyncio.wait_for(self._applied(identity, request_id), _LOOKUP_TIMEOUT_S):
                    return _no_result(error.message)
        return error

    async def _applied_or(
        self,
        error: QuorepoError,
        identity: Identity,
        request_id: str | bytes,
        digest: bytes,
        *,
        in_storage: bool,
    ) -> QuorepoError:
        """Returns AppliedBefore if the caller's request has a stored result, and else `error`.

        If this node is unsure, it returns the cause. A caller who reads all repositories gets
        that only for a damaged state.
        """
        states = self.reads.states
        try:
            # The guard may have refused this caller before this node applied the first attempt.
            if not identity.reads_all:
                await (states.confirm() if in_storage else states.confirm_directory())
            results = await self._applied(identity, request_id)
        except DamagedState as damage:
            return damage
        except Unavailable as unavailable:
            return error if identity.reads_all else unavailable

        stored = [one.result.asker.request_digest for one in results]
        if all(is_other_request(one, digest) for one in stored):
            return error
        return _applied_before(error)

    async def _applied(self, identity: Identity, request_id: str | bytes) -> list[StoredResult]:
        try:
            origin = Origin(identity.user, parse_request_id(request_id).bytes, 0, NODE_ITSELF)
        except InvalidArgument:
            return []
        actors = (identity.user, None) if identity.reads_all else (identity.user,)
        return [one for one in await self.reads.results.applied(origin) if one.actor in actors]

    async def first_attempt_ms(self, origin: Origin, view: RepositoryView) -> int:
        """Returns the log time of a request's first attempt, by proposing a no-op Raft entry whose
        id all its attempts share.

        Raises RequestExpired, Unavailable.
        """
        # As the node, so that the request can still be cancelled afterwards.
        command = dataclasses.replace(origin, caller=NODE_ITSELF).step("first attempt").command()
        now_ms = int(1000 * time.time())
        command.first_seen_ms = min(command.first_seen_ms, now_ms)
        command.end_retention.repository_id = view.repository_id
        command.end_retention.only_time = True  # so it changes nothing
        try:
            await self.core.propose(view.group, command, PROPOSE_TIMEOUT_S)
        except RequestExpired:
            if command.first_seen_ms < now_ms - REQUEST_WINDOW_MS:
                raise
            # The request is recent, so log time is ahead. Maintenance does not depend on that.
            command.first_seen_ms = await self.reads.states.in_group(view.group, log_time_ms)
            await self.core.propose(view.group, command, PROPOSE_TIMEOUT_S)
        key = command.request_id, view.repository_id
        found = await self.reads.states.in_group(view.group, lambda s: stored_at_ms(s, *key))
        if found is None:
            raise RequestExpired("the time of the request's first attempt is no longer known")
        return found

    async def record_completion(self, origin: Origin, path: str) -> None:
        """Records in the Raft log that a request has finished, so that a retry can find out."""
        try:
            view = await self.reads.open(path, consistency="local")
            command = origin.at(Step.RECEIPT).command()
            command.end_retention.repository_id = view.repository_id
            command.end_retention.only_time = True  # so it changes nothing
            await self.core.propose(view.group, command, PROPOSE_TIMEOUT_S)
        except QuorepoError as error:  # the work is done, and a retry finds none left
            log.info("could not store a request's receipt", extra=fields(error=str(error)))

    async def may_see_result(self, origin: Origin, repository_id: str) -> bool:
        """Returns whether the caller may see a request's stored result: it may read the repository,
        or made the request.
        """
        if origin.ctx is None or self.visible_repositories.may_read(
            origin.ctx.identity, repository_id
        ):
            return True
        await self.reads.states.confirm()
        return origin.actor in [one.actor for one in await self._results_in(origin, repository_id)]

    async def check_stored_result(self, origin: Origin, repository_id: str) -> None:
        """Raises unless the caller may see the result that a repository stores under its request
        id. It may be called after a write.

        It also refuses the answer to a different request. Raises Rejected,
        OutcomeUnknown.
        """
        try:
            found = await self._results_in(origin, repository_id)
            refusals = [refusal for one in found if (refusal := _refusal(one, origin))]
            if found and len(refusals) == len(found):
                raise refusals[0]
            if not await self.may_see_result(origin, repository_id):
                raise foreign_request()
        except Unavailable as error:  # as it is, this would say that nothing happened
            raise _no_result(error.message) from error

    async def _results_in(self, origin: Origin, repository_id: str) -> list[StoredResult]:
        """Returns a request's results in a repository, or just one that is the caller's own.

        Most requests succeed at their first attempt. The full search checks over 80 ranges of rows.
        """
        results = self.reads.results
        for one in await results.first_applied(origin):
            is_own = (one.repository_id, one.actor) == (repository_id, origin.actor)
            if is_own and not _refusal(one, origin):
                return [one]

        return [one for one in await results.applied(origin) if one.repository_id == repository_id]


def _refusal(stored: StoredResult, origin: Origin) -> Rejected | None:
    """Returns the refusal for a caller's request that the result does not answer."""
    if origin.ctx is None:
        return None
    return reuse_refusal(stored.result, origin.ctx.identity.user, origin.request_digest)


def _is_missing_or_denied(error: QuorepoError, identity: Identity) -> bool:
    """Returns whether the error may mean that the caller's repository or right is gone."""
    missing = RepositoryNotFound if identity.reads_all else NotFound
    return isinstance(error, (missing, PermissionDenied))


def _is_retry_of(stored: StoredResult, request: Any, ctx: RequestContext) -> bool:
    """Returns whether the result belongs to this very request, and to the same repository.

    For a new repository at the old path it is a new request. A fork's result is not its source's.
    """
    is_elsewhere = stored.scope and ctx.used and stored.scope not in ctx.used.values()
    return is_same_request(stored.result.asker.request_digest, ctx.request_digest) and (
        not is_elsewhere or hasattr(request, "new_path")
    )


def _no_result(why: str) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"the result is currently unavailable ({why})", next_step="retry with the same request id"
    )


def _applied_before(error: QuorepoError) -> AppliedBefore:
    return AppliedBefore(f"this request was applied before; now {error.message}")

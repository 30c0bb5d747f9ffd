"""Validates the API's ref updates and proposes them to the Raft log, one transaction or a batch at
a time.

This module has the checks that precede a proposal, and the messages of its refusals. Only the state
machine compares old values, so that a retry gets its first answer instead of a mismatch with its
own effect. Many requests share one read index, one read of the disk and one turn on the core's
socket, but each has its own request id, its own transaction and its own outcome.
"""

import asyncio
import dataclasses
import itertools
import uuid
from collections.abc import Container, Iterable, Sequence

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.config.sections import WorkersSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.grpc.calls.error_status import NameConflict, ReferencesMismatch, to_status
from quorepo.rpc.edge.grpc.calls.interceptor import caller, finish_record_later
from quorepo.rpc.edge.grpc.calls.message_digests import ref_update_digest
from quorepo.rpc.edge.grpc.services.common.read_messages import ANSWER_BYTES_MAX
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.objects import parse_oid
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Origins, parse_request_id
from quorepo.rpc.edge.request.record import Change, RefChange, current_change
from quorepo.rpc.edge.request.request_context import authorize_repository
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.slots import walk_slots
from quorepo.rpc.edge.shared_rounds import Rounds
from quorepo.rpc.edge.writes.ref_parts import EntryLimit
from quorepo.rpc.edge.writes.transaction_gate import REFUSED_BEFORE
from quorepo.rpc.edge.writes.transactions import Transactions
from quorepo.rpc.edge.writes.verification import Target, Verified
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import (
    InvalidArgument,
    LimitExceeded,
    NotFound,
    QuorepoError,
    Rejected,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.git.protocol.refnames import check_ref_name
from quorepo.storage.limits import StorageLimits, exceeded_by_name
from quorepo.storage.names import normalize_path
from quorepo.storage.packs.packfile import COMMIT
from quorepo.storage.processes.logs import set_logged_request
from quorepo.v1 import common_pb2, errors_pb2, ref_pb2

_BRANCHES = b"refs/heads/"


@dataclasses.dataclass(frozen=True, slots=True)
class UpdateOutcome:
    """The result of one request to update refs: its response or its error."""

    request_id: str  # the client's, or the one made for it; empty when it was no UUID
    answer: ref_pb2.UpdateRefsResponse | QuorepoError


@dataclasses.dataclass(frozen=True, slots=True)
class _Request:
    """A request to update refs that has passed the checks that need no repository."""

    message: ref_pb2.UpdateRefsRequest
    request_id: uuid.UUID
    path: str
    record: Change | None  # None: the call has one


@dataclasses.dataclass(frozen=True, slots=True)
class _Ready:
    """A request's changes, checked against a view of its repository."""

    view: RepositoryView
    changes: list[RefChange] | QuorepoError  # the error reveals which objects the repository has


class RefUpdates:
    """Validates ref updates and proposes them to the Raft log, singly or in batches.

    See protos/quorepo/v1/ref.proto, UpdateRefs and BatchUpdateRefs.
    """

    def __init__(
        self,
        fork_walks: ForkWalks,
        guard: Guard,
        reads: Reads,
        retries: Retries,
        entry_limit: EntryLimit,
        transactions: Transactions,
        visible_refs: VisibleRefs,
        origins: Origins,
        metrics: EdgeMetrics,
        config: NodeConfig,
        limits: StorageLimits,
        workers_config: WorkersSection,
    ) -> None:
        self._fork_walks = fork_walks
        self._guard = guard
        self._reads = reads
        self._retries = retries
        self._entry_limit = entry_limit
        self._transactions = transactions
        self._visible_refs = visible_refs
        self._origins = origins
        self._metrics = metrics
        self._config = config
        self._limits = limits
        # A batch has more transactions than the workers' queue has slots.
        self._walks = walk_slots(workers_config.count, metrics)
        self._checks: Rounds[Sequence[_Request], Sequence[_Ready | QuorepoError]]
        self._checks = Rounds(self._check)

    async def batch(
        self, request: ref_pb2.BatchUpdateRefsRequest, identity: Identity, timeout_s: float
    ) -> ref_pb2.BatchUpdateRefsResponse:
        """Runs a batch of ref transactions, and answers each separately.

        Raises:
            InvalidArgument: none, or one request id stands for two of them.
            LimitExceeded: too many, or too many ref updates together.
        """
        self._check_batch(request.requests)
        whole = current_change()
        assert whole is not None, "the interceptor records this method"
        parts = [whole.part(message) for message in request.requests]
        whole.has_parts = True
        try:
            outcomes = await self.run(request.requests, identity, timeout_s, parts)
        except BaseException as end:
            for part in parts:
                part.failed(end)
                finish_record_later(part)
            raise
        for number, outcome in enumerate(outcomes):
            if isinstance(outcome.answer, QuorepoError):
                message = request.requests[number]
                error = await self._retries.final_error(
                    outcome.answer,
                    identity,
                    outcome.request_id,
                    may_be_retry=bool(message.request_id),
                    request_digest=ref_update_digest(whole.request_digest, message),
                )
                outcomes[number] = UpdateOutcome(outcome.request_id, error)
                self._metrics.errors.labels(error.reason).inc()
                parts[number].failed(error)
            finish_record_later(parts[number])
        return ref_pb2.BatchUpdateRefsResponse(items=[self._item(outcome) for outcome in outcomes])

    async def run(
        self,
        messages: Sequence[ref_pb2.UpdateRefsRequest],
        identity: Identity,
        timeout_s: float,
        records: Sequence[Change | None] = (),
    ) -> list[UpdateOutcome]:
        """Runs ref transactions and returns their outcomes in order; a refused one holds up no
        other. `records` has an audit record for each; if it is empty, the call's own is used."""
        accepted = [
            await self._accept(message, identity, record)
            for message, record in itertools.zip_longest(messages, records)
        ]
        requests = [request for request in accepted if isinstance(request, _Request)]
        deadline = asyncio.get_running_loop().time() + timeout_s
        prepared = await self._prepare(requests, min(timeout_s, READ_INDEX_TIMEOUT_S))
        left_s = max(0.001, deadline - asyncio.get_running_loop().time())
        done = iter(
            await asyncio.gather(
                *(
                    self._commit(request, ready, identity, left_s)
                    for request, ready in zip(requests, prepared, strict=True)
                )
            )
        )
        return [next(done) if isinstance(item, _Request) else item for item in accepted]

    async def _prepare(
        self, requests: Sequence[_Request], timeout_s: float
    ) -> Sequence[_Ready | QuorepoError]:
        """Reads each request's repository as it is now, and checks that it has the objects."""
        if not requests:
            return ()
        try:
            return await self._checks.ask(requests, timeout_s)
        except (Unavailable, TimeoutError) as error:
            # One for each: an error is reported with the request id of its own request.
            return [_not_checked(error) for _ in requests]

    async def _check(
        self, calls: Sequence[Sequence[_Request]], timeout_s: float
    ) -> Sequence[Sequence[_Ready | QuorepoError]]:
        """Checks the requests of all waiting calls with one read index and one reader job."""
        reads = self._reads
        await reads.states.confirm(timeout_s)

        def check() -> list[list[_Ready | QuorepoError]]:
            paths = dict.fromkeys(request.path for requests in calls for request in requests)
            views = {path: reads.lookup(path) for path in paths}
            return [
                [_checked(request, views[request.path]) for request in requests]
                for requests in calls
            ]

        return await reads.states.in_thread(check)

    def _item(self, outcome: UpdateOutcome) -> ref_pb2.BatchUpdateRefsItem:
        item = ref_pb2.BatchUpdateRefsItem(request_id=outcome.request_id)
        if isinstance(outcome.answer, QuorepoError):
            self._guard.add_new_path(caller(), outcome.answer)
            status = to_status(outcome.answer.for_user(caller().user), self._config)
            item.error.code, item.error.message = status.code, status.message
            item.error.details.extend(status.details)
        else:
            item.response.CopyFrom(outcome.answer)
        return item

    # ---- before anything is looked at

    def _check_batch(self, messages: Sequence[ref_pb2.UpdateRefsRequest]) -> None:
        limits = self._limits
        if not messages:
            raise InvalidArgument("requests must not be empty")
        if len(messages) > limits.batch_requests_max:
            raise LimitExceeded(
                f"{len(messages)} requests, limits.batch_requests_max is "
                f"{limits.batch_requests_max}",
                unchanged=True,
                limit="limits.batch_requests_max",
                next_step="send them in several calls",
            )
        updates = sum(len(message.updates) for message in messages)
        self._entry_limit.check_count(updates, "updates in all requests together")
        given = [message.request_id.lower() for message in messages if message.request_id]
        if len(set(given)) != len(given):
            raise InvalidArgument(
                "two requests have the same request_id",
                unchanged=True,
                next_step="give every request an id of its own",
            )

    async def _accept(
        self, message: ref_pb2.UpdateRefsRequest, identity: Identity, record: Change | None
    ) -> _Request | UpdateOutcome:
        request_id = ""
        try:
            made = parse_request_id(message.request_id or new_request_uuid().bytes)
            request_id = str(made)
            await self._guard.authorize("write", message.repository)
            if message.override_rules:
                self._guard.require_override(identity)
            self._check_size(message)
            self._visible_refs.check_not_hidden(
                identity, [update.name for update in message.updates]
            )
            return _Request(message, made, normalize_path(message.repository), record)
        except QuorepoError as error:
            return UpdateOutcome(request_id, error)

    def _check_size(self, request: ref_pb2.UpdateRefsRequest) -> None:
        if not request.updates:
            raise InvalidArgument("updates must not be empty")
        self._entry_limit.check_count(len(request.updates), "updates")
        for update in request.updates:
            problem = check_ref_name(update.name)
            if problem is not None:
                raise InvalidArgument(f"ref name {_text(update.name)!r}: {problem}")
            limits = self._limits
            is_new = bool(update.new_oid) and not update.expected_old_oid
            if exceeded := exceeded_by_name(update.name, limits, is_new=is_new):
                raise exceeded

    # ---- one transaction

    async def _commit(
        self, request: _Request, ready: _Ready | QuorepoError, identity: Identity, timeout_s: float
    ) -> UpdateOutcome:
        request_id = str(request.request_id)
        if request.record is not None:
            set_logged_request(request.record)  # each runs in a task of its own
        try:
            if isinstance(ready, QuorepoError):
                raise ready
            response = await self._transact(request, ready, identity, timeout_s)
        except QuorepoError as error:
            return UpdateOutcome(request_id, error)
        return UpdateOutcome(request_id, response)

    async def _transact(
        self, request: _Request, ready: _Ready, identity: Identity, timeout_s: float
    ) -> ref_pb2.UpdateRefsResponse:
        view = ready.view
        authorize_repository(view.path, view.repository_id)
        origin = self._origins.new(identity.user, request.request_id.bytes)
        digest = ref_update_digest(origin.request_digest, request.message)
        origin = dataclasses.replace(origin, own_digest=digest)
        try:
            result = await self._commit_changes(request, ready, origin, timeout_s)
        except Rejected:  # a retry's objects may have been pruned, or the rules changed
            kept = await self._reads.results.of(origin, view.repository_id)
            refs = kept.transaction.refs if kept else ()
            if kept is None or all(ref.status != log_pb2.REF_STATUS_OK for ref in refs):
                raise
            result = kept.transaction
        response = ref_pb2.UpdateRefsResponse(
            revision=common_pb2.Revision(
                incarnation=result.revision.incarnation, counter=result.revision.counter
            ),
            results=[_result_message(ref) for ref in result.refs],
        )
        if response.ByteSize() > ANSWER_BYTES_MAX:
            for ref_result in response.results:
                ref_result.ClearField("conflicting_name")
                ref_result.ClearField("refusal")
        return response

    async def _commit_changes(
        self, request: _Request, ready: _Ready, origin: Origin, timeout_s: float
    ) -> log_pb2.TransactionResult:
        view, changes = ready.view, ready.changes
        if isinstance(changes, QuorepoError):
            raise changes

        async def verify(target: Target) -> Verified:
            """Checks the objects of a fork, and any objects again after a prune."""
            if target.view is None:
                raise RepositoryNotFound(target.path)
            seen = target.view
            withheld = await self._fork_walks.unusable(seen, [c.new for c in changes if c.new])
            await self._reads.states.in_thread(lambda: _check_objects(seen, changes, withheld))
            return Verified(target)

        overrides_rules = request.message.override_rules
        target = Target(view.path, view, view.object_format, overrides_rules=overrides_rules)
        result = await self._transactions.commit(
            await verify(target) if view.row.forked_from else Verified(target),
            changes,
            atomic=not request.message.allow_partial,
            origin=origin,
            verify=verify,
            timeout_s=timeout_s,
            walks=self._walks.for_caller(),
        )
        if not request.message.allow_partial:
            raise_refusal(changes, result.refs)
        return result


def _not_checked(error: Exception) -> Unavailable:
    if isinstance(error, Unavailable):
        return Unavailable(error.message, next_step=error.next_step)
    return Unavailable("this node's state was not read in time", next_step="try again")


def _checked(request: _Request, view: RepositoryView | None) -> _Ready | QuorepoError:
    if view is None:
        return RepositoryNotFound(request.path)
    try:
        changes = [_change(view, update) for update in request.message.updates]
        _refuse_repeated(changes)
        if not view.row.forked_from:  # a fork's check may need a worker; others must not wait
            _check_objects(view, changes, ())
    except QuorepoError as error:
        return _Ready(view, error)
    return _Ready(view, changes)


def _change(view: RepositoryView, update: ref_pb2.RefUpdate) -> RefChange:
    expectation = update.WhichOneof("expectation")
    if expectation is None or (expectation == "any_old" and not update.any_old):
        raise InvalidArgument(
            f"update of {_text(update.name)!r} needs expected_old_oid (empty: must not exist) or "
            "any_old = true"
        )
    return RefChange(
        name=update.name,
        new=_optional_oid(view, update.new_oid, "new_oid"),
        expected=_optional_oid(view, update.expected_old_oid, "expected_old_oid"),
        any_old=update.any_old,
    )


def _optional_oid(view: RepositoryView, text: str, field: str) -> bytes | None:
    if not text:
        return None
    raw = parse_oid(view, text, field)
    return None if raw == view.object_format.zero else raw


def _refuse_repeated(changes: Sequence[RefChange]) -> None:
    seen: set[bytes] = set()
    for change in changes:
        if change.name in seen:
            raise InvalidArgument(f"ref {_text(change.name)!r} appears in the updates twice")
        seen.add(change.name)


def _check_objects(
    view: RepositoryView, changes: Iterable[RefChange], withheld: Container[bytes]
) -> None:
    """Raises unless each new value is in the repository, and is a commit for a branch.

    No walk is needed: a stored object brings all it refers to (storage/DESIGN.md, invariant 3).
    """
    for change in changes:
        if change.new is None:
            continue
        if change.new not in view.packs or change.new in withheld:
            raise NotFound(f"object {change.new.hex()} is not in {view.path!r}")
        if change.name.startswith(_BRANCHES) and view.packs.object_type(change.new) != COMMIT:
            raise InvalidArgument(
                f"branch {_text(change.name)!r} must point to a commit, not to {change.new.hex()}"
            )


def raise_refusal(changes: Sequence[RefChange], results: Sequence[log_pb2.RefResult]) -> None:
    """Raises the error that says why a ref transaction was refused, if it was."""
    mismatches = []
    for change, result in zip(changes, results, strict=True):
        if result.status == log_pb2.REF_STATUS_STALE:
            mismatches.append(
                errors_pb2.ReferenceMismatch.Mismatch(
                    name=change.name,
                    expected_oid=(change.expected or b"").hex(),
                    actual_oid=result.actual_old_oid.hex(),
                )
            )
        elif result.status == log_pb2.REF_STATUS_NAME_CONFLICT:
            raise NameConflict(change.name, result.conflicting_name)
        elif result.status == log_pb2.REF_STATUS_INVALID_NAME:
            raise InvalidArgument(f"ref name {_text(change.name)!r} is not allowed")
    if mismatches:
        raise ReferencesMismatch(mismatches)
    refused = [r for r in results if r.status != log_pb2.REF_STATUS_OK]
    if refused:
        raise Rejected(f"refused: {log_pb2.RefStatus.Name(refused[0].status)}")


_STATUSES = {
    log_pb2.REF_STATUS_OK: ref_pb2.REF_UPDATE_STATUS_OK,
    log_pb2.REF_STATUS_STALE: ref_pb2.REF_UPDATE_STATUS_STALE,
    log_pb2.REF_STATUS_NAME_CONFLICT: ref_pb2.REF_UPDATE_STATUS_NAME_CONFLICT,
    log_pb2.REF_STATUS_REFUSED: ref_pb2.REF_UPDATE_STATUS_REFUSED,
}


def _result_message(result: log_pb2.RefResult) -> ref_pb2.RefUpdateResult:
    is_refused = result.status == log_pb2.REF_STATUS_REFUSED
    return ref_pb2.RefUpdateResult(
        name=result.name,
        status=_STATUSES.get(result.status, ref_pb2.REF_UPDATE_STATUS_UNSPECIFIED),
        actual_old_oid=result.actual_old_oid.hex(),
        conflicting_name=result.conflicting_name,
        refusal=(result.refusal or REFUSED_BEFORE) if is_refused else "",
    )


def _text(name: bytes) -> str:
    return name[:200].decode("utf-8", "backslashreplace")

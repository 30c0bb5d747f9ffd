"""`RestoreRefs`: finds the refs' earlier values in the history, and proposes one transaction."""

import dataclasses
import hashlib
import json
import time
from collections.abc import Sequence, Set
from sqlite3 import Connection

from google.protobuf.timestamp_pb2 import Timestamp

from quorepo.cluster.state.lookups import undo
from quorepo.cluster.state.lookups.history import ref_changes
from quorepo.cluster.state.lookups.rewinds import rewind_obscuring
from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import (
    revision_of,
    timestamp,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import count_that_fit
from quorepo.rpc.edge.grpc.services.common.views import Views, refuse_lost_revision
from quorepo.rpc.edge.grpc.services.refs.ref_log import full_name
from quorepo.rpc.edge.grpc.services.refs.ref_updates import raise_refusal
from quorepo.rpc.edge.maintenance.history_cuts import HistoryWasCut
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Origins
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.ref_parts import EntryLimit, check_depth
from quorepo.rpc.edge.writes.transaction_gate import REFUSED_BEFORE
from quorepo.rpc.edge.writes.transactions import Transactions
from quorepo.rpc.edge.writes.verification import Target, Verified
from quorepo.storage.errors import (
    InvalidArgument,
    LimitExceeded,
    NotFound,
    OutcomeUnknown,
    Rejected,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.history.revisions import shown
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import wrong_clock_message
from quorepo.v1.common_pb2 import Consistency, Revision
from quorepo.v1.ref_pb2 import RestoreRefsRequest, RestoreRefsResponse

_CLOCK_SKEW_S = 5  # a client's "now" may be ahead of this node's
_NAMED_MAX = 10  # refs in the text of an error


@dataclasses.dataclass(eq=False, repr=False)
class RefRestores:
    """Resets a repository's refs to their values at an earlier moment.

    See protos/quorepo/v1/ref.proto, RestoreRefs.
    """

    guard: Guard
    reads: Reads
    entry_limit: EntryLimit
    transactions: Transactions
    views: Views
    visible_refs: VisibleRefs
    origins: Origins
    limits: StorageLimits

    async def run(self, request: RestoreRefsRequest, context: Context) -> RestoreRefsResponse:
        """Resets refs to their values at an earlier moment in one transaction; a retry gets the
        first attempt's answer.
        """
        await self.guard.authorize("write", request.repository)
        origin = self.origins.of(request)
        names = self._names(request)
        # The view comes first, so that a retry never plans against its own effect.
        view = await self.views.open(context, request.repository, Consistency())
        kept = await self.reads.results.of(origin, view.repository_id)
        if kept is not None:
            return await self._first_answer(view, check_result(kept).transaction)
        changes = await self._plan(view, request, names)
        if request.expected_plan not in ("", _digest(view, changes)):
            raise Rejected(
                "the refs changed since the plan was made",
                unchanged=True,
                next_step="look at a new plan",
            )
        if request.dry_run or not changes:
            return _response(view, view.revision, changes)
        return await self._commit(view, changes, origin, context)

    def _names(self, request: RestoreRefsRequest) -> set[bytes]:
        if b"HEAD" in request.names:
            raise InvalidArgument("a restore does not move HEAD", next_step="name the branch")
        self.entry_limit.check_count(len(request.names), "names")
        names = {full_name(self.limits, name) for name in request.names}
        self.visible_refs.check_not_hidden(caller(), names)
        return names

    async def _plan(
        self, view: RepositoryView, request: RestoreRefsRequest, names: Set[bytes]
    ) -> list[RefChange]:
        left_alone = (b"HEAD", *self.visible_refs.hidden_from(caller()))

        def read(connection: Connection) -> list[RefChange]:
            then, now = _counter(connection, view, request), view.row.counter
            former = undo.former_values(connection, view.repository_id, then, now)
            for name in sorted(names):
                if name not in former and name not in view.refs:
                    raise NotFound(
                        f"ref {shown(name)} of {view.path!r} existed neither then nor since",
                        missing="ref",
                    )
            return [
                RefChange(name, oid, view.refs.get(name))
                for name, oid in former.items()
                if (name in names if names else not is_hidden(name, left_alone))
                and oid != view.refs.get(name)
            ]

        changes = await self.reads.states.in_group(view.group, read)
        check_depth(changes)
        if not self.entry_limit.fits(changes):
            is_count = len(changes) > self.entry_limit.refs_max
            limit = self.entry_limit.refs_key if is_count else "raft.command_bytes_max"
            raise LimitExceeded(
                f"{len(changes)} refs differ, more than {limit} allows",
                unchanged=True,
                limit=limit,
                next_step="restore them by name, in several requests",
            )
        await self.reads.states.in_thread(lambda: _check_objects(view, changes))
        return changes

    async def _commit(
        self, view: RepositoryView, changes: Sequence[RefChange], origin: Origin, context: Context
    ) -> RestoreRefsResponse:
        async def verify(target: Target) -> Verified:
            after_prune = target.view
            if after_prune is None or after_prune.repository_id != view.repository_id:
                raise RepositoryNotFound(target.path)
            await self.reads.states.in_thread(lambda: _check_objects(after_prune, changes))
            return Verified(target, is_restore=True)

        answer = json.dumps({"restore": _digest(view, changes)}).encode("ascii")
        result = await self.transactions.commit(
            Verified(Target(view.path, view, view.object_format), is_restore=True),
            changes,
            atomic=True,
            origin=origin,
            verify=verify,
            timeout_s=time_left_s(context, PROPOSE_TIMEOUT_S),
            answer=answer,
            any_names=True,  # the repository had them
        )
        if result.answer == answer:
            return _response(view, result.revision, changes)
        if [ref.name for ref in result.refs] == [change.name for change in changes]:
            raise_refusal(changes, result.refs)
        # Another attempt of this request came first, with another plan.
        return await self._first_answer(view, result)

    async def _first_answer(
        self, view: RepositoryView, result: log_pb2.TransactionResult
    ) -> RestoreRefsResponse:
        """Returns the response of the request's first attempt, reconstructed from the history."""
        if "restore" not in json.loads(result.answer or b"{}"):
            was_refused = any(ref.status != log_pb2.REF_STATUS_OK for ref in result.refs)
            why = REFUSED_BEFORE if was_refused else "the request id belongs to another request"
            raise Rejected(why, unchanged=True, next_step="use a new request id")
        reads, counter = self.reads, result.revision.counter
        try:
            if counter > view.row.counter:
                await reads.states.confirm()
            rows = await reads.states.in_group(
                view.group, lambda state: ref_changes(state, view.repository_id, counter)
            )
        except Unavailable as error:  # as it is, this would say that nothing happened
            raise OutcomeUnknown(
                f"the result is currently unavailable ({error.message})",
                next_step="retry with the same request id",
            ) from error
        hidden = self.visible_refs.hidden_from(caller())
        changes = [
            RefChange(name, new, old) for name, old, new in rows if not is_hidden(name, hidden)
        ]
        return _response(view, result.revision, changes)


def _counter(connection: Connection, view: RepositoryView, request: RestoreRefsRequest) -> int:
    """Returns the counter of the revision to restore.

    Raises InvalidArgument or HistoryWasCut if the history does not have the request's moment.
    """
    if request.HasField("time"):
        counter = _counter_at(connection, view, request.time)
    elif request.HasField("before"):
        counter = _counter_before(connection, view, request.before)
    else:
        raise InvalidArgument("RestoreRefs needs `time` or `before`")
    if counter is not None:
        return counter

    # The moment is before the oldest revision: the history was trimmed, or had not begun.
    if cut := repository_cut(connection, view.row.repository_id):
        step = "choose a later moment, or take it from a backup: quorepo restore --repository"
        raise HistoryWasCut(view.path, cut.time_ms, step)
    created = timestamp(view.row.created_ms).ToJsonString()
    raise InvalidArgument(f"{view.path!r} did not exist then; it was created at {created}")


def _counter_at(connection: Connection, view: RepositoryView, moment: Timestamp) -> int | None:
    """Returns the revision counter at a time; None if the history begins later."""
    # Log time follows the leader's clock, which may be ahead of this node's.
    now_s = max(time.time(), undo.log_time_ms(connection) / 1000)
    if moment.seconds > now_s + _CLOCK_SKEW_S:
        raise InvalidArgument("that time is in the future", next_step="check the time zone")

    time_ms = max(0, moment.seconds) * 1000 + moment.nanos // 1_000_000
    if rewind := rewind_obscuring(connection, view.row.repository_id, time_ms):
        cause, advice = wrong_clock_message(rewind.trusted_ms, rewind.to_ms)
        raise InvalidArgument(cause, next_step=advice)
    return undo.counter_at(connection, view.row.repository_id, time_ms)


def _counter_before(connection: Connection, view: RepositoryView, before: Revision) -> int | None:
    """Returns the counter that precedes a revision; None if the history begins later."""
    row = view.row
    if 0 < before.incarnation < row.incarnation:
        refuse_lost_revision(connection, view, before, InvalidArgument)
    elif before.incarnation != row.incarnation or before.counter > row.counter:
        raise InvalidArgument(
            f"{view.path!r} has no revision {before.incarnation}.{before.counter}; "
            f"it is at {row.incarnation}.{row.counter}"
        )

    if before.counter > undo.first_counter(connection, row.repository_id):
        return before.counter - 1
    return None


def _check_objects(view: RepositoryView, changes: Sequence[RefChange]) -> None:
    """Raises Rejected if a prune has removed the new value of a ref.

    No walk is needed: a stored object brings all it refers to (storage/DESIGN.md, invariant 3).
    """
    lost = [
        f"{shown(c.name)} ({c.new.hex()})" for c in changes if c.new and c.new not in view.packs
    ]
    if lost:
        more = f" and {len(lost) - _NAMED_MAX} more" if len(lost) > _NAMED_MAX else ""
        raise Rejected(
            f"a prune removed the objects of {', '.join(lost[:_NAMED_MAX])}{more}",
            unchanged=True,
            next_step="push these from a clone, or restore the other refs by name",
        )


def _digest(view: RepositoryView, changes: Sequence[RefChange]) -> str:
    plan = [(c.name, c.expected, c.new) for c in changes]
    return hashlib.sha256(repr((view.repository_id, plan)).encode()).hexdigest()[:24]


def _response(
    view: RepositoryView, revision: log_pb2.Revision, changes: Sequence[RefChange]
) -> RestoreRefsResponse:
    response = RestoreRefsResponse(
        revision=revision_of(revision), change_count=len(changes), plan=_digest(view, changes)
    )
    for change in changes:
        old, new = change.expected or b"", change.new or b""
        response.changes.add(name=change.name, old_oid=old.hex(), new_oid=new.hex())
    del response.changes[count_that_fit(response.changes) :]
    return response

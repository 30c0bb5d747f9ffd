"""Commits the refs of one push, in several transactions if they do not fit one log entry.

The first part has the push's own request id, the others have ids derived from it. So a push that is
sent again finds how far it came, and continues there. Each part has its own outcome. If a part's
outcome is unknown, the later refs are not proposed, and the report says so.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from quorepo.cluster.state.path_answer import PathAnswer
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.rejections import Reverify
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.push_outcome import PushOutcome
from quorepo.rpc.edge.writes.ref_parts import EntryLimit, check_depth, in_order
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.rpc.edge.writes.transaction_gate import REFUSED_BEFORE, Proposal
from quorepo.rpc.edge.writes.transactions import Transactions, TransactionSeries, refusal_reason
from quorepo.rpc.edge.writes.verification import Target, Verification, Verified, Verifier
from quorepo.storage.errors import (
    CorruptPack,
    InvalidArgument,
    LimitExceeded,
    OutcomeUnknown,
    QuorepoError,
    Rejected,
    StorageFull,
)
from quorepo.storage.git.protocol.receive_pack import Ng, Ok
from quorepo.storage.objectformat import ObjectFormat

_NOT_TRIED = "not tried, because the outcome of earlier refs is unknown; push again"
_GONE = "its repository was deleted after the first refs of this push were set"
_OF_PACKS = (CorruptPack, InvalidArgument, LimitExceeded, StorageFull)


class PushParts:
    """Commits the refs of one push in one or more transactions, and records each ref's status."""

    def __init__(
        self,
        reads: Reads,
        entry_limit: EntryLimit,
        transactions: Transactions,
        verifier: Verifier,
        path: str,
        changes: Sequence[RefChange],
        outcome: PushOutcome,
        push_options: Sequence[str],
    ) -> None:
        self._reads = reads
        self._transactions = transactions
        self._verifier = verifier
        self._path = path
        self._changes = changes
        self._outcome = outcome
        self._push_options = push_options
        self._entry_limit = entry_limit.beside(sum(len(text.encode()) + 8 for text in push_options))
        self._decided = 0  # parts
        self.revision: log_pb2.Revision | None = None  # after the last part that is known

    def check_atomic(self) -> None:
        """Raises LimitExceeded if the refs do not fit one log entry, as an atomic push must."""
        check_depth(self._changes)
        entry_limit = self._entry_limit
        if not entry_limit.fits(self._changes):
            many = len(self._changes) > entry_limit.refs_max
            raise LimitExceeded(
                f"an atomic push of {len(self._changes)} refs does not fit one transaction, see "
                f"{entry_limit.refs_key if many else 'raft.command_bytes_max'}",
                unchanged=True,
                limit=entry_limit.refs_key if many else "raft.command_bytes_max",
                next_step="push without --atomic, or fewer refs at a time",
            )

    # ---- a push that was sent before

    async def replay_results(self, target: Target, origin: Origin) -> Target:
        """Gives a retried push the stored results of its transactions that were already applied.
        Returns the target for the refs that are still open.

        Raises:
            Rejected: the request id belongs to another push.
        """
        names: dict[bytes, int] = {}
        last, more = b"", True
        while more:
            step = _step(origin, self._decided)
            kept = await self._transactions.stored_result(self._path, target.view, step)
            if kept is None:
                break
            names = names or {change.name: i for i, change in enumerate(self._changes)}
            self._take(kept, names, target.object_format)
            self._decided += 1
            last, more = kept.refs[-1].name, self._has_more_parts(kept)
        if not names:
            return target
        # Refs that never reached the log were refused, and stay refused.
        order = in_order(self._changes) if more else []
        behind = order.index(names[last]) if more else 0
        self._refuse(order[:behind] if more else range(len(self._changes)), REFUSED_BEFORE)
        if target.view is not None or not self._outcome.open():
            return target
        # Deleted since; or made a moment ago, by the same push on its way through another node.
        view = await self._reads.find(self._path)
        if view is None:
            self._refuse(order, _GONE)
            return target
        view = view.in_format(target.object_format)
        return await self.replay_results(Target(self._path, view, view.object_format), origin)

    def _has_more_parts(self, kept: log_pb2.TransactionResult) -> bool:
        """Returns whether more parts of the push follow the part with this stored result.

        A part that changed nothing does not record that, so the size of the push decides.
        """
        if kept.answer:
            answer = PathAnswer.decode(kept.answer)
            return answer is not None and answer.has_more
        return not self._entry_limit.fits(self._changes)

    # ---- the parts

    async def early_refusals(
        self, verified: Verified, reservation: Reservation, origin: Origin
    ) -> dict[bytes, str]:
        """Returns why rules and quotas refuse refs now; nothing for a push of several parts."""
        changes = [self._changes[i] for i in self._outcome.open()]
        proposal = Proposal(
            origin.at(Step.TRANSACTION, 0),
            reservation,
            verified,
            [changes[i] for i in in_order(changes)],
            atomic=False,
            push_options=self._push_options,
            is_begun=False,
            final_path="",
            walks=None,
            is_early=True,
        )
        if not self._decided and self._entry_limit.fits(changes):
            with contextlib.suppress(Reverify):  # `commit` verifies the objects again
                return dict((await self._transactions.gate.check(proposal)).refused)
        return {}

    async def commit(
        self,
        verified: Verified,
        verification: Verification,
        series: TransactionSeries,
        origin: Origin,
        say: Callable[[str], None],
        *,
        atomic: bool,
        may_be_repeated: bool,
    ) -> None:
        """Proposes the push's refs that are not yet accepted or refused, in consecutive
        transactions that each fit one log entry.

        Raises the QuorepoError of a part that fails. It holds for all refs still without a status.
        """
        todo = self._outcome.open()  # positions in `_changes`
        total = len(todo)

        # Order matters across parts, and when apply picks HEAD from the first branches.
        wanted = [self._changes[i] for i in todo]
        is_split = not self._entry_limit.fits(wanted)
        if is_split or _head_follows(verified.target):
            todo = [todo[i] for i in in_order(wanted)]

        while todo:
            if len(todo) < total:
                say(f"Setting refs: {total - len(todo)} of {total}\r")

            changes = self._next_changes(todo, is_split=is_split)
            part, todo = todo[: len(changes)], todo[len(changes) :]

            answer = b""
            if may_be_repeated:
                answer = self._transactions.encode_answer(self._path, more=bool(todo))

            # Once the pack is stored, a prune requires only that this part's tips still exist.
            if series.is_begun:
                verification = self._verifier.begin(changes, say)

            with self._explaining_failure(series, later=todo):
                result = await self._transactions.commit(
                    verified,
                    changes,
                    atomic=atomic,
                    origin=_step(origin, self._decided),
                    verify=verification.verify,
                    series=series,
                    push_options=self._push_options,
                    answer=answer,
                    any_names=True,
                    say=say if len(todo) + len(part) == total else None,  # later parts show a count
                )
            self._decided += 1

            todo = self._record_part(result, part, todo, verified.target.object_format)

    def _next_changes(self, todo: Sequence[int], *, is_split: bool) -> list[RefChange]:
        """Returns the changes of the next transaction, from the start of the positions `todo`."""
        changes = [self._changes[i] for i in todo[: self._entry_limit.refs_max]]
        return changes[: self._entry_limit.next_part(changes)] if is_split else changes

    @contextlib.contextmanager
    def _explaining_failure(
        self, series: TransactionSeries, later: Sequence[int]
    ) -> Iterator[None]:
        """Keeps a part's error from misleading the client about the `later` refs, or the pack."""
        try:
            yield
        except Exception as error:
            # This part may have been applied, but the later ones certainly were not.
            if isinstance(error, OutcomeUnknown) or not isinstance(error, QuorepoError):
                self._refuse(later, _NOT_TRIED)

            # The pack was accepted, so the error is not about it; a prune may be the cause.
            if series.is_begun and isinstance(error, _OF_PACKS):
                again = "; push again" if isinstance(error, CorruptPack) else ""
                raise Rejected(f"{error}{again}") from error
            raise

    def _record_part(
        self,
        result: log_pb2.TransactionResult,
        part: list[int],
        later: list[int],
        object_format: ObjectFormat,
    ) -> list[int]:
        """Records a part's result, and returns the positions that remain to be proposed."""
        names = {self._changes[i].name: i for i in part}
        if names.keys() == {ref.name for ref in result.refs}:
            self._take(result, names, object_format)
            return later

        # The same push also ran through another node, which split this part differently.
        names = {change.name: i for i, change in enumerate(self._changes)}
        self._take(result, names, object_format)
        return [i for i in part + later if i not in self._outcome.statuses]

    def _take(
        self,
        result: log_pb2.TransactionResult,
        names: Mapping[bytes, int],
        object_format: ObjectFormat,
    ) -> None:
        """Records apply's verdicts. `names` has the positions of the refs that they may name.

        Raises:
            Rejected: the result names other refs, so it belongs to another push.
        """
        if any(ref.name not in names for ref in result.refs):
            raise Rejected("the request id belongs to another push", unchanged=True)
        self.revision = result.revision
        for ref in result.refs:
            position = names[ref.name]
            self._outcome.statuses[position] = (
                Ok()
                if ref.status == log_pb2.REF_STATUS_OK
                else Ng(refusal_reason(self._changes[position], ref, object_format))
            )

    def _refuse(self, positions: Iterable[int], reason: str) -> None:
        """Rejects the refs at these positions that have no status yet."""
        for position in positions:
            self._outcome.statuses.setdefault(position, Ng(reason))


def _head_follows(target: Target) -> bool:
    """Returns whether HEAD is unborn, so that this push's branches choose where it points."""
    return target.view is None or target.view.head not in target.view.refs


def _step(origin: Origin, decided: int) -> Origin:
    """Returns the origin for the next part of a push, after `decided` parts."""
    return origin.at(Step.PART, decided + 1) if decided else origin

"""Collects the status of each ref of a push, and encodes git's report."""

import dataclasses
from collections.abc import Sequence

from quorepo.rpc.edge.callbacks.callback_sender import CallbackFailed
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.slots import NotAcceptingWork
from quorepo.storage.certainty import without_conclusion
from quorepo.storage.errors import DamagedPack, QuorepoError, StorageFull, Unavailable
from quorepo.storage.git.protocol.receive_pack import (
    Ng,
    Ok,
    PushCapabilities,
    PushReport,
    RefStatus,
    Unknown,
    push_progress,
    report_status,
)

_UNPACKER_ERROR = "unpacker error"  # git's words for refs whose pack was refused


def is_fault(error: QuorepoError) -> bool:
    """Returns whether a push failed by a fault of the node or the cluster, and was not refused."""
    is_expected = isinstance(
        error, NotAcceptingWork | CallbackFailed
    )  # the latter has its own alert
    return isinstance(error, Unavailable | StorageFull | DamagedPack) and not is_expected


@dataclasses.dataclass(slots=True)
class PushOutcome:
    """The status (accepted, refused or unknown) of each ref of a push that has one so far, for
    git's report-status.
    """

    count: int = 0  # of the refs
    unpack: str = "ok"
    statuses: dict[int, RefStatus] = dataclasses.field(default_factory=dict)
    explanation: str = ""  # for people, on side-band 2
    # Apart from the accepted refs: the push created its repository, or may have been sent before.
    may_have_changed: bool = False

    def open(self) -> list[int]:
        """Returns the positions of the refs that have no status yet."""
        return [i for i in range(self.count) if i not in self.statuses]

    def settle(self, status: RefStatus) -> None:
        """Gives this status to all refs that have none yet."""
        for position in self.open():
            self.statuses[position] = status

    def refuse_pack(self, cause: str) -> None:
        """Refuses all refs without a status, because their pack was refused."""
        self.unpack = cause
        if positions := self.open():
            # isomorphic-git shows only the refs' reasons. One suffices, and keeps the report small.
            self.statuses[positions[0]] = Ng(f"{_UNPACKER_ERROR}: {cause}")
        self.settle(Ng(_UNPACKER_ERROR))

    def note_outage(self, cause: str) -> None:
        """Reports `cause` as the push's unpack error if any ref was refused, so that clients see an
        outage as a failure of the whole push.

        Some libraries return normally after `ng`, and a caller without rules expects none.
        """
        if self.unpack == "ok" and any(isinstance(one, Ng) for one in self.statuses.values()):
            self.unpack = cause

    def mark_unknown(self, cause: str) -> None:
        """Marks the outcome of all refs without a status as unknown."""
        self.unpack = cause
        self.settle(Unknown())

    def result_label(self, error: QuorepoError | None) -> str:
        """Returns the push's overall result for metrics and the log: ok, partial, rejected, failed
        or unknown.

        `error`: what ended the push, if anything did.
        """
        kinds = {type(status) for status in self.statuses.values()}
        if Unknown in kinds:
            return "unknown"
        if kinds == {Ok}:
            return "ok"
        if Ok in kinds:
            return "partial"
        return "failed" if error is not None and is_fault(error) else "rejected"

    def report(self, changes: Sequence[RefChange], capabilities: PushCapabilities) -> bytes:
        """Encodes git's report-status, which ends the response to a push."""
        unpack = self.unpack
        statuses = [(change.name, self.statuses[i]) for i, change in enumerate(changes)]
        if self.may_have_changed or not all(isinstance(one, Ng) for _, one in statuses):
            # An error speaks only for its own step, and some clients show nothing but the error.
            unpack = without_conclusion(unpack)
            statuses = [
                (name, Ng(without_conclusion(one.reason)) if isinstance(one, Ng) else one)
                for name, one in statuses
            ]

        loud = dataclasses.replace(capabilities, quiet=False)
        explanation = push_progress(self.explanation, loud) if self.explanation else b""
        return explanation + report_status(PushReport(unpack, statuses), capabilities)

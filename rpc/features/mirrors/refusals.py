"""Finds which refs cause a mirror's or cache's download to be refused, as by fsck or a size limit,
and schedules their retries.
"""

import collections
import dataclasses
import time
from collections.abc import Callable, Iterable, Sequence

from quorepo.rpc.edge.request.record import RefChange
from quorepo.storage.errors import QuorepoError
from quorepo.storage.limits import MIB

_FIRST_RETRY_S, _RETRY_S_MAX, _LASTING_S = 5.0, 3600.0, 86400.0
_CHEAP_FAILURES, _CHEAP_BYTES, _CHEAP_S = 32, 16 * MIB, 30.0


def bisect[T](suspects: Iterable[T], is_head: Callable[[T], bool]) -> tuple[list[T], list[T]]:
    """Splits the refs of a refused download into two groups, to find the one at fault.

    The default branch goes first and alone: most refs build on it.
    """
    order = sorted(suspects, key=is_head, reverse=True)
    middle = 1 if is_head(order[0]) else len(order) // 2
    return order[:middle], order[middle:]


def explain(fault: QuorepoError, refs: int = 1) -> str:
    """Returns the error text to record for each of the `refs` refs of a refused download."""
    shared = f"one of {refs} refs that came together was refused: " if refs > 1 else ""
    return f"{shared}{fault}"


def pause_after(fault: QuorepoError | None, usual_s: float) -> float:
    """Returns the delay before a mirror retries a refused ref: a day if `fault` is an fsck error or
    a size limit, and otherwise `usual_s`.
    """
    facts = fault.metadata if fault else {}
    is_lasting = "message_id" in facts or facts.get("limit", "").endswith("bytes_max")
    return _LASTING_S if is_lasting else usual_s


@dataclasses.dataclass(frozen=True, slots=True)
class _Refusal:
    change: RefChange
    reason: str
    pause_s: float
    retry_at: float  # monotonic; the same for all refs of one download


class Refusals:
    """Remembers in memory which ref updates of a mirror were refused, and when to retry them.

    `terms` stands for the settings and rules under which they were refused.
    """

    def __init__(self, terms: object) -> None:
        self.terms = terms
        self._known: dict[bytes, _Refusal] = {}

    def add(self, reasons: dict[RefChange, str], fault: QuorepoError | None = None) -> None:
        """Records the refused ref updates of one download. Each further refusal doubles the retry
        delay.
        """
        pauses = [2 * self._known[c.name].pause_s for c in reasons if self.reason(c)]
        pause_s = min(max(pauses, default=_FIRST_RETRY_S), _RETRY_S_MAX)
        retry_at = time.monotonic() + pause_after(fault if len(reasons) == 1 else None, pause_s)
        self._known |= {c.name: _Refusal(c, why, pause_s, retry_at) for c, why in reasons.items()}

    def reason(self, change: RefChange) -> str:
        """Returns why exactly this ref update was refused; empty if it was not."""
        known = self._known.get(change.name)
        return known.reason if known and known.change == change else ""

    def batches(self, changes: Sequence[RefChange]) -> list[list[RefChange]]:
        """Groups a mirror's ref updates into one batch per download, omitting those that were
        refused earlier and are not yet due for a retry. It forgets the refusals of refs that are
        not in `changes`.

        Refs without a refusal come first, then refused refs that have moved, then the retries.
        """
        self._known = {c.name: self._known[c.name] for c in changes if c.name in self._known}
        groups: dict[tuple[bool, float], list[RefChange]] = collections.defaultdict(list)
        now = time.monotonic()
        for change in changes:
            known = self._known.get(change.name) if change.new else None
            retry_at = known.retry_at if known and known.change == change else 0
            if retry_at <= now:
                groups[known is not None, retry_at].append(change)
        return [groups[key] for key in sorted(groups)]


class SearchBudget:
    """Limits the refused downloads that one run of a mirror may spend on bisecting for the refs
    that cause the refusal.
    """

    def __init__(self, refs: int) -> None:
        self._assured = 2 + refs.bit_length()  # enough to find one ref, however large it is
        self._failures, self._bytes, self._seconds = 0, 0, 0.0

    def spend(self, size: int, seconds: float, *, is_head: bool) -> None:
        """Charges a refused download's bytes and duration to the budget for finding the refs at
        fault.

        If the default branch is at fault, most refs are too, so the search ends sooner.
        """
        self._failures += 1
        self._bytes += size
        self._seconds += seconds
        if is_head:
            self._assured = 0

    @property
    def is_spent(self) -> bool:
        """Whether the budget is used up, so that the bisection must continue in a later run."""
        is_cheap = self._bytes < _CHEAP_BYTES and self._seconds < _CHEAP_S
        return self._failures >= (_CHEAP_FAILURES if is_cheap else self._assured)

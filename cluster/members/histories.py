"""Compares two logs of one Raft group, to find out whether one continues the other or they have
diverged.

Pure.

Raft takes two entries with one index and term for the same entry. Machines that were restored from
snapshots break that: they elect again, and fill the same indexes, perhaps in the same terms. An
entry's time tells those apart. Such logs may both hold acknowledged writes, so neither is "longer",
and they must never be joined.
"""

import dataclasses
import enum
from collections.abc import Mapping
from typing import NamedTuple


class EntryStamp(NamedTuple):
    """Identifies the log entry at an index by its term and timestamp."""

    term: int | None  # None: unknown
    time_ms: int
    is_change: bool = False  # anything but a no-op
    is_exact: bool = True  # otherwise the time is the log time there, which may be later

    def contradicts(self, other: EntryStamp) -> bool:
        """Returns whether `self` and `other` certainly identify different log entries, because
        their terms or timestamps differ.
        """
        if None not in (self.term, other.term) and self.term != other.term:
            return True
        return self.is_exact and other.is_exact and self.time_ms != other.time_ms

    def confirms(self, other: EntryStamp) -> bool:
        """Returns whether `self` and `other` identify the same log entry: their timestamps are
        known and equal, and their terms do not differ.
        """
        are_dated = self.time_ms > 0 or (self.is_exact and other.is_exact)
        return are_dated and self.time_ms == other.time_ms and not self.contradicts(other)


@dataclasses.dataclass(frozen=True, slots=True)
class LogSummary:
    """A summary of one group's log on a disk or in the archive: each entry's term and timestamp."""

    marks: Mapping[int, EntryStamp]  # by index
    certain_index: int  # the entries up to here are known to be committed

    @property
    def last_index(self) -> int:
        return max(self.marks, default=0)

    @property
    def last_term(self) -> int:
        return max((mark.term or 0 for mark in self.marks.values()), default=0)

    @property
    def last_ms(self) -> int:
        """The latest timestamp of any entry, in Unix ms."""
        return max((mark.time_ms for mark in self.marks.values()), default=0)

    def before(self, index: int) -> LogSummary:
        """Returns the summary without the entries from `index` on."""
        marks = {at: mark for at, mark in self.marks.items() if at < index}
        return LogSummary(marks, min(self.certain_index, index - 1))

    def has_changes_from(self, index: int) -> bool:
        """Returns whether any entry from `index` on is more than a no-op."""
        return any(mark.is_change for at, mark in self.marks.items() if at >= index)

    def is_behind(self, other: LogSummary) -> bool:
        """Returns whether `other`, which has not diverged from this log, is newer (Raft 5.4.1) by
        more than no-ops.

        Nodes that restart in a loop keep electing, so their logs end with different no-ops.
        """
        if (other.last_term, other.last_index) <= (self.last_term, self.last_index):
            return False

        first_index = min(other.marks)
        for index, theirs in other.marks.items():
            ours = self.marks.get(index)
            if index <= self.certain_index or (ours and not ours.contradicts(theirs)):
                continue
            # Changes may hide before the other's first entry.
            if theirs.is_change or index == first_index or self.has_changes_from(index):
                return True
        return False


class Relation(enum.StrEnum):
    """The outcome of comparing two logs: whether one continues the other, or they have diverged.

    The values appear in the output of `cluster recover -o json`.
    """

    SAME = "same"  # one continues the other, except for uncommitted no-ops
    REPLACED = "replaced"  # a later leader replaced changes that were not known to be committed
    DIFFERENT = "different"
    UNKNOWN = "unknown"  # they have no entry in common where the shorter one ends
    FOREIGN = "foreign"  # the archive continues a disk's log, but for another history


class Comparison(NamedTuple):
    """The outcome of comparing two logs, and the index at which they diverge."""

    relation: Relation
    log_index: int = 0  # of the first entry that is known to differ
    shared_ms: int = 0  # the time of the last entry that is known to be in both


def compare(one: LogSummary, other: LogSummary, *, may_be_restored: bool) -> Comparison:
    """Compares two logs of one Raft group, and returns whether one continues the other, or where
    they diverge.

    If their disks `may_be_restored`, a replaced change may have been acknowledged by a majority
    that has forgotten it, so it counts as another history.
    """
    shared_index, shared_ms = 0, 0
    for index in sorted(one.marks.keys() & other.marks.keys()):
        ours, theirs = one.marks[index], other.marks[index]
        if ours.confirms(theirs):
            shared_index, shared_ms = index, ours.time_ms
        elif ours.contradicts(theirs):
            relation = _after_conflict(one, other, index, may_be_restored=may_be_restored)
            if relation != Relation.DIFFERENT and shared_index != index - 1:
                relation = Relation.UNKNOWN
            return Comparison(relation, index, shared_ms)

    is_same = shared_index >= min(one.last_index, other.last_index)
    return Comparison(Relation.SAME if is_same else Relation.UNKNOWN, 0, shared_ms)


def _after_conflict(
    one: LogSummary, other: LogSummary, index: int, *, may_be_restored: bool
) -> Relation:
    """Returns whether Raft itself can have left two logs that differ from `index` on."""
    older, newer = sorted((one, other), key=lambda trail: trail.last_term)
    if (
        one.marks[index].term == other.marks[index].term
        or older.last_term == newer.last_term
        or index <= older.certain_index
    ):
        return Relation.DIFFERENT
    if not older.has_changes_from(index):
        return Relation.SAME
    return Relation.DIFFERENT if may_be_restored else Relation.REPLACED

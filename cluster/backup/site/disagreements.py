"""Compares the Raft logs on the old cluster's surviving nodes with each other and with the archived
log, before one of those nodes takes over.

cluster/members/histories.py decides about each pair. This module reads the archive's side.
"""

import contextlib
import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorepo.cluster.backup.archive.archived_log import SEGMENT_ENTRIES_MAX, ArchivedLog, Hole
from quorepo.cluster.members.histories import EntryStamp, LogSummary, Relation, compare
from quorepo.cluster.members.lost_majority import Survivor


@dataclasses.dataclass(frozen=True, slots=True)
class Side:
    """One of two Raft logs that are compared before a takeover: that on a node's disk, or that in
    the backup archive.
    """

    node: str | None  # None: the archive
    data_dir: str | None
    last_ms: int  # the time of its newest entry


@dataclasses.dataclass(frozen=True, slots=True)
class Disagreement:
    """Two logs of a group that have diverged, or cannot be shown to agree.

    See `histories.Comparison`.
    """

    group: int
    relation: Relation
    index: int
    shared_ms: int
    sides: tuple[Side, Side]  # the archive comes second

    @classmethod
    def from_report(cls, fields: Mapping[str, Any]) -> Disagreement:
        """Parses the record of two diverged logs from its JSON form in a takeover's report."""
        sides = tuple(Side(**side) for side in fields["sides"])
        return cls(**{**fields, "relation": Relation(fields["relation"]), "sides": sides})

    def concerns(self, survivor: Survivor) -> bool:
        """Returns whether one of the two diverged logs is on this surviving node's disk."""
        return any(side.data_dir == str(survivor.data_dir) for side in self.sides)

    @property
    def is_with_archive(self) -> bool:
        """Whether one of the two diverged logs is the backup archive's."""
        return self.sides[1].node is None


def find_disagreements(
    survivors: Sequence[Survivor], logs: Mapping[int, ArchivedLog], *, may_be_restored: bool
) -> list[Disagreement]:
    """Compares the Raft logs of the surviving nodes and of the archive in pairs, and returns the
    pairs that have diverged or cannot be shown to agree.

    The first survivor is to continue.

    Raises the archive's errors.
    """
    found = []
    # The archive, where it has a disk's history.
    confirming: dict[tuple[Path, int], LogSummary] = {}
    for group, survivor in itertools.product(logs, survivors):
        archived = _archived_summary(logs[group], survivor.trails[group])
        result = compare(survivor.trails[group], archived, may_be_restored=may_be_restored)
        if result.relation not in (Relation.SAME, Relation.REPLACED):
            sides = _side(survivor, group), Side(None, None, archived.last_ms)
            found.append(Disagreement(group, *result, sides))
        elif archived.marks:
            confirming[survivor.data_dir, group] = archived

    pairs = itertools.combinations(survivors, 2)
    for group, (one, other) in itertools.product(survivors[0].trails, pairs):
        result = compare(one.trails[group], other.trails[group], may_be_restored=may_be_restored)
        is_bridged = all((disk.data_dir, group) in confirming for disk in (one, other))
        if result.relation == Relation.UNKNOWN and is_bridged:
            continue  # the archive has the entries between them
        if result.relation != Relation.SAME:
            found.append(Disagreement(group, *result, (_side(one, group), _side(other, group))))

    own, rivals = survivors[0], different_from_first(survivors, found)
    for group, trail in own.trails.items():
        # Restored machines cannot archive a group in which the archive is ahead of them. They
        # continue the other group there, so the archive itself then has two histories.
        theirs = (one for one in rivals if (one.data_dir, group) in confirming)
        last_index = max((one.trails[group].last_index for one in theirs), default=0)
        archived = confirming.get((own.data_dir, group), trail)
        if min(last_index, archived.last_index) > trail.last_index:
            where = trail.last_index + 1, trail.last_ms
            sides = _side(own, group), Side(None, None, archived.last_ms)
            found.append(Disagreement(group, Relation.FOREIGN, *where, sides))
    return found


def different_from_first(
    survivors: Sequence[Survivor], disagreements: Sequence[Disagreement]
) -> list[Survivor]:
    """Returns the surviving nodes whose Raft log has diverged from that of `survivors[0]`, in any
    group.
    """
    own = [one for one in disagreements if one.concerns(survivors[0])]
    return [
        survivor
        for survivor in survivors[1:]
        if any(one.relation == Relation.DIFFERENT and one.concerns(survivor) for one in own)
        and survivor.data_dir != survivors[0].data_dir
    ]


def _side(survivor: Survivor, group: int) -> Side:
    return Side(survivor.node, str(survivor.data_dir), survivor.trails[group].last_ms)


def _archived_summary(log: ArchivedLog, own: LogSummary) -> LogSummary:
    """Reads as much of the archive as it takes to compare it with a disk's log."""
    first_index = min(own.marks, default=1)
    segments = log.segment_indexes(max(0, first_index - SEGMENT_ENTRIES_MAX))
    # These show the log's end, and date an entry whose segment has expired or is lost.
    stamps = (*log.bases(), *log.receipts(first_index))
    dated = {one.log_index: EntryStamp(None, one.time_ms, is_exact=False) for one in stamps}

    def trail_from(index: int) -> LogSummary:
        marks = dated | _read_marks(log, max(1, index), own.last_index + 1)
        return LogSummary(marks, max(marks, default=0))

    # A journal may span thousands of segments. Only a difference needs them all, to be dated.
    recent_index = min(own.certain_index, max(segments, default=first_index))
    recent = trail_from(recent_index)
    if compare(own, recent, may_be_restored=True).relation == Relation.SAME:
        return recent
    return trail_from(min(first_index, recent_index))


def _read_marks(log: ArchivedLog, first_index: int, last_index: int) -> dict[int, EntryStamp]:
    """Returns the marks of the readable segments that hold these entries, or follow their hole."""
    marks = {}
    with contextlib.closing(log.walk(first_index - 1)) as segments:
        for segment in segments:
            if isinstance(segment, Hole):
                continue
            for entry in log.entries(segment):
                marks[entry.index] = EntryStamp(entry.term, entry.time_ms, entry.kind != "noop")
            if segment.last_index >= last_index:
                break
    return marks

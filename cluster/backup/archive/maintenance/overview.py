"""Lists what an archive can restore, according to its logs.

Only a verification reads packs and states.
"""

import bisect
import contextlib
import dataclasses
import functools
import itertools
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp, corrected_ms
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.maintenance.base_intervals import logs_of, segments_between
from quorepo.cluster.backup.archive.replay import (
    EMPTY,
    Moment,
    rebuild,
    receipt_times,
    refuse_too_old,
    start_ms,
    starts,
    timeline_at,
)
from quorepo.cluster.backup.archive.timelines import read_timeline, timeline_numbers
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.internal.v1 import archive_pb2

Span = tuple[int, int]  # the first and the last log time

_OPEN = 1 << 62
# A longer interval between two bases is read only if it has a gap or a mark.
_READ_SEGMENTS_MAX = 500
_GAP_BYTES_MAX = 128  # a sealed segment without entries is smaller


@dataclasses.dataclass(slots=True)
class TimelineView:
    """A summary of one timeline (a cluster's history) in the archive: its bases and gaps.

    `spans` are the periods to which all groups can be restored.
    """

    record: archive_pb2.Timeline
    spans: list[Span] = dataclasses.field(default_factory=list)
    gaps: list[str] = dataclasses.field(default_factory=list)
    bases: list[tuple[int, Stamp]] = dataclasses.field(default_factory=list)  # with their groups
    last_ms: int = 0


@dataclasses.dataclass(slots=True)
class Overview:
    """A summary of a backup archive: its size and all its timelines, oldest first."""

    timelines: list[TimelineView] = dataclasses.field(default_factory=list)
    objects: int = 0
    size_bytes: int = 0
    marked: int = 0


def overview(archive: Archive) -> Overview:
    """Summarizes the archive's size and restorable periods. Raises NotFound if it is empty."""
    timeline_at(archive)
    marks, small = set(archive.marks()), set()
    found = Overview(marked=len(marks))
    for one in archive.objects():
        found.objects += 1
        found.size_bytes += one.size_bytes
        if one.size_bytes <= _GAP_BYTES_MAX and "/segments/" in one.name:
            small.add(one.name)
    for number in timeline_numbers(archive):
        view = TimelineView(archive_pb2.Timeline(number=number))
        try:
            view.record = read_timeline(archive, number) or view.record
        except ArchiveDamaged as fault:
            view.gaps.append(str(fault))
        by_group = [_spans(log, view, marks, small) for log in logs_of(archive, number)]
        common = functools.reduce(_common, by_group) if by_group else []
        view.spans = [(first, min(last, view.last_ms)) for first, last in common]
        found.timelines.append(view)
    return found


def paths_at(archive: Archive, moment: Moment, scratch: Path) -> tuple[dict[str, str], str]:
    """Returns the repository id of each path at a point in time, and the reason if later changes
    may be missing.
    """
    log = ArchivedLog(archive, timeline_at(archive, moment), GROUP_DIRECTORY)
    refuse_too_old(archive, log.timeline, moment)
    purged = archive.purged()
    with contextlib.closing(rebuild(log, scratch, moment)) as rebuilt:
        rows = rebuilt.state.execute("SELECT path, repository_id FROM paths ORDER BY path")
        return {path: found for path, found in rows if found not in purged}, rebuilt.missing


def _spans(log: ArchivedLog, view: TimelineView, marks: set[str], small: set[str]) -> list[Span]:
    known, listed, rewinds = starts(log), log.segment_indexes(), log.rewinds()
    view.bases += [(log.group, stamp) for stamp in known if stamp != EMPTY]
    suspect = _indexes(log, marks) + [i for i in _indexes(log, small) if _lacks_entries(log, i)]
    spans: list[Span] = []
    for start, end in itertools.zip_longest(known, known[1:]):
        first_ms = start_ms(log, start) or (end.time_ms if end else view.record.begun_ms)
        within = range(start.log_index + 1, end.log_index + 1 if end else _OPEN)
        count = bisect.bisect_left(listed, within.stop) - bisect.bisect_left(listed, within.start)
        if end and count > _READ_SEGMENTS_MAX and not any(index in within for index in suspect):
            last_ms = end.time_ms
        else:
            last_ms = _reach_ms(log, listed, view, start, end, rewinds)
        first_ms = corrected_ms(rewinds, start.log_index, first_ms)
        last_ms = corrected_ms(rewinds, end.log_index, last_ms) if end else last_ms
        if spans and spans[-1][1] >= first_ms:
            first_ms = spans.pop()[0]
        spans.append((first_ms, last_ms))
    for _, dated_ms, to_ms in rewinds:
        if dated_ms < to_ms:
            spans = _common(spans, [(0, dated_ms), (to_ms, _OPEN)])
    return spans


def _reach_ms(
    log: ArchivedLog,
    listed: list[int],
    view: TimelineView,
    start: Stamp,
    end: Stamp | None,
    rewinds: list[Stamp],
) -> int:
    index, time_ms, is_whole = start.log_index, start.time_ms, True
    for segment in segments_between(log, listed, start, end):
        if isinstance(segment, Hole):
            view.gaps.append(segment.why)
            is_whole = False
            break
        time_ms = max(corrected_ms(rewinds, index, time_ms), segment.entries[-1].time_ms)
        index = segment.last_index
    if end and is_whole:
        return end.time_ms
    time_ms = max(
        [corrected_ms(rewinds, index, time_ms), *receipt_times(rewinds, log.receipts(index), index)]
    )
    view.last_ms = max(view.last_ms, time_ms)
    return _OPEN if is_whole else time_ms  # an idle group does not end the timeline


def _indexes(log: ArchivedLog, names: set[str]) -> list[int]:
    ends = (n.rpartition("/")[2] for n in names if n.startswith(f"{log.folder}/segments/"))
    return [int(end) for end in ends if end.isdecimal()]


def _lacks_entries(log: ArchivedLog, first_index: int) -> bool:
    try:
        return not (log.segment(first_index) or archive_pb2.Segment()).entries
    except ArchiveDamaged:
        return True


def _common(some: list[Span], others: list[Span]) -> list[Span]:
    pairs = ((max(a[0], b[0]), min(a[1], b[1])) for a in some for b in others)
    return [(first, last) for first, last in pairs if first <= last]

"""Names, lists and reads the archived log of one group: its segments, state snapshots (bases) and
progress records (receipts).
"""

import bisect
import dataclasses
import hashlib
import itertools
from collections.abc import Generator, Iterable, Iterator
from typing import NamedTuple, cast

from quorepo.cluster.backup.archive.archive import Archive, parallel_map
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.raft.interface import Entry, EntryKind
from quorepo.cluster.state.machine.effects import next_checksum
from quorepo.internal.v1 import archive_pb2, log_pb2

SEGMENT_ENTRIES_MAX = 10_000  # part of the format: a reader looks this far back for an entry
_ENTRIES_PER_FOLDER = 100_000


class Stamp(NamedTuple):
    """The log index and times encoded in the name of an archived state snapshot (base) or progress
    record (receipt).

    A base is a state snapshot. A receipt records that no write acknowledged before its time has a
    higher index. A reader can choose among these objects by name, without downloading them.
    """

    log_index: int
    time_ms: int  # the log time at that index
    made_ms: int  # Unix time; of a receipt: all that was acknowledged before is at most `log_index`

    def __str__(self) -> str:
        return f"{self.log_index:020}-{self.time_ms}-{self.made_ms}"


class Hole(NamedTuple):
    """A run of log entries that is missing or damaged in the backup archive."""

    first_index: int
    why: str
    segment: int = 0  # the first index of the segment that is damaged or missing; 0: a gap


def corrected_ms(rewinds: Iterable[Stamp], index: int, time_ms: int) -> int:
    """Returns the timestamp `time_ms` of the log entry at `index`, capped at the times to which an
    admin later set log time back (`rewinds`).
    """
    return min([time_ms, *(one.made_ms for one in rewinds if index <= one.log_index)])


def segment_digest(segment: archive_pb2.Segment) -> bytes:
    """Hashes a segment's entries, chained to the previous digest. Entries name their packs by
    digest, so a purge can take a pack's bytes out of a segment without breaking the chain."""
    digest = hashlib.sha256(b"%d %d" % (segment.first_index, segment.last_index))
    for entry in segment.entries:
        head = b"\n%d %d %s %d " % (entry.term, entry.time_ms, entry.kind.encode(), len(entry.data))
        digest.update(head + entry.data)
    return next_checksum(segment.previous_digest, [digest.digest()])


@dataclasses.dataclass(frozen=True, slots=True)
class ArchivedLog:
    """Names and reads the backup files of one Raft group's log. It is stateless.

    It covers one timeline. As in PostgreSQL, a restore begins a new timeline.
    """

    archive: Archive
    timeline: int
    group: int

    @property
    def folder(self) -> str:
        """The folder in the archive that holds this timeline's log of this group."""
        return f"log/{self.timeline}/{self.group}"

    @property
    def truncation_marker(self) -> str:
        """The name of the marker object which says that the start of the log was deleted."""
        return f"{self.folder}/cut"

    def segment_name(self, first_index: int) -> str:
        """Returns the object name of the log segment that begins at this index."""
        return f"{self.folder}/segments/{first_index // _ENTRIES_PER_FOLDER:015}/{first_index:020}"

    def base_name(self, stamp: Stamp) -> str:
        """Returns the object name of a state snapshot's (base's) metadata."""
        return f"{self.folder}/bases/{stamp}"

    def receipt_name(self, stamp: Stamp) -> str:
        """Returns the object name of a receipt, which records how far the log was archived."""
        return f"{self.folder}/receipts/{stamp}"

    def oldest_base_marker(self, stamp: Stamp) -> str:
        """Returns the name of the marker that records this snapshot as the oldest one that
        `backup expire` kept.
        """
        return f"{self.folder}/floors/{stamp}"

    def segment(self, first_index: int) -> archive_pb2.Segment | None:
        """Reads the segment that begins at this index; None if absent. Raises ArchiveDamaged."""
        return self.archive.record(self.segment_name(first_index), archive_pb2.Segment)

    def base(self, stamp: Stamp) -> archive_pb2.Base:
        """Reads the metadata of an archived state snapshot (a base).

        Raises ArchiveDamaged, also if it is missing.
        """
        base = self.archive.record(self.base_name(stamp), archive_pb2.Base)
        if base is None:
            raise ArchiveDamaged(f"{self.base_name(stamp)} is missing")
        return base

    def segment_indexes(self, after: int = 0) -> list[int]:
        """Lists the archived log segments, and returns the first log index of each, in order."""
        return list(self._indexes(after))

    def _indexes(self, after: int) -> Iterator[int]:
        """Lists one folder at a time, so a reader that stops early does not pay for the rest."""
        for folder in filter(str.isdecimal, self.archive.bucket.folders(f"{self.folder}/segments")):
            lowest = int(folder) * _ENTRIES_PER_FOLDER
            if after < lowest + _ENTRIES_PER_FOLDER:
                offset = self.segment_name(after) if after >= lowest else None
                names = self._names(f"segments/{folder}", offset)
                yield from sorted(int(name) for name in names if name.isdecimal())

    def bases(self) -> list[Stamp]:
        """Lists the log's state snapshots (bases), oldest first."""
        return self._stamps("bases", 0)

    def receipts(self, from_index: int = 0) -> list[Stamp]:
        """Lists the receipts, which record how far the log was archived at a given time, oldest
        first.

        They show the log's end even if segments are lost.
        """
        return self._stamps("receipts", from_index)

    def last_sign_of_life(self) -> tuple[int, int]:
        """Returns the log's last index, and the last time at which its group is known to have had a
        majority, in Unix ms. Both are 0 for an empty log.
        """
        base_index = max((one.log_index for one in self.bases()), default=0)
        receipt = max(self.receipts(base_index), default=Stamp(base_index, 0, 0))
        index, time_ms = receipt.log_index, receipt.made_ms

        first = max(self.segment_indexes(index), default=0)
        segment = self._segment_or_fault(first) if first else None
        if isinstance(segment, archive_pb2.Segment) and segment.entries:
            return segment.last_index, max(time_ms, segment.entries[-1].time_ms)
        return max(index, first), time_ms

    def recorded_oldest_bases(self) -> list[Stamp]:
        """Lists the snapshots that `backup expire` has recorded as the oldest that it kept.

        If the last is missing, it was lost.
        """
        return self._stamps("floors", 0)

    def note_rewind(self, rewind: log_pb2.Rewind) -> None:
        """Records an entry that set log time back, so that a reader finds it without the log."""
        dated_ms = rewind.trusted_ms if rewind.has_changes else rewind.to_ms
        stamp = Stamp(rewind.log_index, dated_ms, rewind.to_ms)
        self.archive.create(f"{self.folder}/rewinds/{stamp}")

    def rewinds(self) -> list[Stamp]:
        """Lists the records of entries that set log time back.

        Changes between `time_ms` and `made_ms` have no reliable date.
        """
        return self._stamps("rewinds", 0)

    def _stamps(self, kind: str, from_index: int) -> list[Stamp]:
        names = (n.split("-") for n in self._names(kind, f"{self.folder}/{kind}/{from_index:020}"))
        return sorted(
            Stamp(*map(int, parts))
            for parts in names
            if len(parts) == len(Stamp._fields) and all(map(str.isdecimal, parts))
        )

    def _names(self, kind: str, after: str | None) -> Iterator[str]:
        listed = self.archive.bucket.listing(f"{self.folder}/{kind}", after)
        return (one.name.rpartition("/")[2] for one in listed)

    def entries(self, segment: archive_pb2.Segment) -> list[Entry]:
        """Converts an archived log segment to Raft entries."""
        return [
            Entry(self.group, index, one.term, one.time_ms, cast(EntryKind, one.kind), one.data)
            for index, one in enumerate(segment.entries, segment.first_index)
        ]

    def gap(self, first_index: int, last_index: int) -> Hole:
        """Builds the description (a `Hole`) of a range of log entries that were never archived."""
        span = f"{first_index} to {last_index}"
        return Hole(first_index, f"the entries {span} of {self.folder} were never archived")

    def walk(
        self, after: int, hint: int = 0, listed: list[int] | None = None
    ) -> Generator[archive_pb2.Segment | Hole]:
        """Yields the segments with entries after index `after`, and a `Hole` for each missing
        range.

        A segment may begin with entries that came before. Each segment gives the name of the next,
        so an outdated listing loses nothing. `hint` is the first index of the first segment.
        A caller that walks many times passes its `segment_indexes` as `listed`.
        """
        wanted = after + 1  # the index of the next entry
        if listed is None:
            indexes = self._indexes(wanted - SEGMENT_ENTRIES_MAX)
        else:
            indexes = iter(listed[bisect.bisect(listed, wanted - SEGMENT_ENTRIES_MAX) :])

        previous = None  # the last readable segment
        is_in_hole = False
        for first, found in self._in_order(_from_entry(wanted, hint, indexes)):
            if isinstance(found, archive_pb2.Segment) and found.last_index < wanted:
                continue

            # A damaged segment does not say where it ends, so its hole reaches to the next one.
            if first > wanted and not is_in_hole:
                why = f"{self.folder} lacks the entries {wanted} to {first - 1}"
                yield Hole(wanted, why, wanted)
            wanted = max(wanted, first)

            if isinstance(found, ArchiveDamaged):
                is_in_hole = True
                yield Hole(wanted, str(found), first)
                continue
            is_in_hole = False

            if not _follows(found, previous):
                yield Hole(wanted, f"{self.segment_name(first)} continues another log", first)
            if found.entries:
                yield found
            else:
                yield self.gap(wanted, found.last_index)

            wanted = found.last_index + 1
            previous = found

    def _in_order(
        self, listed: Iterable[int]
    ) -> Iterator[tuple[int, archive_pb2.Segment | ArchiveDamaged]]:
        """Yields the listed segments in order, and probes for those that the listing missed."""
        asked, firsts, later = itertools.tee(listed, 3)
        answers = parallel_map(self._segment_or_fault, asked)
        followers = itertools.chain(itertools.islice(later, 1, None), [None])
        for first, following, found in zip(firsts, followers, answers, strict=True):
            while found is not None:
                yield first, found
                if isinstance(found, ArchiveDamaged):
                    break
                first = found.last_index + 1
                is_unlisted = following is None or first < following
                found = self._segment_or_fault(first) if is_unlisted else None

    def _segment_or_fault(self, first_index: int) -> archive_pb2.Segment | ArchiveDamaged | None:
        try:
            return self.segment(first_index)
        except ArchiveDamaged as fault:
            return fault


def _from_entry(wanted: int, hint: int, indexes: Iterator[int]) -> Iterator[int]:
    """The segments that may hold the wanted entry, and all later segments."""
    start = wanted
    while (first := next(indexes, None)) is not None and first <= wanted:
        start = first
    yield from sorted({hint or start, wanted})
    if first is not None:
        yield first
        yield from indexes


def _follows(segment: archive_pb2.Segment, previous: archive_pb2.Segment | None) -> bool:
    if previous is None or previous.last_index + 1 != segment.first_index:
        return True
    return segment.previous_digest in (b"", segment_digest(previous))

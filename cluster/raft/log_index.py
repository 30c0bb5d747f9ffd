"""An in-memory index of where a group's entries lie in the journal, with a cache of the newest.

Owns: the positions, terms and sizes of the entries (20 bytes each, in arrays) and a cache of recent
data, bounded in bytes. It does no I/O; the journal decides what a location means.

Only the Raft thread changes it. `first_index`, `last_index` and `durable_index` are plain integers
that are replaced, so reading one of them from another thread is safe; two of them together may be
of different moments.
"""

import itertools
from array import array
from dataclasses import dataclass

from quorepo.cluster.raft.segment import RECORD_HEADER_BYTES, LogBounds

# What an entry in memory costs beyond its data: the bytes object, its slot in the dict, its key.
_CACHED_ENTRY_OVERHEAD_BYTES = 150


@dataclass(frozen=True, slots=True)
class EntryLocation:
    """The location of a log entry in the journal: its file, offset and data length."""

    segment: int
    offset: int
    data_bytes: int


class LogIndex:
    """Maps one group's log indexes to their terms and their locations in the journal.

    When it is empty, the first and last index are 0, and any index may come next.
    """

    __slots__ = (
        "_base",
        "_cache",
        "_cached_bytes",
        "_locations",
        "_sizes",
        "_terms",
        "durable_index",
        "first_index",
        "last_index",
        "last_term",
    )

    def __init__(self) -> None:
        self.first_index = 0
        self.last_index = 0
        self.last_term = 0
        self.durable_index = 0  # the last entry that is known to be on the disk
        self._base = 1  # the index of the first entry in the arrays
        self._locations = array("Q")  # segment number << 32 | offset
        self._terms = array("Q")
        self._sizes = array("I")  # of the data, bytes
        self._cache: dict[int, bytes] = {}  # of the last entries, without a gap
        self._cached_bytes = 0

    @classmethod
    def without_locations(cls, bounds: LogBounds) -> LogIndex:
        """Creates an index that has a log's first and last index but no file offsets, for startup
        after the journal files that first held its entries were deleted.

        Later records must copy or drop its entries.
        """
        log = cls()
        log.first_index = bounds.first_index
        log.last_index = bounds.last_index
        log.last_term = bounds.last_term
        log._base = bounds.last_index + 1
        return log

    @property
    def bounds(self) -> LogBounds | None:
        """First and last index and last term; None when empty."""
        if not self.last_index:
            return None
        return LogBounds(self.first_index, self.last_index, self.last_term)

    @property
    def is_complete(self) -> bool:
        """Whether the journal file and offset of every log entry are known. Always so, except while
        a journal is recovered.
        """
        if not self.last_index:
            return not self._locations
        count = self.last_index - self.first_index + 1
        return self._base == self.first_index and len(self._locations) == count

    @property
    def record_bytes(self) -> int:
        """Returns the total size of this log's entries in the journal files. Linear in the number
        of entries.
        """
        return sum(self._sizes) + RECORD_HEADER_BYTES * len(self._sizes)

    def first_within(self, bytes_max: int) -> int:
        """Returns the first index of the longest log suffix whose records fit in `bytes_max`;
        `last_index + 1` if not even the last fits. Linear in the number of entries."""
        left, index = bytes_max, self.last_index + 1
        for size in reversed(self._sizes):
            left -= size + RECORD_HEADER_BYTES
            if left < 0:
                break
            index -= 1
        return index

    def exceeds(self, start: int, bytes_max: int) -> bool:
        """Returns whether the log entries from index `start` on total more than `bytes_max` bytes.

        Reads no earlier entry.
        """
        sizes = itertools.islice(reversed(self._sizes), max(0, self.last_index + 1 - start))
        return any(total > bytes_max for total in itertools.accumulate(sizes))

    def __contains__(self, index: int) -> bool:
        return 0 < self.first_index <= index <= self.last_index

    def accepts(self, index: int) -> bool:
        """Returns whether an entry with this index can be appended without leaving a gap in the
        log.
        """
        return index >= 1 and (not self.last_index or index == self.last_index + 1)

    def term_at(self, index: int) -> int:
        """Returns the term of an entry of the log. Raises IndexError for others."""
        return self._terms[self._position(index)]

    def location_of(self, index: int) -> EntryLocation:
        """Returns an entry's location in the journal. Raises IndexError for others."""
        position = self._position(index)
        location = self._locations[position]
        return EntryLocation(location >> 32, location & 0xFFFF_FFFF, self._sizes[position])

    def segment_of(self, index: int) -> int:
        """Returns the number of the journal file that holds the log entry at `index`. Raises
        IndexError for others.
        """
        return self._locations[self._position(index)] >> 32

    @property
    def oldest_segment(self) -> int:
        """The number of the oldest journal file that holds an entry of this log, which must not be
        empty.

        Not always the first entry's: of a log that was being moved when a crash came, the first
        entries may stand in a newer segment than those after them. Takes time in the number of
        entries.
        """
        return min(self._locations) >> 32

    def cached(self, index: int) -> bytes | None:
        """Returns the data of an entry, if it is in memory."""
        return self._cache.get(index)

    def append(self, index: int, term: int, location: EntryLocation) -> None:
        """Adds an entry; the caller must have checked its index with `accepts`."""
        if not self.last_index:
            self.first_index = self._base = index
        self._push(term, location)
        self.last_term = term
        self.last_index = index

    def remember(self, index: int, data: bytes) -> None:
        """Caches the data of the entry that was just appended."""
        self._cache[index] = data
        self._cached_bytes += len(data) + _CACHED_ENTRY_OVERHEAD_BYTES

    def trim_cache(self, cached_bytes_max: int) -> None:
        """Drops the oldest log entries from the in-memory cache until it fits in
        `cached_bytes_max`.

        All cached entries must already be written to a file.
        """
        while self._cached_bytes > cached_bytes_max and self._cache:
            self._forget(self._oldest_cached)

    def move(self, index: int, term: int, location: EntryLocation) -> bool:
        """Updates a log entry's location after it was copied to a newer journal file; returns False
        if the copy does not match the entry.

        A log that is moved is moved whole, from its first entry on. So where the originals are gone
        already, the copies take their places from the first one on.
        """
        if index not in self:
            return False
        if index == self.first_index and self._base > index:
            self._base = index
            for column in (self._locations, self._terms, self._sizes):
                del column[:]
        position = index - self._base
        if position == len(self._locations):
            self._push(term, location)
            return index < self.last_index or term == self.last_term
        if not 0 <= position < len(self._locations):
            return False
        same = self._terms[position] == term and self._sizes[position] == location.data_bytes
        self._locations[position] = location.segment << 32 | location.offset
        return same

    def truncate_from(self, index: int, term_before: int) -> None:
        """Removes the entries from `index` on; `term_before` is the term of the entry before it."""
        for gone in range(self.last_index, max(index, self.first_index) - 1, -1):
            if gone not in self._cache:
                break
            self._forget(gone)
        keep = max(0, index - self._base)
        for column in (self._locations, self._terms, self._sizes):
            del column[keep:]
        if index <= self.first_index:
            self.first_index = self.last_index = self.last_term = self.durable_index = 0
            return
        self._base = min(self._base, index)
        self.last_index = index - 1
        self.last_term = term_before
        self.durable_index = min(self.durable_index, self.last_index)

    def drop_prefix(self, index: int) -> None:
        """Removes the entries before `index`, which must be in the log."""
        while self._cache and self._oldest_cached < index:
            self._forget(self._oldest_cached)
        if index > self._base:
            for column in (self._locations, self._terms, self._sizes):
                del column[: index - self._base]
            self._base = index
        self.first_index = index

    def _push(self, term: int, location: EntryLocation) -> None:
        self._locations.append(location.segment << 32 | location.offset)
        self._terms.append(term)
        self._sizes.append(location.data_bytes)

    @property
    def _oldest_cached(self) -> int:
        # Not the first key of the dict: to find it Python passes all that were removed before it.
        return self.last_index - len(self._cache) + 1

    def _forget(self, index: int) -> None:
        self._cached_bytes -= len(self._cache.pop(index)) + _CACHED_ENTRY_OVERHEAD_BYTES

    def _position(self, index: int) -> int:
        if index not in self:
            raise IndexError(
                f"entry {index} is not in the log, which has {self.first_index}..{self.last_index}"
            )
        return index - self._base

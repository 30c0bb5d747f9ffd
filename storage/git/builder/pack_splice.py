"""Copies a stored pack into an answer without some of its entries.

The bytes between the gaps stay as they are. Only two kinds of entries change: a delta whose base is
left out is written whole, and a delta whose base lies before a gap gets a new distance. Must not
know why an entry is left out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Set

from quorepo.storage.git.builder.pack_output import HEADER_BYTES, PackOutput
from quorepo.storage.git.objects.pack_entries import encode_distance, split_ofs_delta
from quorepo.storage.git.tables.pack_changes import PackChanges
from quorepo.storage.packs.packfile import OFS_DELTA, PackFile

_ENTRY_HEADER_BYTES_MAX = 32  # with a distance
_BLOCK_ENTRIES = 128  # most blocks are ruled out without a loop in Python


class Splice:
    """Copies a stored pack into an outgoing pack, leaving out some entries.

    The copy begins at the current position of `out`.
    """

    def __init__(
        self, pack: PackFile, out: PackOutput, copy: Callable[[PackFile, int, int], None]
    ) -> None:
        """Starts splicing `pack` into `out`. `copy` writes a byte range of a pack to `out`."""
        self._pack = pack
        self._out = out
        self._copy = copy
        self._copied = HEADER_BYTES
        self._resized = -1  # the number of the last entry whose size has changed
        # From each offset on, the entries lie so many bytes later in the answer than in the pack.
        self._offsets = [HEADER_BYTES]
        self._shifts = [out.position - HEADER_BYTES]

    def position_of(self, offset: int) -> int:
        """Converts an entry's offset in the stored pack to its offset in the pack to send."""
        return offset + self._shifts[bisect_right(self._offsets, offset) - 1]

    def leave_out(
        self, numbers: Set[int], changes: PackChanges, resolved: Callable[[int], bytes]
    ) -> None:
        """Writes the pack without the entries `numbers`, up to the last byte that this changes.
        `resolved` turns the delta at an offset into a whole entry."""
        offsets = changes.offsets
        for number, base in self._affected(numbers, changes.bases):
            start, end = offsets[number], offsets[number + 1]
            if number in numbers:
                edit = start, end, b""
            elif base in numbers:
                edit = start, end, resolved(start)
            elif (distance := self._new_distance(start)) is not None:
                edit = distance
            else:
                continue
            if growth := self._replace(*edit):
                self._offsets.append(end)
                self._shifts.append(self._shifts[-1] + growth)
                self._resized = number

    def _affected(self, numbers: Set[int], bases: memoryview) -> Iterator[tuple[int, int]]:
        """Yields the number and base of each entry that may change, given the edits so far."""
        with_gaps = {number - number % _BLOCK_ENTRIES for number in numbers}
        for start in range(0, len(bases), _BLOCK_ENTRIES):
            block = bases[start : start + _BLOCK_ENTRIES].tolist()  # NOTHING is above any number
            if start in with_gaps or min(block) <= self._resized or not numbers.isdisjoint(block):
                for number, base in enumerate(block, start):
                    if base <= self._resized or base in numbers or number in numbers:
                        yield number, base

    def finish(self) -> None:
        """Writes the rest of the pack's entries."""
        end = self._pack.entries_end
        self._copy(self._pack, self._copied, end)

    def _new_distance(self, offset: int) -> tuple[int, int, bytes] | None:
        """(start, end, new bytes) of a delta's distance; None if the entry can stay as it is."""
        header = self._pack.slice(offset, offset + _ENTRY_HEADER_BYTES_MAX)
        if header[0] >> 4 & 7 != OFS_DELTA:
            return None
        start, distance, end = split_ofs_delta(header)
        new = self.position_of(offset) - self.position_of(offset - distance)
        return None if new == distance else (offset + start, offset + end, encode_distance(new))

    def _replace(self, start: int, end: int, data: bytes) -> int:
        """Writes `data` in place of a byte range of the pack; returns the growth in bytes."""
        self._copy(self._pack, self._copied, start)
        self._out.emit(data)
        self._copied = end
        return len(data) - (end - start)

"""Step 2 of the pack builder: copies runs of entries from a stored pack into an answer.

Invariant: a copied entry keeps its compressed bytes, and its base is written before it. A base
may follow only where a whole pack, or all of it up to the files, is sent as one run.

The loop parses only the deltas whose distance to their base changes, and copies the bytes between
them in one piece. Must not know why an entry is selected, nor what becomes of one that it leaves.
"""

from __future__ import annotations

import functools
from bisect import bisect_right
from collections.abc import Iterator

from quorepo.storage.git.builder.pack_output import HEADER_BYTES, PackOutput
from quorepo.storage.git.builder.selection import PackPart
from quorepo.storage.git.objects.pack_entries import encode_distance
from quorepo.storage.git.tables.pack_changes import NOTHING
from quorepo.storage.packs.packfile import OFS_DELTA

_SLICE_BYTES_MAX = 1 << 18
_OFS_BITS = OFS_DELTA << 4
_SHORT_MAX = 0x4080  # distances of up to two bytes


class Copier:
    """Copies one part to `out`.

    `skipped` has the entries that the caller writes itself, and their positions in the answer,
    which are 0 until then.
    """

    def __init__(self, part: PackPart, out: PackOutput) -> None:
        self.skipped: dict[int, int] = {}
        self._part = part
        self._out = out
        self._next = 0  # all entries before this number are written
        # From each of these numbers on, entries lie so many bytes later in the answer.
        self._starts: list[int] = []
        self._shifts: list[int] = []

    def position_of(self, number: int) -> int:
        """Returns where a selected entry lies in the answer; 0 if it is not written yet."""
        if number in self.skipped or number >= self._next:
            return self.skipped.get(number, 0)
        shift = self._shifts[bisect_right(self._starts, number) - 1]
        return self._part.pack.entry_table().offsets[number] + shift

    def copy(self) -> Iterator[int]:
        """Copies the entries. Stops at each one that is skipped or whose base is not written, and
        yields its number. The caller then writes it, and adds it to `skipped`."""
        part, copies_deltas = self._part, self._out.form.copies_deltas
        if part.is_whole and copies_deltas and not self.skipped:
            self._starts.append(0)
            self._shifts.append(self._out.position - HEADER_BYTES)
            self._write([], HEADER_BYTES, part.pack.entries_end)
            self._out.passed += part.count
        else:
            yield from self._copy_runs(copies_deltas)
        self._next = len(part.marks)

    def _copy_runs(self, copies_deltas: bool) -> Iterator[int]:
        part, skipped, starts, shifts = self._part, self.skipped, self._starts, self._shifts
        contents, bases, marks = part.pack.contents, part.bases, part.marks
        offsets, ends, _, _ = part.pack.entry_table()
        unchanged = part.unchanged if copies_deltas else 0
        pieces: list[bytes] = []
        copied = end = 0  # the pack's bytes from `copied` to `end` follow the pieces
        limit, shift = _SLICE_BYTES_MAX, self._out.position
        for first, stop in part.runs():
            if end > limit:
                limit = self._write(pieces, copied, end)
            else:
                pieces.append(contents[copied:end])
            copied = offsets[first]
            shift -= copied - end
            end = ends[stop - 1]
            starts.append(first)
            shifts.append(shift)
            stable = first  # distances to the entries from here on stay as they are
            for number in range(first or unchanged, stop):
                base = bases[number]
                is_right = base == NOTHING or (stable <= base < number and copies_deltas)
                if is_right and number not in skipped:
                    continue
                start = offsets[number]
                if number in skipped or not (base < number and marks[base] and copies_deltas):
                    limit = self._write(pieces, copied, start)
                    self._next = number
                    yield number
                    copied = ends[number]
                    shift = self._out.position - copied
                elif contents[start] & 0x70 == _OFS_BITS:
                    at = skipped.get(base) or offsets[base] + shifts[bisect_right(starts, base) - 1]
                    new = start + shift - at
                    while contents[start] & 0x80:  # the size
                        start += 1
                    start += 1
                    if start > limit:
                        limit = self._write(pieces, copied, start)
                        copied = start
                    distance = _short_distance(new) if new < _SHORT_MAX else encode_distance(new)
                    pieces += contents[copied:start], distance
                    copied = start + 1
                    while contents[copied - 1] & 0x80:  # the old distance
                        copied += 1
                    if not (growth := len(distance) - (copied - start)):
                        continue
                    shift += growth
                else:
                    continue
                stable = number + 1
                starts.append(stable)
                shifts.append(shift)
            self._out.passed += stop - first
        self._write(pieces, copied, end)

    def _write(self, pieces: list[bytes], start: int, end: int) -> int:
        """Writes the pieces and a byte range of the pack. Returns the offset for the next call."""
        part = self._part
        if pieces:
            self._out.emit(b"".join(pieces))
            pieces.clear()
        if start < end:
            # A cached answer ends with the packs that it refers to, and others are merged soon.
            self._out.copy(part.pack, start, end, may_refer=part.is_base or part.is_whole)
        return end + _SLICE_BYTES_MAX


_short_distance = functools.cache(encode_distance)

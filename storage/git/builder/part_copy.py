"""Copies selected entries of one stored pack into an answer.

This loop runs for nearly every object of a large fetch. It parses only the deltas whose distance to
their base changes, and copies the bytes between those in one piece. Must not know why an entry is
selected, nor what becomes of an entry that cannot be copied.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Iterable, Iterator, Sequence

from quorepo.storage.git.builder.pack_output import PackOutput
from quorepo.storage.git.objects.pack_entries import encode_distance
from quorepo.storage.git.tables.pack_changes import NOTHING
from quorepo.storage.packs.packfile import OFS_DELTA, PackFile

_SLICE_BYTES_MAX = 1 << 18
_NOT_AN_ENTRY = -1
_OFS_BITS = OFS_DELTA << 4
_SHORT_MAX = 0x4080  # distances of up to two bytes


class HeaderBases:
    """The number of each entry's delta base, for a pack that has no table of changes yet."""

    def __init__(self, pack: PackFile) -> None:
        self._pack = pack

    def __getitem__(self, number: int) -> int:
        pack = self._pack
        header = pack.header(pack.entry_table().offsets[number])
        if header.base_offset is not None:
            return pack.number_at(header.base_offset)
        return NOTHING if header.base_oid is None else _NOT_AN_ENTRY


class PartCopy:
    """Copies entries of a pack to `out`, for a client that reads OFS_DELTA.

    `shifts` tells, by number, how many bytes later each written entry lies in the answer than in
    the pack. The first `run` entries are not listed: they lie where they did.
    """

    def __init__(
        self,
        pack: PackFile,
        bases: Sequence[int] | HeaderBases,
        out: PackOutput,
        copy: Callable[[PackFile, int, int], None],
        run: int = 0,
    ) -> None:
        """`copy` writes a long byte range of a pack to `out`."""
        self.shifts: dict[int, int] = {}
        self._pack = pack
        self._bases = bases
        self._out = out
        self._copy = copy
        self._run = run

    def position_of(self, offset: int) -> int | None:
        """Where the entry at an offset of the pack lies in the answer; None: it is not written."""
        number = self._pack.number_at(offset)
        shift = 0 if number < self._run else self.shifts.get(number)
        return None if shift is None else offset + shift

    def copy(self, numbers: Iterable[int], skipped: Container[int] = ()) -> Iterator[int]:
        """Copies the entries with these ascending numbers. Yields the `skipped` ones instead, and
        the deltas whose base is not written. The caller may then write to `out`, and add to
        `shifts` and `skipped`."""
        contents, bases, shifts = self._pack.contents, self._bases, self.shifts
        offsets, ends, _, _ = self._pack.entry_table()
        short, run = _short_distances(), self._run
        pieces: list[bytes] = []
        flushed = copied = end = 0  # the pack's bytes from `copied` to `end` follow the pieces
        shift = self._out.position
        for number in numbers:
            base = bases[number]
            base_shift = shifts.get(base)
            if base_shift is None and 0 <= base < run:
                base_shift = 0
            if (base_shift is None and base != NOTHING) or number in skipped:
                self._write(pieces, copied, end)
                yield number
                copied = end = 0
                shift = self._out.position
                continue
            start = offsets[number]
            if start != end:
                if end - flushed > _SLICE_BYTES_MAX:
                    self._write(pieces, copied, end)
                    flushed = start
                else:
                    pieces.append(contents[copied:end])
                shift -= start - end
                copied = start
            end = ends[number]
            shifts[number] = shift
            if base_shift == shift or base_shift is None or contents[start] & 0x70 != _OFS_BITS:
                continue
            place = start
            while contents[place] & 0x80:  # the size
                place += 1
            place += 1
            if place - flushed > _SLICE_BYTES_MAX:
                self._write(pieces, copied, place)
                flushed = copied = place
            new = start + shift - offsets[base] - base_shift
            distance = short[new] if new < _SHORT_MAX else encode_distance(new)
            pieces += contents[copied:place], distance
            copied = place + 1
            while contents[copied - 1] & 0x80:  # the old distance
                copied += 1
            shift += len(distance) - (copied - place)
        self._write(pieces, copied, end)

    def _write(self, pieces: list[bytes], start: int, end: int) -> None:
        """Writes the pieces, and then a byte range of the pack."""
        is_long = end - start > _SLICE_BYTES_MAX
        if not is_long:
            pieces.append(self._pack.slice(start, end))
        self._out.emit(b"".join(pieces))
        pieces.clear()
        if is_long:
            self._copy(self._pack, start, end)


@functools.cache
def _short_distances() -> list[bytes]:
    return list(map(encode_distance, range(_SHORT_MAX)))

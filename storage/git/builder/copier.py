"""Step 2 of the pack builder: copies runs of entries from a stored pack into the outgoing pack.

Invariant: a copied entry keeps its compressed bytes, and a copied delta is an OFS_DELTA, so its
base is written before it. A stored REF_DELTA never stays: its base may come later in the file.

An entry has an *offset* in the stored pack and a *position* in the outgoing pack. Its *shift* is
the position minus the offset. An OFS_DELTA names its base by the distance between the two entries,
so its stored bytes are right only if both have the same shift. `Copier` tracks the shifts, and
`_Splicer` edits the bytes.
"""

import functools
from array import array
from bisect import bisect_right
from collections.abc import Iterator, MutableSequence

from quorepo.storage.git.builder.pack_output import HEADER_BYTES, PackOutput
from quorepo.storage.git.builder.selection import PackPart
from quorepo.storage.git.objects.pack_entries import encode_distance
from quorepo.storage.git.tables.pack_changes import NOTHING
from quorepo.storage.packs.packfile import OFS_DELTA

_SLICE_BYTES_MAX = 1 << 18
_TYPE_MASK = 0x70  # in an entry's first byte
_OFS_BITS = OFS_DELTA << 4
_SHORT_MAX = 0x4080  # distances of up to two bytes


class Copier:
    """Copies the selected entries of one stored pack to the outgoing pack `out`.

    `skipped` maps the entries that the caller writes itself to their positions in the outgoing
    pack, or to None while they are not written.
    """

    def __init__(self, part: PackPart, out: PackOutput) -> None:
        self.skipped: dict[int, int | None] = {}
        self._part = part
        self._out = out
        self._next = 0  # all selected entries before this number are written
        # The copied entries from the number `_starts[i]` up to the next start have `_shifts[i]`.
        self._starts: MutableSequence[int] = []
        self._shifts: MutableSequence[int] = []
        if part.has_ref_deltas is not False:
            # Each REF_DELTA adds a shift. Arrays are slower to search, but take far less memory.
            self._starts = array("q")
            self._shifts = array("q")

    def position_of(self, number: int) -> int | None:
        """Returns a selected entry's offset in the outgoing pack; None if it is not written yet."""
        if number in self.skipped or number >= self._next:
            return self.skipped.get(number)
        shift = self._shifts[bisect_right(self._starts, number) - 1]
        return self._part.pack.entry_table().offsets[number] + shift

    def copy(self) -> Iterator[int]:
        """Copies the selected entries of a stored pack to the outgoing pack, and yields the number
        of each entry that the caller must write instead. Those are the skipped entries, and the
        deltas whose base is not written. The caller writes each one, and adds it to `skipped`.
        """
        if self._is_one_run():
            self._copy_whole_pack()
        else:
            yield from self._copy_runs()
        self._next = len(self._part.marks)

    def _is_one_run(self) -> bool:
        """Returns whether the whole pack can be sent as it is stored."""
        part = self._part
        if not (part.is_whole and self._out.form.ofs_delta) or self.skipped:
            return False
        if part.has_ref_deltas is None:
            part.has_ref_deltas = part.pack.has_ref_deltas()
        return not part.has_ref_deltas

    def _copy_whole_pack(self) -> None:
        """Copies all entries without parsing any, because they all have the same shift."""
        pack = self._part.pack
        self._starts.append(0)
        self._shifts.append(self._out.position - HEADER_BYTES)
        self._out.copy(pack, HEADER_BYTES, pack.entries_end, may_refer=True)
        self._out.passed += self._part.count

    def _copy_runs(self) -> Iterator[int]:
        """Copies each run of selected entries, and yields the entries that the caller must write.

        Three things change the shift: the gap before a run, an entry that the caller writes, and a
        new reference to a base that has another length.
        """
        # The inner loop runs once for each object of a clone, so it uses local names.
        part = self._part
        skipped = self.skipped
        starts, shifts = self._starts, self._shifts
        contents, bases, marks = part.pack.contents, part.bases, part.marks
        offsets, ends, _, _ = part.pack.entry_table()
        part.pack.check_length(offsets[marks.rfind(1)])

        splicer = _Splicer(part, self._out)
        ofs_delta = self._out.form.ofs_delta
        has_only_offsets = part.has_ref_deltas is False
        unchanged = part.unchanged if ofs_delta and has_only_offsets else 0
        shift = self._out.position
        run_end = 0  # an offset; the pack's header belongs to the first gap
        for first, stop in part.runs():
            run_start = offsets[first]
            splicer.leave_out(run_end, run_start)
            shift -= run_start - run_end
            run_end = ends[stop - 1]

            same_shift_from = first
            starts.append(same_shift_from)
            shifts.append(shift)

            # The pack's first `unchanged` entries have only earlier bases, so they need no check.
            first_checked = unchanged if first == 0 else first
            for number in range(first_checked, stop):
                base = bases[number]
                may_stay = base == NOTHING or (
                    same_shift_from <= base < number
                    and ofs_delta
                    and (has_only_offsets or contents[offsets[number]] & _TYPE_MASK == _OFS_BITS)
                )
                if may_stay and number not in skipped:
                    continue

                offset = offsets[number]
                if number in skipped or not (base < number and marks[base] and ofs_delta):
                    # The caller appends to the output, so all earlier entries must be in it.
                    splicer.write_up_to(offset)
                    self._next = number
                    yield number
                    splicer.cursor = ends[number]
                    shift = self._out.position - ends[number]
                else:
                    # The base precedes this delta, but has another shift or is named by its id.
                    base_position = skipped.get(base)
                    if base_position is None:
                        base_position = offsets[base] + shifts[bisect_right(starts, base) - 1]
                    distance = offset + shift - base_position
                    if has_only_offsets or contents[offset] & _TYPE_MASK == _OFS_BITS:
                        growth = splicer.replace_distance(offset, distance)
                    else:
                        growth = splicer.replace_id(offset, distance)
                    if not growth:
                        continue
                    shift += growth

                same_shift_from = number + 1
                starts.append(same_shift_from)
                shifts.append(shift)

            self._out.passed += stop - first

        splicer.write_up_to(run_end)


class _Splicer:
    """Copies a stored pack's bytes to the outgoing pack, with edits that come in the order of the
    file.

    The bytes before the offset `cursor` are written, buffered or left out. Each method first takes
    the bytes from there up to its own offset as they are stored.
    """

    def __init__(self, part: PackPart, out: PackOutput) -> None:
        self.cursor = 0
        self._pack = part.pack
        self._contents = part.pack.contents
        self._out = out
        self._hash_bytes = part.pack.object_format.hash_bytes
        self._may_refer = part.may_refer
        self._buffer: list[bytes] = []
        # Nothing beyond this offset is buffered. That bounds the memory, and gives long ranges to
        # `PackOutput.copy`, which may refer to them without reading them.
        self._buffer_limit = _SLICE_BYTES_MAX

    def leave_out(self, start: int, end: int) -> None:
        """Omits a byte range."""
        if start > self._buffer_limit:
            self.write_up_to(start)
        else:
            self._buffer.append(self._contents[self.cursor : start])
        self.cursor = end

    def replace_distance(self, offset: int, distance: int) -> int:
        """Gives the OFS_DELTA at `offset` a new distance. Returns by how many bytes it grows."""
        # The entry begins with two numbers: its type and size, and then the distance. In each, all
        # bytes but the last have the high bit set.
        contents = self._contents
        while contents[offset] & 0x80:
            offset += 1
        start = last = offset + 1
        while contents[last] & 0x80:
            last += 1
        end = last + 1

        if start > self._buffer_limit:
            self.write_up_to(start)
        encoded = _short_distance(distance) if distance < _SHORT_MAX else encode_distance(distance)
        self._buffer.append(contents[self.cursor : start])
        self._buffer.append(encoded)
        self.cursor = end
        return len(encoded) - (end - start)

    def replace_id(self, offset: int, distance: int) -> int:
        """Turns the REF_DELTA at `offset` into an OFS_DELTA. Returns by how many bytes it grows."""
        contents = self._contents
        last = offset
        while contents[last] & 0x80:
            last += 1

        if offset > self._buffer_limit:
            self.write_up_to(offset)
        encoded = _short_distance(distance) if distance < _SHORT_MAX else encode_distance(distance)
        first = contents[offset] & ~_TYPE_MASK | _OFS_BITS
        before, size = contents[self.cursor : offset], contents[offset + 1 : last + 1]
        self._buffer.append(b"%b%c%b%b" % (before, first, size, encoded))
        self.cursor = last + 1 + self._hash_bytes
        return len(encoded) - self._hash_bytes

    def write_up_to(self, end: int) -> None:
        """Writes the buffer, and then the stored bytes up to the offset `end`."""
        if self._buffer:
            self._out.emit(b"".join(self._buffer))
            self._buffer.clear()
        if self.cursor < end:
            self._out.copy(self._pack, self.cursor, end, may_refer=self._may_refer)
        self.cursor = end
        self._buffer_limit = end + _SLICE_BYTES_MAX


_short_distance = functools.cache(encode_distance)

"""Writing a selection of objects as a pack: the order of entries and the form of each one.

Compressed bytes are copied wherever they can be: an entry keeps its zlib stream, a delta stays a
delta when its base is in the answer, or at the client if that offered `thin-pack`. Any other delta
is written as a new delta against its predecessor when that is smaller, and so are the entries that
`storage/git/builder/delta_plan.py` picks. `storage/git/builder/selection.py` chooses the objects.
Format: gitformat-pack(5).
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from itertools import islice
from typing import BinaryIO

from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.builder.delta_plan import (
    plan_deltas,
    probes_for,
)
from quorepo.storage.git.builder.pack_heads import PackHead, begins_with, head_of
from quorepo.storage.git.builder.pack_output import HEADER_BYTES, PackOutput
from quorepo.storage.git.builder.pack_part import PackPart, RangePart
from quorepo.storage.git.builder.pack_result import PackResult
from quorepo.storage.git.builder.pack_splice import Splice
from quorepo.storage.git.builder.part_copy import HeaderBases, PartCopy
from quorepo.storage.git.builder.tree_changes import Selection
from quorepo.storage.git.builder.whole_pack import WholePack
from quorepo.storage.git.objects.deltas import (
    DELTA_ENTRY_BYTES_MIN,
    DELTA_OBJECT_BYTES_MAX,
    POOR_DELTA_BYTES_MIN,
    make_delta,
    may_be_similar,
)
from quorepo.storage.git.objects.pack_entries import (
    encode_distance,
    encode_header,
    split_ofs_delta,
    with_base,
)
from quorepo.storage.git.tables.pack_changes import pack_changes
from quorepo.storage.packs.pack_set import PackSet, find_all
from quorepo.storage.packs.packfile import (
    OFS_DELTA,
    REF_DELTA,
    TYPE_NAMES,
    PackFile,
    RawEntry,
)

_Locations = list[tuple[PackFile, list[tuple[int, bytes]]]]
_Chain = list[tuple[bytes, PackFile, int]]

_COPY_BYTES = 1 << 20
# Fewer bytes of a pack are copied: another part of the answer costs more.
_REFERENCE_BYTES_MIN = 1 << 18
# The level for data that must be compressed anew. Level 6 costs three times the time for 5 % fewer
# bytes.
_COMPRESSION_LEVEL = 3
_DELTA_COMPRESSION_LEVEL = 6
# What TCP sends at once (RFC 6928, ten segments) arrives no sooner for being smaller.
_FIRST_FLIGHT_BYTES = 14_000
# Many clients get the same clone, so its deltas are worth reading so much. A fetch has a plan.
_DELTA_BUDGET_BYTES = 128 << 20
_DELTA_BYTE_COST = 16  # a byte that differs takes far longer than a byte that is read
_SMALL_DELTA_BYTES_MAX = 4096  # compressing a larger one is most of its cost
_SHRUNK_PACK_BYTES_MAX = 16 << 20
_BASE_STEPS = 20  # to earlier versions, on average for each object
# git's pack.depth: chains longer than that are slow to read at the client.
_DELTA_DEPTH_MAX = 50


def write_pack(
    file: BinaryIO,
    objects: PackSet,
    selection: Selection,
    *,
    ofs_delta: bool,
    thin: bool,
    by_reference: bool = False,
    written: Callable[[int, int], None] = lambda done, total: None,
) -> PackResult:
    """Write `selection` as a pack.

    `by_reference`: stored packs that are wholly sent are named in the result and not copied to
    `file`. `written` hears of progress: (objects written, objects in all).
    """
    writer = _PackWriter(file, objects, selection, ofs_delta=ofs_delta, thin=thin)
    return writer.write(by_reference, written)


class _PackWriter:
    def __init__(
        self,
        file: BinaryIO,
        objects: PackSet,
        selection: Selection,
        *,
        ofs_delta: bool,
        thin: bool,
    ) -> None:
        self._out = PackOutput(file, objects.object_format)
        self._emit = self._out.emit
        self._objects = objects
        self._selection = selection
        self._chosen = selection.chosen
        self._earlier = selection.earlier
        self._commit_count = selection.commit_count
        self._thin = thin
        self._known = selection.known if thin else frozenset()
        self._ofs_delta = ofs_delta
        self._written = 0
        self._reused = 0
        self._whole = selection.whole
        self._whole_copy: Splice | None = None
        self._part_copy: PartCopy | None = None
        self._range_shifts: dict[PackFile, Mapping[int, int]] = {}
        self._delta_budget = _DELTA_BUDGET_BYTES
        self._base_steps = _BASE_STEPS * len(selection)
        # The depths of new deltas and of the deltas on top of them, by position; a thin base counts
        # as 0.
        self._depths: dict[int, int] = {}

    def write(self, by_reference: bool, progress: Callable[[int, int], None]) -> PackResult:
        total = len(self._selection)
        whole = self._whole
        if whole is not None:
            total += whole.pack.object_count - len(whole.left_out)

        def report() -> None:
            progress(self._written, total)

        self._emit(b"PACK" + struct.pack(">LL", 2, total))
        if whole is not None:
            self._whole_copy = self._copy_pack(whole, by_reference)
        if self._selection.part is not None:
            self._copy_part(self._selection.part, by_reference)
        if self._selection.ranges:
            self._write_ranges(report)
        if whole is None and self._ofs_delta:
            # Copied distances hold only where the client reads OFS_DELTA.
            self._copy_whole_packs(total, by_reference)
        if self._ofs_delta and total - self._written > len(self._objects.packs):
            self._copy_heads()
        for pack, entries in self._places() if self._written < total else ():
            self._write_entries(pack, entries, report)
        report()
        if self._written != total:
            raise AssertionError(f"wrote {self._written} objects of {total}")
        return self._out.finish(total, self._reused)

    def _write_entries(
        self, pack: PackFile, entries: list[tuple[int, bytes]], progress: Callable[[], None]
    ) -> None:
        """Writes chosen objects of one pack, given as (offset, id) in ascending order."""
        moved: dict[int, int] = {}  # where they have come to lie, by their offsets
        for offset, oid in entries:
            if not self._chosen[oid]:
                if not self._copy_entry(oid, pack, offset, moved):
                    self._write_object(oid, pack, offset)
                progress()
            moved[offset] = self._chosen[oid]

    def _copy_pack(self, whole: WholePack, by_reference: bool) -> Splice:
        """Copies a self-contained pack's entries, in as few byte ranges as its gaps allow."""
        pack, left_out = whole.pack, whole.left_out
        splice = Splice(pack, self._out, partial(self._copy_bytes, by_reference))
        if whole.changes is not None:
            splice.leave_out(left_out, whole.changes, partial(self._resolved, pack))
        splice.finish()
        self._written += pack.object_count - len(left_out)
        self._reused += pack.object_count - len(left_out)
        return splice

    def _copy_bytes(self, by_reference: bool, pack: PackFile, start: int, end: int) -> None:
        if by_reference and end - start > _REFERENCE_BYTES_MIN:
            self._out.name(pack, start, end)
        else:
            for place in range(start, end, _COPY_BYTES):
                self._emit(pack.slice(place, min(end, place + _COPY_BYTES)))

    def _copy_part(self, part: PackPart, by_reference: bool) -> None:
        """Copies the selected entries of one pack, and queues those that cannot be copied."""

        pack, run = part.pack, part.leading_run()
        copy = partial(self._copy_bytes, by_reference)
        assert self._out.position == HEADER_BYTES
        if run:
            copy(pack, HEADER_BYTES, pack.entry_table().ends[run - 1])
        changes = pack_changes(self._objects, pack) if run < len(part) else None
        bases = HeaderBases(pack) if changes is None else changes.bases
        self._part_copy = PartCopy(pack, bases, self._out, copy, run)
        left = pack.oids_numbered(self._part_copy.copy(part.numbers[run:]))
        self._chosen.update(dict.fromkeys(left, 0))
        self._written += len(part) - len(left)
        self._reused += len(part) - len(left)

    def _write_ranges(self, progress: Callable[[], None]) -> None:
        """Writes the ranges, each after the chosen objects of older packs, because a push brings
        deltas against what was pushed earlier."""
        packs = iter(self._objects.packs)
        for part in self._selection.ranges:
            while not part.goes_first and (pack := next(packs)) is not part.pack:
                self._write_entries(pack, self._stored.get(pack, []), progress)
            self._copy_range(part)
            progress()

    def _copy_range(self, part: RangePart) -> None:
        """Writes the entries that a table has selected."""
        pack, chosen, offsets = part.pack, self._chosen, part.changes.offsets
        # A written object in `chosen` was needed as a base before its turn.
        special = set(chosen) if self._selection.is_clone else self._planned.union(chosen)
        skipped = set(part.among(special).values())
        copy = PartCopy(pack, part.changes.bases, self._out, partial(self._copy_bytes, False))
        self._range_shifts[pack] = copy.shifts
        copied = len(part)
        for number in copy.copy(part.numbers, skipped):
            position = self._out.position
            if number in skipped or not self._copy_rebased(part, number):
                copied -= 1
                count = len(chosen)
                position = self._write_of_range(part, number)
                newest = set(islice(reversed(chosen), len(chosen) - count))
                skipped.update(part.among(newest).values())
            copy.shifts[number] = position - offsets[number]
        self._written += copied
        self._reused += copied

    def _copy_rebased(self, part: RangePart, number: int) -> bool:
        """Copies a delta whose base is at the client, or was written from another pack."""
        base_number, offsets = part.changes.bases[number], part.changes.offsets
        base = part.pack.oid_numbered(base_number)
        position = self._position_of(base)
        if position == 0 or (position < 0 and not (self._thin and part.is_had(base_number))):
            return False
        data = part.pack.slice(offsets[number], offsets[number + 1])
        self._emit(with_base(data, *self._reference(base, position), len(base)))
        return True

    def _write_of_range(self, part: RangePart, number: int) -> int:
        """Writes an entry of a range like a chosen object, and returns its position."""
        oid = part.pack.oid_numbered(number)
        if not self._chosen.setdefault(oid, 0):
            self._write_object(oid, part.pack, part.changes.offsets[number])
        return self._chosen[oid]

    def _copy_whole_packs(self, total: int, by_reference: bool) -> None:
        """Copies each pack whose objects are all sent, the largest first. Skips a pack that shares
        an object with an earlier one, or that new deltas may shrink."""
        chosen = self._chosen
        packs = sorted(self._objects.packs, key=lambda pack: -pack.object_count)
        for pack in packs:
            if not 0 < pack.object_count <= total - self._written:
                continue
            # Written objects have a position, absent ones get one here: both are not 0.
            if any(chosen.get(oid, 1) for oid in pack.iter_oids()):
                continue
            if self._may_shrink(pack):
                continue
            moved = self._out.position - HEADER_BYTES
            self._copy_pack(WholePack(pack), by_reference)
            if self._written < total:
                for offset in pack.iter_offsets():
                    chosen[pack.oid_at(offset)] = offset + moved

    def _may_shrink(self, pack: PackFile) -> bool:
        """Tells whether a pack has new versions of what lies outside it, and is worth the work."""
        if pack.pack_bytes > _SHRUNK_PACK_BYTES_MAX or not self._is_worth_a_delta(pack.pack_bytes):
            return False
        earlier = filter(None, map(self._earlier.get, pack.iter_oids()))
        return any(pack.find(oid) is None for oid in earlier)

    def _copy_heads(self) -> None:
        """Copies the leading entries of each small pack as one block, as far as all are sent."""
        chosen = self._chosen
        for pack in self._objects.packs:
            first = begins_with(pack)
            if first is None or chosen.get(first, 1):
                continue
            head = head_of(pack)
            count = self._sent_of(head)
            if count:
                moved = self._out.position - HEADER_BYTES
                self._emit(pack.slice(HEADER_BYTES, head.ends[count - 1]))
                positions = [offset + moved for offset in head.offsets[:count]]
                chosen.update(zip(head.oids, positions, strict=False))
                self._written += count
                self._reused += count

    def _sent_of(self, head: PackHead) -> int:
        """Returns how many of a pack's first entries can be copied unchanged.

        Each must be selected and unwritten, and a base in another pack must be written or at the
        client.
        """
        chosen = self._chosen
        count = next((n for n, oid in enumerate(head.oids) if chosen.get(oid, 1)), len(head.oids))
        for number, base in head.references:
            if number >= count:
                break
            position = self._position_of(base)
            # A new delta has a depth that would have to be minded from there on.
            is_had = position < 0 and self._is_known(base)
            if position in self._depths or not (position > 0 or is_had):
                count = number
        for number in range(count):
            size = head.ends[number] - head.offsets[number]
            is_costly = size >= POOR_DELTA_BYTES_MIN or number in head.whole
            if is_costly and self._gets_new_delta(head.oids[number], size):
                return number
        return count

    def _position_of(self, oid: bytes) -> int:
        """Returns an object's offset in the answer; 0 if it is not written yet, -1 if not sent."""
        position = self._chosen.get(oid, -1)
        if position < 0 and self._whole is not None and self._whole_copy is not None:
            offset = self._whole.offset_of(oid)
            if offset is not None:
                return self._whole_copy.position_of(offset)
        for one in self._selection.ranges if position < 0 else ():
            if (number := one.number_of(oid)) is not None:
                shift = self._range_shifts.get(one.pack, {}).get(number)
                return 0 if shift is None else one.changes.offsets[number] + shift
        part = self._selection.part
        if position < 0 and part is not None and self._part_copy is not None:
            offset = part.pack.find(oid)
            if offset is not None:
                return self._part_copy.position_of(offset) or -1
        return position

    def _is_known(self, oid: bytes) -> bool:
        """Whether an object that is not sent may be the base of a thin delta."""
        if oid in self._known:
            return True
        if not self._thin:
            return False
        for part in self._selection.ranges:
            offset = part.pack.find(oid)
            if offset is not None and part.is_had(part.pack.number_at(offset)):
                return True
        return False

    def _places(self) -> _Locations:
        """Locates the unwritten objects in their packs, in the order of writing.

        Commits come first. Within a pack the offsets ascend, so an OFS base precedes its delta.
        """
        commits = set(islice(self._chosen, self._commit_count))
        places: tuple[_Locations, _Locations] = [], []
        for pack, entries in self._stored.items():
            for kind, found in enumerate(places):
                if own := [entry for entry in entries if (entry[1] in commits) != kind]:
                    found.append((pack, own))
        if self._earlier and len(places[1]) > 1:
            # Older versions were chosen first, and are the bases of new deltas. After a merge or a
            # fork, the packs are in another order.
            numbers = {oid: number for number, own in enumerate(places[1]) for _, oid in own[1]}
            order = dict.fromkeys(numbers[oid] for oid in reversed(self._chosen) if oid in numbers)
            return places[0] + [places[1][number] for number in reversed(order)]
        return places[0] + places[1]

    @cached_property
    def _stored(self) -> dict[PackFile, list[tuple[int, bytes]]]:
        """The offsets of the chosen objects that were not written when this was first needed, each
        in the oldest pack that has it."""
        left = {oid for oid, position in self._chosen.items() if not position}
        stored = {}
        whole = self._whole
        sent = None if whole is None or whole.left_out else whole.pack  # nothing in it is chosen
        for pack in self._objects.packs:
            if left and pack is not sent and (entries := find_all(pack, left)):
                left.difference_update([oid for _, oid in entries])
                stored[pack] = entries
        if left:
            raise DamagedPack(f"object {min(left).hex()} is in no pack of its repository")
        return stored

    def _locate(self, oid: bytes) -> tuple[PackFile, int]:
        """Finds an object in the oldest pack that has it.

        A later pack may hold it whole, as the base that completed a thin pack.
        """
        for pack in self._objects.packs:
            offset = pack.find(oid)
            if offset is not None:
                return pack, offset
        raise DamagedPack(f"object {oid.hex()} is in no pack of its repository")

    def _copy_entry(
        self, oid: bytes, pack: PackFile, offset: int, moved: Mapping[int, int]
    ) -> bool:
        """Copies a whole entry, or a delta whose base from the same pack is written; returns False
        for any other.

        `moved` maps offsets in the pack to positions in the answer.
        """
        data = pack.slice(offset, pack.end_of(offset))
        type_num = (data[0] >> 4) & 7
        if type_num in TYPE_NAMES:
            if self._gets_new_delta(oid, len(data)):
                return False
        elif type_num == OFS_DELTA and self._ofs_delta:
            header_bytes, distance, body = split_ofs_delta(data)
            base_position = moved.get(offset - distance)
            if base_position is None or len(data) >= POOR_DELTA_BYTES_MIN:
                return False
            depth = self._depths.get(base_position)
            if depth is not None:
                self._depths[self._out.position] = depth + 1
            distance = self._out.position - base_position
            data = data[:header_bytes] + encode_distance(distance) + data[body:]
        else:
            return False
        self._chosen[oid] = self._out.position
        self._emit(data)
        self._written += 1
        self._reused += 1
        return True

    def _write_object(self, oid: bytes, pack: PackFile, offset: int) -> None:
        """Write one object, and before it the chain of its bases that are sent but not written yet.

        Such chains lead over several packs, or to the bases at the end of a completed thin pack.
        Two packs may hold two objects as deltas of each other: the entry that closes such a cycle
        is resolved.
        """
        chain: _Chain = [(oid, pack, offset)]
        on_chain = {oid}
        while chain:
            oid, pack, offset = chain[-1]
            entry = pack.read_entry(offset)
            base = entry.base_oid
            if entry.base_offset is not None:
                base = pack.oid_at(entry.base_offset)
            position = -1 if base is None else self._position_of(base)
            size = len(entry.compressed)
            is_poor = size >= POOR_DELTA_BYTES_MIN and base != self._earlier.get(oid)
            if (base is None or is_poor) and self._write_new_delta(oid, pack, offset, size):
                pass
            elif base is None:
                self._write_copied(oid, entry, entry.type_num, b"")
            elif position > 0:
                self._write_delta(oid, entry, base, position)
            elif position == 0 and base not in on_chain:
                chain.append((base, *self._locate(base)))
                on_chain.add(base)
                continue
            elif position < 0 and self._is_known(base):
                self._write_copied(oid, entry, REF_DELTA, base)
            elif not self._write_new_delta(oid, pack, offset, None):
                self._write_resolved(oid, pack, offset)
            chain.pop()

    def _write_delta(self, oid: bytes, entry: RawEntry, base: bytes, base_position: int) -> None:
        depth = self._depths.get(base_position)
        if depth is not None:
            self._depths[self._out.position] = depth + 1
        type_num, reference = self._reference(base, base_position)
        self._write_copied(oid, entry, type_num, reference)

    def _reference(self, base: bytes, base_position: int) -> tuple[int, bytes]:
        """Returns a delta's type and base reference: a distance if possible, else the base's id."""
        if self._ofs_delta and base_position > 0:
            return OFS_DELTA, encode_distance(self._out.position - base_position)
        return REF_DELTA, base

    def _write_copied(self, oid: bytes, entry: RawEntry, type_num: int, base: bytes) -> None:
        self._chosen[oid] = self._out.position
        self._emit(encode_header(type_num, entry.size) + base + entry.compressed)
        self._written += 1
        self._reused += 1

    def _write_new_delta(
        self, oid: bytes, pack: PackFile, offset: int, whole_bytes: int | None
    ) -> bool:
        """Tries to write an object as a delta against the earlier version at its path.

        Returns False if there is no such version or the delta is no smaller. `whole_bytes` is the
        compressed size of the stored entry, if that could be sent instead.

        The base is written already or at the client, so no cycle can come of it.
        """
        if whole_bytes is None:
            if not self._is_worth_a_delta(self._objects.object_size(oid)):
                return False
        elif not self._gets_new_delta(oid, whole_bytes):
            return False
        base = self._new_base(oid)
        return base is not None and self._write_delta_of(oid, pack, offset, whole_bytes, base)

    def _gets_new_delta(self, oid: bytes, stored_bytes: int) -> bool:
        """Whether to try a new delta for an entry that could be copied."""
        if not self._is_worth_a_delta(stored_bytes):
            return False
        return oid in (self._earlier if self._selection.is_clone else self._planned)

    @cached_property
    def _planned(self) -> set[bytes]:
        """The objects of a fetch that get new deltas, among those that are not written yet."""
        return plan_deltas(self._objects, self._selection, self._stored, self._thin)

    def _is_worth_a_delta(self, whole_bytes: int) -> bool:
        return (
            whole_bytes >= DELTA_ENTRY_BYTES_MIN
            and self._out.position + whole_bytes > _FIRST_FLIGHT_BYTES
        )

    def _write_delta_of(
        self,
        oid: bytes,
        pack: PackFile,
        offset: int,
        whole_bytes: int | None,
        base: tuple[bytes, int],
    ) -> bool:
        """Writes the object as a delta of `base`, (object id, position or -1)."""
        is_clone = self._selection.is_clone
        if is_clone and self._delta_budget <= 0:
            return False
        base_oid, base_position = base
        sizes = (self._objects.object_size(base_oid), self._objects.object_size(oid))
        if max(sizes) > DELTA_OBJECT_BYTES_MAX:
            return False
        self._delta_budget -= sum(sizes)
        try:
            type_num, content = self._objects.get_at(pack, offset)
            base_type, base_content = self._objects.get(base_oid)
            if base_type != type_num or not may_be_similar(base_content, content):
                return False
            delta = make_delta(
                base_content, content, None if is_clone else probes_for(len(content))
            )
        except MemoryError:  # a small worker can still copy the stored entry
            return False
        self._delta_budget -= _DELTA_BYTE_COST * len(delta)
        level = _DELTA_COMPRESSION_LEVEL
        if not is_clone and len(delta) > _SMALL_DELTA_BYTES_MAX:
            if whole_bytes is not None and len(delta) > len(content) // 3:
                return False
            level = _COMPRESSION_LEVEL
        compressed = zlib.compress(delta, level)
        limit = len(content) // 2 if whole_bytes is None else whole_bytes
        if len(compressed) + len(base_oid) >= limit:
            return False
        self._depths[self._out.position] = self._depths.get(base_position, 0) + 1
        type_num, reference = self._reference(base_oid, base_position)
        self._chosen[oid] = self._out.position
        self._emit(encode_header(type_num, len(delta)) + reference + compressed)
        self._written += 1
        return True

    def _new_base(self, oid: bytes) -> tuple[bytes, int] | None:
        """Finds an earlier version to use as the object's delta base.

        Returns its id and its position in the answer, which is -1 if the client has it.
        """
        earlier, _ = self._selection.earlier_than(oid)
        seen = {oid}
        while earlier and earlier not in seen and self._base_steps > 0:
            seen.add(earlier)
            self._base_steps -= 1
            position = self._position_of(earlier)
            if position > 0 and self._depths.get(position, 0) < _DELTA_DEPTH_MAX:
                return earlier, position
            if position < 0:
                return (earlier, -1) if self._is_known(earlier) else None
            earlier, _ = self._selection.earlier_than(earlier)
        return None

    def _write_resolved(self, oid: bytes, pack: PackFile, offset: int) -> None:
        self._chosen[oid] = self._out.position
        self._emit(self._resolved(pack, offset))
        self._written += 1

    def _resolved(self, pack: PackFile, offset: int) -> bytes:
        """Encodes the object at `offset` as a pack entry that is no delta."""
        type_num, content = self._objects.get_at(pack, offset)
        return encode_header(type_num, len(content)) + zlib.compress(content, _COMPRESSION_LEVEL)

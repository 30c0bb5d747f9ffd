"""Writes the entries of a merged pack: each object once, and every delta base before its deltas.

Owns the choice among an object's stored copies, and the depth of delta chains.

A delta names only a base that is already written. So all deltas become OFS_DELTA, and no cycle can
form, even if two packs hold two objects as deltas of each other.

With islands (islands.py), a stored delta whose base they forbid is replaced. That needs no search,
so it also holds for the objects that a search had no time for.

A chain that is too long continues with a *shortcut*: a delta against its last shortcut, or else its
whole object. A file then needs a whole copy about every 1,200 versions, instead of every 50.
"""

import os
import struct
import zlib
from array import array
from collections.abc import Callable, Container, Iterable
from itertools import compress
from typing import IO, Final

from quorepo.storage.git.objects.deltas import (
    DELTA_OBJECT_BYTES_MAX,
    make_delta,
    may_be_similar,
    reverse_delta,
)
from quorepo.storage.git.objects.pack_entries import deflate, encode_distance, encode_header
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.maintenance.islands import Islands
from quorepo.storage.packs.fast_zlib import QUICK_STREAM_START
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import OFS_DELTA, TYPE_NAMES, EntryHeader, PackFile

CHAIN_DEPTH_MAX: Final = 50  # git's pack.depth
# A stored chain grows when its whole object becomes a delta, and cutting it costs bytes.
STORED_DEPTH_MAX: Final = 2 * CHAIN_DEPTH_MAX

_SMALL_DELTA_BYTES: Final = 96  # no other base could save much
_BETTER_HITS_MIN: Final = 4  # samples of a delta that a base must have to promise a smaller delta
_REVERSED_BYTES_MAX: Final = 1 << 20  # each instruction takes memory
_TRUSTED_BYTES_MAX: Final = 2048  # a larger reversed delta may insert what the base has elsewhere
_DELTA_PART_MAX: Final = 0.75  # of the entry that it replaces
_RELATIVES_MAX: Final = 3
_LISTED_OBJECTS_MAX: Final = 250_000
_PROGRESS_EVERY_OBJECTS: Final = 20_000
_PACK_HEADER: Final = struct.Struct(">4sLL")

Location = tuple[PackFile, int]  # a pack, and the offset of an entry


class SourcePacks(PackSet):
    """The packs that a consolidation or a prune merges into one. One lookup table covers the
    smaller packs, of which there may be a thousand.
    """

    def __init__(self, packs: PackSet) -> None:
        super().__init__(packs.packs, packs.object_format)
        self.largest_first = sorted(self.packs, key=lambda pack: -pack.object_count)
        self._large = list(self.largest_first)
        self._listed: dict[bytes, Location] = {}
        self._repeated_deltas: dict[bytes, Location] = {}
        while self._large[1:]:
            if len(self._listed) + self._large[-1].object_count > _LISTED_OBJECTS_MAX:
                break
            pack = self._large.pop()
            for oid, offset in pack.iter_oid_offsets():
                if (known := self._listed.get(oid)) and _is_delta(*known):
                    self._repeated_deltas[oid] = known
                self._listed[oid] = pack, offset

    def locate(self, oid: bytes) -> Location | None:
        """Returns an object's pack and offset, preferring the pack with most objects; None if it is
        absent.
        """
        for pack in self._large:
            if (offset := pack.find(oid)) is not None:
                return pack, offset
        return self._listed.get(oid)

    def delta_of(self, oid: bytes) -> Location | None:
        """Returns where one of the smaller packs being merged stores the object as a delta; None if
        none does.

        A later thin pack may have the same object whole.
        """
        known = self._listed.get(oid)
        return known if known and _is_delta(*known) else self._repeated_deltas.get(oid)


def _is_delta(pack: PackFile, offset: int) -> bool:
    return pack.whole_type(offset) is None


def base_of(pack: PackFile, offset: int, header: EntryHeader) -> bytes | None:
    """Returns the id of a pack entry's delta base; None if the entry is not a delta. Raises
    DamagedPack.
    """
    if header.base_offset is None:
        if header.base_oid is None and header.type_num not in TYPE_NAMES:
            raise pack.damaged(offset, f"entry of type {header.type_num}")
        return header.base_oid
    try:
        return pack.oid_at(header.base_offset)
    except KeyError as error:
        raise pack.damaged(header.base_offset, "no object starts here") from error


class Merger:
    """Writes objects of several packs into one new pack, all but its trailer."""

    def __init__(
        self,
        file: IO[bytes],
        packs: SourcePacks,
        keep: Container[bytes] | None,
        progress: Callable[[str], None],
        islands: Islands | None = None,
    ) -> None:
        self.object_format = packs.object_format
        self.numbers: dict[bytes, int] = {}  # raw id -> number of its entry
        self.offsets = array("Q")
        self.crc32s = array("I")
        self._depths = array("B")
        self._shortcuts: list[bytes] = []  # by entry: the base for a shortcut from its chain
        self._file = file
        self._packs = packs
        self._keep = keep
        self._islands = islands
        self._substitutes: dict[bytes, bytes] = {}  # by forbidden base: a former delta of it
        self._progress = progress
        self._position = file.write(_PACK_HEADER.pack(b"PACK", 2, 0))

    def depth_of(self, oid: bytes) -> int:
        """Returns the length of an object's delta chain in the merged pack; 0 if it is whole."""
        return self._depths[self.numbers[oid]]

    def allows(self, oid: bytes, base: bytes) -> bool:
        """Returns whether an object may be stored as a delta against `base`."""
        return self._islands is None or self._islands.allows(oid, base)

    def copy_all(self, kind: int) -> None:
        """Copies to the merged pack all objects of the type `kind` that it does not have yet."""
        is_kind = bytes(one == kind for one in range(256))
        for pack in self._packs.largest_first:
            chosen = entry_types(self._packs, pack).translate(is_kind)
            offsets, ends, _, _ = pack.entry_table()
            for number in compress(range(len(chosen)), chosen):
                oid = pack.oid_numbered(number)
                if oid not in self.numbers and self._keeps(oid):
                    self.copy(oid, pack, offsets[number], ends[number])

    def finish(self) -> None:
        """Writes the final number of objects into the merged pack's header."""
        self._file.seek(0)
        self._file.write(_PACK_HEADER.pack(b"PACK", 2, len(self.offsets)))
        self._file.seek(0, os.SEEK_END)

    def copy(self, oid: bytes, pack: PackFile, offset: int, end: int) -> None:
        """Copies a pack entry to the merged pack as it is stored, after any of its delta bases that
        are not written yet.
        """
        chain = [(oid, pack, offset, end)]  # each entry waits for the next one, its base
        waiting = {oid}
        while chain:
            oid, pack, offset, end = chain[-1]
            header = pack.header(offset)
            base = base_of(pack, offset, header)

            # A whole copy may only have completed a thin pack. Another pack then has the delta.
            if base is None and (delta := self._packs.delta_of(oid)):
                pack, offset = delta
                header = pack.header(offset)
                end = pack.end_of(offset)
                base = base_of(pack, offset, header)

            if base is None:
                self._copy_whole(oid, pack, offset, header, end)
            elif not self.allows(oid, base):
                self._replace_delta(oid, pack, offset)
            elif base in self.numbers:
                self._copy_delta(oid, base, header, pack.slice(header.body, end))
            elif base in waiting or not self._keeps(base):
                self.write_whole(oid)  # the deltas form a cycle, or a prune drops the base
            elif (base_offset := pack.find(base)) is None:
                raise pack.damaged(offset, "delta without a base of its own")
            else:
                waiting.add(base)
                chain.append((base, pack, base_offset, pack.end_of(base_offset)))
                continue  # this entry is examined again when its base is written
            chain.pop()

    def _copy_whole(
        self, oid: bytes, pack: PackFile, offset: int, header: EntryHeader, end: int
    ) -> None:
        """Copies a whole entry. One that a push compressed quickly is compressed again."""
        entry = pack.slice(offset, end)
        if entry.startswith(QUICK_STREAM_START, header.body - offset):
            entry = entry[: header.body - offset] + deflate(pack.inflate(offset, header)[0])
        self._put(oid, entry)

    def _replace_delta(self, oid: bytes, pack: PackFile, offset: int) -> None:
        """Writes an object against the nearest allowed relatives in its stored chain, or whole."""
        bases: dict[bytes, None] = {}
        for _ in range(STORED_DEPTH_MAX):
            base = base_of(pack, offset, pack.header(offset))
            if base is None or len(bases) >= _RELATIVES_MAX:
                break
            for relative in (base, self._substitutes.get(base, base)):
                if relative in self.numbers and self.allows(oid, relative):
                    bases[relative] = None
            if base not in bases:
                self._substitutes[base] = oid
            pack, offset = self._packs.located(base)
        if not self.write_delta(oid, bases, CHAIN_DEPTH_MAX, self._packs.object_size(oid)):
            self.write_whole(oid)

    def _copy_delta(self, oid: bytes, base: bytes, header: EntryHeader, stream: bytes) -> None:
        is_thin = header.base_offset is None  # so it continues the chain of another pack
        if self.depth_of(base) < (CHAIN_DEPTH_MAX if is_thin else STORED_DEPTH_MAX):
            self._put_delta(oid, base, header.size, stream)
        elif not self.write_delta(oid, [base], CHAIN_DEPTH_MAX, self._packs.object_size(oid)):
            self.write_whole(oid)

    def write_whole(self, oid: bytes) -> None:
        """Writes an object to the merged pack in full, not as a delta."""
        pack, offset = self._packs.located(oid)
        if _is_delta(pack, offset):
            type_num, content = self._packs.get_at(pack, offset)
            self._put(oid, encode_header(type_num, len(content)) + deflate(content))
        else:
            self._copy_whole(oid, pack, offset, pack.header(offset), pack.end_of(offset))

    def write_delta(
        self, oid: bytes, bases: Iterable[bytes], depth_max: int, bytes_now: int
    ) -> bool:
        """Writes an object to the merged pack as a new delta against the best of `bases`, which are
        already written, if that saves enough bytes.

        A shortcut replaces a base at `depth_max`. `bytes_now` is the inflated size of what
        would be written otherwise. Returns whether it wrote.
        """
        if self._packs.object_size(oid) > DELTA_OBJECT_BYTES_MAX:
            return False
        best = self._best_delta(oid, bases, depth_max)
        if best is None or len(best[0]) > _DELTA_PART_MAX * bytes_now:
            return False
        delta, base, is_shortcut = best
        stream = deflate(delta)
        if len(stream) >= _SMALL_DELTA_BYTES:  # the whole object may compress better
            pack, offset = self._packs.located(oid)
            stored_bytes = pack.end_of(offset) - offset
            if not _is_delta(pack, offset) and len(stream) > _DELTA_PART_MAX * stored_bytes:
                return False
        self._put_delta(oid, base, len(delta), stream)
        if is_shortcut:
            self._shortcuts[-1] = oid
        return True

    def _best_delta(
        self, oid: bytes, bases: Iterable[bytes], depth_max: int
    ) -> tuple[bytes, bytes, bool] | None:
        """Returns the smallest delta that it finds, its base, and whether it is a shortcut."""
        packs = self._packs
        (kind, content), best = packs.get(oid), None
        good_bytes = _SMALL_DELTA_BYTES + len(content) // 16
        for wanted in bases:
            is_shortcut = self.depth_of(wanted) >= depth_max
            base = self._shortcuts[self.numbers[wanted]] if is_shortcut else wanted
            is_large = packs.object_size(base) > DELTA_OBJECT_BYTES_MAX
            if is_large or self.depth_of(base) >= CHAIN_DEPTH_MAX or not self.allows(oid, base):
                continue
            if best is None and (delta := self._reversed(base, oid, content)):
                best = delta, base, is_shortcut
                if len(delta) < min(good_bytes, _TRUSTED_BYTES_MAX):
                    break
            base_kind, base_content = packs.get(base)
            # A large delta consists mostly of what it inserts, and a better base must have that.
            sought = (best[0], _BETTER_HITS_MIN) if best else (content, 1)
            if base_kind == kind and may_be_similar(base_content, *sought):
                delta = make_delta(base_content, content)
                if best is None or len(delta) < len(best[0]):
                    best = delta, base, is_shortcut
            if best and len(best[0]) < good_bytes:
                break
        return best

    def _reversed(self, base: bytes, oid: bytes, content: bytes) -> bytes | None:
        """Returns the object's delta against `base`, if the opposite delta is stored."""
        pack, offset = self._packs.delta_of(base) or self._packs.located(base)
        header = pack.header(offset)
        if header.size > _REVERSED_BYTES_MAX or base_of(pack, offset, header) != oid:
            return None
        return reverse_delta(pack.inflate(offset, header)[0], content)

    def _keeps(self, oid: bytes) -> bool:
        return self._keep is None or oid in self._keep

    def _put_delta(self, oid: bytes, base: bytes, size: int, stream: bytes) -> None:
        number = self.numbers[base]
        distance = encode_distance(self._position - self.offsets[number])
        self._put(oid, encode_header(OFS_DELTA, size) + distance + stream, number)

    def _put(self, oid: bytes, entry: bytes, base_number: int | None = None) -> None:
        self.numbers[oid] = len(self.offsets)
        self.offsets.append(self._position)
        self.crc32s.append(zlib.crc32(entry))
        self._depths.append(0 if base_number is None else self._depths[base_number] + 1)
        self._shortcuts.append(oid if base_number is None else self._shortcuts[base_number])
        self._position += self._file.write(entry)
        if len(self.offsets) % _PROGRESS_EVERY_OBJECTS == 0:
            self._progress(f"Copying objects: {len(self.offsets)}")

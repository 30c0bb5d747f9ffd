"""The tables of a pack's index (v2, gitformat-pack(5)), read in place.

It locates ids and offsets in the file. It replaces dulwich's `PackIndex2`, which holds two
descriptors per file for as long as it lives (1,000 packs exhaust them), is not made for several
threads, and needs three times as long per lookup.
"""

import mmap
import struct
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from math import isqrt
from pathlib import Path

from quorepo.storage.errors import DamagedPack
from quorepo.storage.objectformat import ObjectFormat

_INDEX_MAGIC = b"\xfftOc\x00\x00\x00\x02"
_FANOUT = struct.Struct(">256L")
_OFFSET = struct.Struct(">L")
_NAMES_START = 8 + _FANOUT.size
_LARGE_OFFSET = 1 << 31
# Ids with the same first byte of which all are searched.
_SEARCHED_MIN = 64

Contents = bytes | mmap.mmap


class PackIndex:
    """Looks up object ids and offsets in a pack's `.idx` file. It is immutable."""

    __slots__ = ("_contents", "_large", "_name_bytes", "_offsets", "count", "fanout", "positions")

    def __init__(self, contents: Contents, name_bytes: int, path: Path) -> None:
        if contents[:8] != _INDEX_MAGIC or len(contents) < _NAMES_START:
            raise DamagedPack(f"pack index {path.name!r} is not a version 2 index")
        self.fanout = _FANOUT.unpack_from(contents, 8)
        self.count: int = self.fanout[255]
        self._contents = contents
        self._name_bytes = name_bytes
        self._offsets = _NAMES_START + self.count * (name_bytes + 4)
        self._large = self._offsets + self.count * 4
        self.positions = range(self.count)
        if len(contents) < self._large + 2 * name_bytes:
            raise DamagedPack(f"pack index {path.name!r} is shorter than its {self.count} objects")

    def is_sound(self, object_format: ObjectFormat) -> bool:
        """Returns whether the index file's trailing checksum is correct."""
        hasher = object_format.new_hash()
        hasher.update(memoryview(self._contents)[: -self._name_bytes])
        return hasher.digest() == self._contents[-self._name_bytes :]

    def name_at(self, position: int) -> bytes:
        """Returns the object id at this position of the index, which is sorted by id."""
        start = _NAMES_START + position * self._name_bytes
        return self._contents[start : start + self._name_bytes]

    def names_at(self, positions: Iterable[int]) -> list[bytes]:
        """Returns the object ids at these positions of the index, which is sorted by id."""
        contents, width = self._contents, self._name_bytes
        return [contents[(at := _NAMES_START + one * width) : at + width] for one in positions]

    def crc32_at(self, position: int) -> int:
        """Returns the CRC-32 of the pack entry of the object at this position of the index."""
        start = self._offsets - (self.count - position) * 4
        return int.from_bytes(self._contents[start : start + 4], "big")

    def offset_at(self, position: int) -> int:
        """Returns the pack offset of the object at this position of the index."""
        offset: int = _OFFSET.unpack_from(self._contents, self._offsets + position * 4)[0]
        if offset < _LARGE_OFFSET:
            return offset
        start = self._large + (offset - _LARGE_OFFSET) * 8
        return int.from_bytes(self._contents[start : start + 8], "big")

    def find(self, oid: bytes) -> int | None:
        """Returns the object's offset in the pack, or None.

        Ids are evenly spread, so it estimates the position and scans the bytes around it. That
        takes half the time of `bisect` with a key function.
        """
        first = oid[0]
        low = self.fanout[first - 1] if first else 0
        high = self.fanout[first]
        if low == high:
            return None
        start, stop, width = low, high, self._name_bytes
        if high - low > _SEARCHED_MIN:
            guess = low + ((high - low) * (oid[1] << 8 | oid[2]) >> 16)
            # Four standard deviations.
            margin = 2 * isqrt(high - low) + 1
            if guess - margin > low:
                start = guess - margin
            if guess + margin < high:
                stop = guess + margin
        names = self._contents[_NAMES_START + start * width : _NAMES_START + stop * width]
        place = names.find(oid)
        while place >= 0 and place % width:
            place = names.find(oid, place + 1)
        if place >= 0:
            return self.offset_at(start + place // width)
        if (start == low or names[:width] < oid) and (stop == high or names[-width:] > oid):
            return None
        position = bisect_left(self.positions, oid, low, high, key=self.name_at)
        if position < high and self.name_at(position) == oid:
            return self.offset_at(position)
        return None

    def offsets(self) -> list[int]:
        """Returns all offsets, in the order of the ids."""
        table = array("I", self._contents[self._offsets : self._large])
        if table.itemsize != 4:
            raise AssertionError("offsets of an index have 4 bytes")
        if sys.byteorder == "little":
            table.byteswap()
        if max(table, default=0) >= _LARGE_OFFSET:
            return [self.offset_at(position) for position in self.positions]
        return table.tolist()

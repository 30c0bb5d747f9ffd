"""A pack's reverse index, which lists its entries by offset, and the derived file that stores it.

An index is sorted by id. To sort ten million entries by offset would take each process ten seconds
and a gigabyte, so whoever writes a large pack also writes this table, like git's reverse index.

    magic 8, pack digest 32, byte order u32, CRC-32 of the rest u32
    offsets u64, and the end of the last entry; positions in the index u32; types u8
"""

import struct
import zlib
from array import array
from collections.abc import Sequence
from typing import Final, NamedTuple

from quorepo.storage.packs.index_tables import Contents

TABLE_OBJECTS_MIN: Final = 50_000  # fewer are sorted in some 30 ms

_MAGIC: Final = b"QUOENT\0\1"
_HEADER: Final = struct.Struct("=8s32sLL")
_BYTE_ORDER: Final = 0x01020304


class EntryTable(NamedTuple):
    """A pack's reverse index: the offset, end, index position and type of each entry in order."""

    offsets: Sequence[int]
    ends: Sequence[int]
    positions: Sequence[int]  # in the index
    types: memoryview | None = None  # 1-4; only the file has them


def sorted_entries(offsets_by_id: Sequence[int], end: int) -> EntryTable:
    """Builds the reverse index from the offsets in a pack's `.idx`; the last entry
    ends at `end`."""
    positions = array("I", sorted(range(len(offsets_by_id)), key=offsets_by_id.__getitem__))
    offsets = array("Q", map(offsets_by_id.__getitem__, positions))
    return EntryTable(offsets, offsets[1:] + array("Q", [end] if offsets else []), positions)


def encode_entries(digest: bytes, table: EntryTable, types: bytes) -> bytes:
    """Encodes a pack's reverse index and entry types as the content of their derived file."""
    offsets = array("Q", table.offsets)
    offsets.append(table.ends[-1])
    body = b"".join((offsets, array("I", table.positions), types))
    return _HEADER.pack(_MAGIC, digest, _BYTE_ORDER, zlib.crc32(body)) + body


def decode_entries(contents: Contents, digest: bytes, count: int) -> EntryTable | None:
    """Reads a reverse index from its file without copying; returns None if it is damaged or belongs
    to another pack.
    """
    body = memoryview(contents)[_HEADER.size :]
    positions = 8 * (count + 1)
    types = positions + 4 * count
    header = _HEADER.pack(_MAGIC, digest, _BYTE_ORDER, zlib.crc32(body))
    if len(body) != types + count or contents[: _HEADER.size] != header:
        return None
    offsets = body[:positions].cast("Q")
    return EntryTable(offsets[:-1], offsets[1:], body[positions:types].cast("I"), body[types:])


def entries_checksum(head: bytes) -> tuple[int, int]:
    """Parses the header of a pack's reverse index file, and returns the offset of its body and the
    expected CRC-32.
    """
    return _HEADER.size, _HEADER.unpack_from(head)[-1]

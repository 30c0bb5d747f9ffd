"""Encodes the header of a pack entry: type, size and distance to a delta's base.

The format is gitformat-pack(5). `storage/packs/packfile.py` reads whole headers.
"""

from __future__ import annotations

import zlib

_SMALL_WINDOW_BITS = 12
_SMALL_WINDOW_BYTES = 1 << _SMALL_WINDOW_BITS


def split_ofs_delta(data: bytes) -> tuple[int, int, int]:
    """Parses an OFS_DELTA: (length of type and size, distance to the base, start of zlib data)."""
    position = 0
    while data[position] & 0x80:
        position += 1
    header_bytes = position = position + 1
    byte = data[position]
    distance = byte & 0x7F
    while byte & 0x80:
        position += 1
        byte = data[position]
        distance = (distance + 1) << 7 | byte & 0x7F
    return header_bytes, distance, position + 1


def encode_header(type_num: int, size: int) -> bytes:
    """Encodes a pack entry's header: the type in bits 4-6, and the size in 4 bits and then 7 bits
    per byte."""
    byte = type_num << 4 | size & 15
    size >>= 4
    encoded = bytearray()
    while size:
        encoded.append(byte | 0x80)
        byte = size & 0x7F
        size >>= 7
    encoded.append(byte)
    return bytes(encoded)


def deflate(content: bytes) -> bytes:
    """Compresses an entry's content with zlib. A small window makes small content faster."""
    if len(content) > _SMALL_WINDOW_BYTES:
        return zlib.compress(content)
    deflater = zlib.compressobj(wbits=_SMALL_WINDOW_BITS, memLevel=5)
    return deflater.compress(content) + deflater.flush()


def encode_distance(distance: int) -> bytes:
    """Encodes the distance from an OFS_DELTA to its base, in git's offset encoding."""
    encoded = bytearray([distance & 0x7F])
    distance >>= 7
    while distance:
        distance -= 1
        encoded.append(distance & 0x7F | 0x80)
        distance >>= 7
    encoded.reverse()
    return bytes(encoded)

"""Encodes the header of a pack entry: type, size and distance to a delta's base.

The format is gitformat-pack(5). `storage/packs/packfile.py` reads whole headers.
"""

import zlib

from quorepo.storage.packs import fast_zlib
from quorepo.storage.packs.packfile import OFS_DELTA

_SMALL_WINDOW_BITS = 12
_SMALL_WINDOW_BYTES = 1 << _SMALL_WINDOW_BITS


def with_base(data: bytes, type_num: int, reference: bytes, hash_bytes: int) -> bytes:
    """Rewrites the header of a delta entry with another type (OFS_DELTA or REF_DELTA) and another
    base reference.
    """
    place = 0
    while data[place] & 0x80:
        place += 1
    body = place + 1 + hash_bytes
    if data[0] >> 4 & 7 == OFS_DELTA:
        body = place + 2
        while data[body - 1] & 0x80:  # the distance
            body += 1
    first = data[0] & 0x8F | type_num << 4
    return b"%c%b%b%b" % (first, data[1 : place + 1], reference, data[body:])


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


def deflate(content: bytes, *, may_vary: bool = False) -> bytes:
    """Compresses an entry's content with zlib. A small window makes small content faster.

    `may_vary`: only this node makes the entry, so it may use a faster library than others have.
    """
    compress = fast_zlib.zlib.compress if may_vary else zlib.compress
    compressobj = fast_zlib.zlib.compressobj if may_vary else zlib.compressobj
    if len(content) > _SMALL_WINDOW_BYTES:
        return compress(content)
    deflater = compressobj(wbits=_SMALL_WINDOW_BITS, memLevel=5)
    return deflater.compress(content) + deflater.flush()


def encode_distance(distance: int) -> bytes:
    """Encodes the distance from an OFS_DELTA to its base, in git's offset encoding."""
    if 0x4080 <= distance < 0x204080:  # three bytes, which a large fetch needs thousands of times
        rest = distance - 0x4080
        return (0x808000 | rest >> 14 << 16 | (rest >> 7 & 0x7F) << 8 | rest & 0x7F).to_bytes(3)
    encoded = bytearray([distance & 0x7F])
    distance >>= 7
    while distance:
        distance -= 1
        encoded.append(distance & 0x7F | 0x80)
        distance >>= 7
    encoded.reverse()
    return bytes(encoded)

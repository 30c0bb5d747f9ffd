"""The v2 command `object-info`, which returns the sizes of objects (git's protocol-caps.c).

An object that the client may not fetch gets the same answer as a missing object.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from quorepo.storage.git.protocol.fetch_request import ObjectInfoRequest
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.packs.pack_set import PackSet


def visible_sizes(
    objects: PackSet, oids: Sequence[bytes], visible: Container[bytes]
) -> list[int | None]:
    """The inflated size in bytes of each object; None for what is not there or not visible."""
    return [objects.object_size(oid) if oid in objects and oid in visible else None for oid in oids]


def object_info_answer(request: ObjectInfoRequest, sizes: Sequence[int | None]) -> bytes:
    """Encodes the answer to `object-info`: the attributes, then a line for each object.

    An unknown object has a space after its id, whatever was asked.
    """
    packets = [encode(b"size")] if request.size and request.oids else []
    for oid, size in zip(request.oids, sizes, strict=True):
        line = oid.hex().encode("ascii")
        if size is None:
            line += b" "
        elif request.size:
            line += b" %d" % size
        packets.append(encode(line))
    packets.append(FLUSH)
    return b"".join(packets)

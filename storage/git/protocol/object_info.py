"""The v2 command `object-info`, which returns objects' sizes and types (git's protocol-caps.c).

An object that the client may not fetch gets the same answer as a missing object.
"""

from collections.abc import Container, Sequence

from quorepo.storage.git.protocol.fetch_request import ObjectInfoRequest
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import TYPE_NAMES

ObjectInfo = tuple[int, int]  # the inflated size in bytes, and the type number


def visible_infos(
    objects: PackSet, oids: Sequence[bytes], visible: Container[bytes]
) -> list[ObjectInfo | None]:
    """Returns the size and type of each object; None for one that is missing or not visible."""
    return [
        (objects.object_size(oid), objects.object_type(oid))
        if oid in objects and oid in visible
        else None
        for oid in oids
    ]


def object_info_answer(request: ObjectInfoRequest, infos: Sequence[ObjectInfo | None]) -> bytes:
    """Encodes the answer to `object-info`: the attributes, then a line for each object.

    The size comes before the type, and an unknown object has a space after its id, whatever was
    asked.
    """
    packets = []
    if request.oids and request.size:
        packets.append(encode(b"size"))
    if request.oids and request.type:
        packets.append(encode(b"type"))

    for oid, info in zip(request.oids, infos, strict=True):
        line = oid.hex().encode("ascii")
        if info is None:
            line += b" "
        else:
            size_bytes, type_num = info
            line += b" %d" % size_bytes if request.size else b""
            line += b" " + TYPE_NAMES[type_num] if request.type else b""
        packets.append(encode(line))
    packets.append(FLUSH)
    return b"".join(packets)

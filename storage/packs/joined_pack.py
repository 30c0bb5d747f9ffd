"""Concatenates small verified packs into one pack, using only their indexes and without parsing
their entries.

The entries are copied in runs and never parsed: a delta names its base by id or by distance, and
both survive a move of the whole run (gitformat-pack(5)). As in a completed thin pack, all entries
that clients sent come first, and the appended bases follow.
"""

import io
import struct

from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packindex import write_index

_HEADER = struct.Struct(">4sLL")
_IDS_START = 8 + 256 * 4  # in an index, after its header and its fan-out table


class JoinedPack:
    """Concatenates small verified packs, under 2 GiB in total, into one pack with an index."""

    def __init__(self, object_format: ObjectFormat) -> None:
        self._format = object_format
        self._runs: list[bytes] = []
        self._sent: dict[bytes, tuple[int, int]] = {}  # offset in the joined pack, and CRC-32
        self._bases: dict[bytes, tuple[bytes, int]] = {}  # entry, and CRC-32
        self.thin_bytes = _HEADER.size  # where the appended bases begin

    @property
    def thin_object_count(self) -> int:
        """The number of objects that clients sent, without the bases that were appended to complete
        thin packs.
        """
        return len(self._sent)

    @property
    def object_count(self) -> int:
        """The number of objects in the concatenated pack, including the delta bases that were
        appended to complete thin packs.
        """
        return len(self._sent) + len(self._bases)

    def add(self, pack: bytes, index: bytes, thin_bytes: int) -> bool:
        """Adds a pack unless it would duplicate an object; returns whether it did.

        Its appended bases begin at `thin_bytes`. git refuses a pack that has an object twice. Only
        an appended base may be in several packs: it is whole and named by id, so one copy serves
        all, and no chain of deltas changes.
        """
        width = self._format.hash_bytes
        rows = _rows(index, width)
        shift = self.thin_bytes - _HEADER.size
        sent = {oid: (offset + shift, crc32) for offset, crc32, oid in rows if offset < thin_bytes}
        if any(oid in self._sent or (oid in sent and oid in self._bases) for _, _, oid in rows):
            return False
        appended = rows[len(sent) :]
        ends = [*(offset for offset, _, _ in appended), len(pack) - width][1:]
        for (offset, crc32, oid), end in zip(appended, ends, strict=True):
            self._bases.setdefault(oid, (pack[offset:end], crc32))
        self._sent.update(sent)
        self._runs.append(pack[_HEADER.size : thin_bytes])
        self.thin_bytes = thin_bytes + shift
        return True

    def write(self) -> tuple[bytes, bytes]:
        """Returns the bytes of the concatenated pack and of its index."""
        pieces = [_HEADER.pack(b"PACK", 2, self.object_count), *self._runs]
        places, end = dict(self._sent), self.thin_bytes
        for oid, (entry, crc32) in self._bases.items():
            places[oid] = end, crc32
            pieces.append(entry)
            end += len(entry)
        body = b"".join(pieces)
        trailer = self._format.new_hash(body).digest()
        offsets, crc32s = zip(*places.values(), strict=True)
        numbers = {oid: number for number, oid in enumerate(places)}
        index = io.BytesIO()
        write_index(index, numbers, offsets, crc32s, trailer, self._format)
        return body + trailer, index.getvalue()


def _rows(index: bytes, width: int) -> list[tuple[int, int, bytes]]:
    """Offset, CRC-32 and id of each entry, in the order of the pack."""
    (count,) = struct.unpack_from(">L", index, _IDS_START - 4)
    ids_end = _IDS_START + count * width
    oids = [index[start : start + width] for start in range(_IDS_START, ids_end, width)]
    numbers = struct.unpack_from(f">{2 * count}L", index, ids_end)
    return sorted(zip(numbers[count:], numbers[:count], oids, strict=True))

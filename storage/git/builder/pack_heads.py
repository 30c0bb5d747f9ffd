"""Finds how much of the start of a small pushed pack a fetch can copy in one piece.

A fetch usually sends a whole push. The pack holds the pushed entries in their original order,
followed by the bases that the client left out. A copy from the start keeps every distance between a
delta and its base. Each pack is read once. Must not know what is sent.
"""

from __future__ import annotations

from typing import NamedTuple
from weakref import WeakKeyDictionary

from quorepo.storage.git.builder.pack_output import HEADER_BYTES
from quorepo.storage.packs.packfile import REF_DELTA, TYPE_NAMES, PackFile

_OBJECTS_MAX = 500  # of larger packs other things are known (`whole_pack.py`, `pack_part.py`)


class PackHead(NamedTuple):
    """The ids and offsets of a small pack's entries, in file order.

    A fetch uses them to copy the pack's first entries in one piece.
    """

    oids: tuple[bytes, ...]
    offsets: tuple[int, ...]
    ends: tuple[int, ...]
    # (number, base) of deltas whose base stands behind them, or elsewhere.
    references: tuple[tuple[int, bytes], ...]
    whole: frozenset[int]  # numbers of the entries that are no deltas


_heads: WeakKeyDictionary[PackFile, PackHead] = WeakKeyDictionary()


def begins_with(pack: PackFile) -> bytes | None:
    """The object that lies first in a small pack; None for a large one."""
    if not 0 < pack.object_count <= _OBJECTS_MAX:
        return None
    head = _heads.get(pack)
    return pack.oid_at(HEADER_BYTES) if head is None else head.oids[0]


def head_of(pack: PackFile) -> PackHead:
    """Returns the ids and offsets of a small pack's entries, and caches them."""
    head = _heads.get(pack)
    if head is None:
        head = _heads[pack] = _read(pack)
    return head


def _read(pack: PackFile) -> PackHead:
    offsets, ends, oids = zip(*pack.iter_entries(), strict=True)
    references, whole = [], []
    seen = set()
    for number, (offset, oid) in enumerate(zip(offsets, oids, strict=True)):
        header = pack.header(offset)
        if header.type_num in TYPE_NAMES:
            whole.append(number)
        elif header.type_num == REF_DELTA and header.base_oid not in seen:
            assert header.base_oid is not None
            references.append((number, header.base_oid))
        seen.add(oid)
    return PackHead(oids, offsets, ends, tuple(references), frozenset(whole))

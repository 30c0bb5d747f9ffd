"""The table of the object types of a pack's entries, deltas included.

Partial clones and the other tables of a pack use it. Building it takes about a microsecond per
entry, and it is kept while the pack is open.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import OFS_DELTA, REF_DELTA, PackFile

_types: WeakKeyDictionary[PackFile, bytes] = WeakKeyDictionary()


def entry_types(objects: PackSet, pack: PackFile) -> bytes:
    """Types (1-4) of the entries of a pack of `objects`, in the order of the file. A delta is what
    its base is."""
    types = _types.get(pack)
    if types is None:
        types = _types[pack] = _find(objects, pack)
    return types


def _find(objects: PackSet, pack: PackFile) -> bytes:
    by_offset: dict[int, int] = {}
    header_of = pack.header
    for offset in pack.iter_offsets():
        kind, _, base_offset, _, _ = header_of(offset)
        if kind == OFS_DELTA and base_offset is not None:
            kind = by_offset[base_offset]
        elif kind == REF_DELTA:
            kind = objects.type_at(pack, offset)
        by_offset[offset] = kind
    return bytes(by_offset.values())

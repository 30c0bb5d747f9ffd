"""The table of the object types of a pack's entries, deltas included.

Partial clones and the other tables of a pack use it. A large pack has it in a derived file
(`storage/packs/entry_table.py`). Otherwise it takes a few microseconds per entry, and it is kept
while the pack is open.
"""

from weakref import WeakKeyDictionary

from quorepo.storage.disk.layout import ENTRIES_KIND, GroupLayout
from quorepo.storage.git.tables.derived import has_derived, stage_derived, write_derived
from quorepo.storage.packs.entry_table import TABLE_OBJECTS_MIN, encode_entries
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import OFS_DELTA, REF_DELTA, PackFile
from quorepo.storage.packs.shared_pack import SharedPack

_types: WeakKeyDictionary[SharedPack, bytes] = WeakKeyDictionary()


def entry_types(objects: PackSet, pack: PackFile) -> bytes:
    """Returns the object types (1-4) of the entries of a pack of `objects`, in order of offset. A
    delta has the type of its base.
    """
    types = _types.get(pack.shared)
    if types is None:
        stored = pack.entry_table().types
        types = _types[pack.shared] = _find(objects, pack) if stored is None else bytes(stored)
        pack.shared.account_memory(len(types))
    return types


def stage_entry_table(layout: GroupLayout, pack: PackFile, types: bytes) -> None:
    """Writes the reverse index of a pack in quarantine, if the pack is large."""
    if pack.object_count >= TABLE_OBJECTS_MIN:
        content = encode_entries(pack.digest, pack.entry_table(), types)
        stage_derived(layout, pack.digest, ENTRIES_KIND, content)


def write_entry_table(objects: PackSet, pack: PackFile) -> None:
    """Writes the reverse index of a large stored pack, unless the pack has an intact one."""
    if pack.object_count < TABLE_OBJECTS_MIN:
        return

    # The open table may come from the file of another fork.
    if pack.entry_table().types is None or not has_derived(pack, ENTRIES_KIND):
        content = encode_entries(pack.digest, pack.entry_table(), entry_types(objects, pack))
        if pack.is_sound():
            write_derived(pack, ENTRIES_KIND, content)


def _find(objects: PackSet, pack: PackFile) -> bytes:
    types = bytearray()
    header_of, number_at = pack.header, pack.number_at
    for offset in pack.iter_offsets():
        kind, _, base_offset, _, _ = header_of(offset)
        if kind == OFS_DELTA and base_offset is not None:
            kind = types[number_at(base_offset)]
        elif kind == REF_DELTA:
            kind = objects.type_at(pack, offset)
        types.append(kind)
    return bytes(types)

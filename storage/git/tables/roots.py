"""Finds and caches a pack's roots: the objects that no other object in it refers to
(`pack_roots.py`).

They are kept in the derived file `objects/info/quorepo-<digest of the pack>.roots` (`derived.py`).
The push that brings the pack writes it, and it is made again if it is missing or damaged.
"""

from dataclasses import replace
from weakref import WeakKeyDictionary

from quorepo.storage.disk.layout import ROOTS_KIND
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import parse_commit
from quorepo.storage.git.tables.commit_reader import CommitReader, tree_entry_pattern
from quorepo.storage.git.tables.derived import has_derived, read_derived, write_derived
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.packs.pack_memory import ID_BYTES
from quorepo.storage.packs.pack_roots import (
    PackRoots,
    decode_roots,
    encode_roots,
    roots_of,
)
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TAG, TREE, PackFile

_roots: WeakKeyDictionary[PackFile, PackRoots] = WeakKeyDictionary()


def has_roots(pack: PackFile) -> bool:
    """Returns whether the list of a pack's roots (the objects that nothing else in it refers to) is
    already in memory or on disk.
    """
    return pack in _roots or has_derived(pack, ROOTS_KIND)


def pack_roots(objects: PackSet, pack: PackFile) -> PackRoots:
    """Returns a pack's roots, the objects that no other object in it refers to, read from their
    file or computed from all its trees.
    """
    roots = _roots.get(pack)
    if roots is not None:
        return roots

    stored = None
    if (content := read_derived(pack, ROOTS_KIND)) is not None:
        stored = decode_roots(content[:], pack.digest, pack.object_format.hash_bytes)
    roots = stored or find_roots(objects, pack)
    if roots.is_usable and roots.has_ref_deltas is None:  # also in a file of an older release
        roots = replace(roots, has_ref_deltas=pack.has_ref_deltas())

    if roots is not stored and pack.is_sound():
        write_derived(pack, ROOTS_KIND, encode_roots(pack.digest, roots))
    _roots[pack] = roots
    pack.account_memory(ID_BYTES * (len(roots.commits) + len(roots.tags)))
    return roots


def merged_roots(packs: PackSet) -> PackRoots:
    """Returns the roots of the pack that merging `packs` would produce: the objects that no other
    object in it refers to. A large closed pack is not read again.
    """
    largest = max(packs.packs, key=lambda pack: pack.object_count)
    known = pack_roots(packs, largest)
    roots = dict.fromkeys(known.commits, COMMIT) | dict.fromkeys(known.tags, TAG)
    referred: set[bytes] = set()
    for pack in packs.packs:
        if pack is largest and known.is_usable:
            continue
        more, kinds = _references(packs, pack)
        referred |= more
        new = (oid for oid in pack.iter_oids() if not known.is_usable or largest.find(oid) is None)
        roots.update((oid, kinds.get(oid, 0)) for oid in new if oid not in referred)
    roots = {oid: kind for oid, kind in roots.items() if oid not in referred}
    for pack in packs.packs:  # not `oid in packs`, which searches pack after pack for each id
        referred.difference_update(pack.iter_oids())
    return PackRoots(False) if referred else roots_of(roots)


def find_roots(objects: PackSet, pack: PackFile) -> PackRoots:
    """Finds the objects of a pack that none of its others refers to. Reads all its trees and
    commits, which must be among `objects`."""
    referred, kinds = _references(objects, pack)
    roots = {oid: kinds.get(oid, 0) for oid in pack.iter_oids() if oid not in referred}
    is_closed = len(referred) + len(roots) == pack.object_count
    return roots_of(roots) if is_closed else PackRoots(False)


def _references(objects: PackSet, pack: PackFile) -> tuple[set[bytes], dict[bytes, int]]:
    """All that the objects of a pack refer to, and which of them are commits and tags."""
    referred: set[bytes] = set()
    width = objects.object_format.hash_bytes
    entries = tree_entry_pattern(width).findall
    tags = CommitReader(PackSet([pack], objects.object_format))  # searches no other pack
    kinds: dict[bytes, int] = {}
    for offset, kind in zip(pack.iter_offsets(), entry_types(objects, pack), strict=True):
        if kind == TREE:
            content = objects.get_at(pack, offset)[1]
            referred.update(oid for mode, oid in entries(content) if KIND_OF[mode] != COMMIT)
        elif kind == TAG:
            oid = pack.oid_at(offset)
            kinds[oid] = kind
            referred.add(tags.tag_target(oid))
        elif kind == COMMIT:
            oid = pack.oid_at(offset)
            kinds[oid] = kind
            # Not by the graph: `objects` may be a part of the repository, and generations that
            # were counted without the other packs would be stored wrong.
            commit = parse_commit(objects.get_at(pack, offset)[1], oid, width)
            referred.add(commit.tree)
            referred.update(commit.parents)
    return referred, kinds

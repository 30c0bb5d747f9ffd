"""Finds the objects that a repository needs: all that its current and recent refs reach.

A prune removes the others, which are called *dead*. This module also checks whether later pushes
need a dead object again, and finds the pointers that keep LFS files. The walk is iterative and
takes about 100 bytes per retained object.
"""

from collections.abc import Collection, Container, Iterable, Iterator

from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import tree_entry_pattern
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE, PackFile

# Where commits and tags name other objects.
_HEADERS = {COMMIT: (b"tree ", b"parent "), TAG: (b"object ",)}


def retained_objects(
    packs: PackSet, tips: Iterable[bytes], recent: Iterable[bytes], kept: PackSet
) -> set[bytes]:
    """Returns the objects that a prune must keep: all that are reachable from `tips`, from those of
    `recent` that exist, and from the packs `kept`.

    `recent` are earlier values of refs, which a shorter grace time may have pruned before. Raises
    DamagedPack when anything else that is reached is not stored.
    """
    retained: set[bytes] = set()
    pending: list[bytes] = list(tips)
    pending += [oid for oid in recent if oid in packs]
    for pack in kept.packs:
        pending += pack.iter_oids()
    walk = _Walk(packs, retained)
    while pending:
        oid = pending.pop()
        if oid not in retained:
            retained.add(oid)
            pending += walk.references(oid)
    return retained


def dead_bytes(pack: PackFile, retained: Container[bytes]) -> int:
    """Returns the stored size of a pack's objects that are not in `retained`."""
    return sum(end - offset for offset, end, oid in pack.iter_entries() if oid not in retained)


def find_needed_pruned_object(
    packs: PackSet, gone: Container[bytes], roots: Iterable[bytes], new: Iterable[PackFile]
) -> bytes | None:
    """Returns a pruned object (`gone`) that is among `roots`, or that a pack of `new` holds or
    refers to; None if there is none.

    Nothing else is read. That suffices if the other packs and roots reach nothing in `gone`,
    because any path to a pruned object must then enter `gone` directly from a new root or pack.
    """
    for oid in roots:
        if oid in gone:
            return oid
    entries = tree_entry_pattern(packs.object_format.hash_bytes)
    found: list[bytes]
    for pack in new:
        for offset, _, oid in pack.iter_entries():
            if oid in gone:
                return oid
            if packs.type_at(pack, offset) == BLOB:
                continue
            type_num, content = packs.get_at(pack, offset)
            if type_num == TREE:
                found = [oid for mode, oid in entries.findall(content) if KIND_OF[mode] != COMMIT]
            else:
                found = _header_ids(content, _HEADERS[type_num])
            for needed in found:
                if needed in gone:
                    return needed
    return None


def pointers_to(files: Collection[bytes], packs: PackSet) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yields (pack digest, blob id, LFS oid) for each stored pointer to one of these LFS files.

    Reads every small blob.
    """
    for pack in packs.packs if files else ():
        for offset, _, oid in pack.iter_entries():
            pointer = pointer_at(packs, pack, offset)
            if pointer is not None and pointer.oid in files:
                yield pack.digest, oid, pointer.oid


def pointer_at(packs: PackSet, pack: PackFile, offset: int) -> Pointer | None:
    """Parses the pack entry at `offset` as an LFS pointer; returns None if it is not one."""
    if packs.size_at(pack, offset) in POINTER_BYTES and packs.type_at(pack, offset) == BLOB:
        return parse_pointer(packs.get_at(pack, offset)[1])
    return None


class _Walk:
    def __init__(self, packs: PackSet, retained: set[bytes]) -> None:
        self._packs = packs
        self._retained = retained
        self._entries = tree_entry_pattern(packs.object_format.hash_bytes)

    def references(self, oid: bytes) -> list[bytes]:
        """Returns the objects to walk after this one, and retains a tree's blobs immediately."""
        located = self._packs.locate(oid)
        if located is None:
            raise DamagedPack(f"object {oid.hex()} is referred to and not stored")
        if self._packs.type_at(*located) == BLOB:
            return []
        type_num, content = self._packs.get_at(*located)
        if type_num == TREE:
            return self._tree(content)
        return _header_ids(content, _HEADERS[type_num])

    def _tree(self, content: bytes) -> list[bytes]:
        retained = self._retained
        trees = []
        for mode, oid in self._entries.findall(content):
            kind = KIND_OF[mode]
            if kind == COMMIT or oid in retained:
                continue
            if kind == TREE:
                trees.append(oid)
            elif oid in self._packs:
                retained.add(oid)
            else:
                raise DamagedPack(f"object {oid.hex()} is referred to and not stored")
        return trees


def _header_ids(content: bytes, names: tuple[bytes, ...]) -> list[bytes]:
    """Returns the object ids in these headers of a commit or tag."""
    found = []
    for line in content.split(b"\n\n", 1)[0].split(b"\n"):
        for name in names:
            if line.startswith(name):
                found.append(bytes.fromhex(line[len(name) :].decode("ascii")))
    return found

"""Builds the table of the objects that each commit of a pack changed (`pack_changes.py`).

It compares each commit's trees with those of all its parents, in whichever pack they are. It reads
every tree of the pack once, about 50 µs each, so it belongs in a merge or a background job.
"""

from array import array
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import chain

from quorepo.storage.disk.layout import CHANGES_KIND
from quorepo.storage.git.objects.tree_deltas import Entry
from quorepo.storage.git.objects.tree_entries import TreeEntries, version_kind
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import Commit, commit_graph_of, read_commit
from quorepo.storage.git.tables.derived import write_derived
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.git.tables.pack_changes import (
    ANY_PATH,
    COMPLETE,
    EXHAUSTIVE,
    INCOMPLETE,
    NOTHING,
    ChangeTables,
    encode_changes,
    path_hash,
)
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TREE, TYPE_NAMES, PackFile

_PROGRESS_EVERY = 1000
_NUMBERS_KEPT = 100_000
_PATHS_MAX = 512  # of one commit, as in the changed-path filters of git


def write_pack_changes(
    objects: PackSet, pack: PackFile, progress: Callable[[str], None] = lambda text: None
) -> None:
    """Builds and stores the derived file that lists which objects each commit of a pack changed. It
    stores nothing unless the pack has correct checksums.
    """
    content = build_pack_changes(objects, pack, progress)
    if pack.is_sound():
        write_derived(pack, CHANGES_KIND, content)


def build_pack_changes(objects: PackSet, pack: PackFile, progress: Callable[[str], None]) -> bytes:
    """Returns the content of a pack's table of changes. Raises DamagedPack if an object of another
    pack has a wrong hash.
    """
    return encode_changes(pack, _Builder(objects, pack).build(progress))


def _number_of(pack: PackFile, oid: bytes) -> int:
    offset = pack.find(oid)
    return NOTHING if offset is None else pack.number_at(offset)


class _CheckedOutside(PackSet):
    """A pack set that verifies the hash of each object that it reads from any pack but `pack`.

    Building the table of changes for `pack` reads only a few commits and trees from the other
    packs. Those may be too large to checksum in full each time a table is built.
    """

    def __init__(self, objects: PackSet, pack: PackFile) -> None:
        super().__init__(objects.packs, objects.object_format, objects._cache, objects._list)
        self._own = pack

    def get(self, oid: bytes) -> tuple[int, bytes]:
        pack, offset = self.located(oid)
        kind, content = self.get_at(pack, offset)
        if pack is not self._own and self.object_format.object_id(TYPE_NAMES[kind], content) != oid:
            raise pack.damaged(offset, f"this is not object {oid.hex()}")
        return kind, content


class _SharedDifferences(TreeEntries):
    """Compares each pair of trees once. A commit's paths and its objects need the same pairs."""

    def __init__(self, objects: PackSet) -> None:
        super().__init__(objects)
        self.known: dict[tuple[bytes, bytes], tuple[set[Entry], set[Entry]]] = {}

    def difference(self, tree: bytes, base: bytes) -> tuple[set[Entry], set[Entry]]:
        """Keeps a result for the second call only, whose caller may change it."""
        found = self.known.pop((tree, base), None)
        if found is None:
            found = self.known[tree, base] = super().difference(tree, base)
            return set(found[0]), found[1]
        return found


class _Builder:
    def __init__(self, objects: PackSet, pack: PackFile) -> None:
        self._objects = objects
        self._pack = pack
        self._graph = commit_graph_of(objects, pack)
        self._checked = _CheckedOutside(objects, pack)
        self._trees = _SharedDifferences(self._checked)
        self._tables = ChangeTables()
        # Not a table of all ids, which would take 150 bytes for each.
        self._number = lru_cache(_NUMBERS_KEPT)(partial(_number_of, pack))

    def build(self, progress: Callable[[str], None]) -> ChangeTables:
        """Builds the tables of what each commit of the pack changed."""
        tables = self._tables
        self._describe_entries()
        oids = self._graph.oids()
        commits = list(map(self._commit, oids))
        order = sorted(range(len(oids)), key=lambda place: (commits[place].generation, place))
        tables.ranks = array("I", bytes(4 * len(oids)))
        for rank, place in enumerate(order):
            tables.ranks[place] = rank
        ranks = dict(zip(oids, tables.ranks, strict=True))
        tables.first = array("I", [NOTHING]) * self._pack.object_count
        for rank, place in enumerate(order):
            self._add(rank, oids[place], commits[place], ranks)
            if rank % _PROGRESS_EVERY == 0:
                progress(f"Comparing commits: {rank}/{len(order)}")
        tables.starts.append(len(tables.entries))
        tables.path_starts.append(len(tables.paths))
        return tables

    def _commit(self, oid: bytes) -> Commit:
        return self._graph.get(oid) or read_commit(self._checked, oid)

    def _describe_entries(self) -> None:
        """Adds the type, offset and delta base of every pack entry to the tables."""
        pack = self._pack
        self._tables.types += entry_types(self._objects, pack)
        self._tables.offsets.extend(pack.iter_offsets())
        self._tables.offsets.append(pack.entries_end)
        for header in map(pack.header, pack.iter_offsets()):
            base = NOTHING
            if header.base_offset is not None:
                base = pack.number_at(header.base_offset)
            elif header.base_oid is not None:
                base = self._number(header.base_oid)
            self._tables.bases.append(base)

    def _add(self, rank: int, oid: bytes, commit: Commit, ranks: dict[bytes, int]) -> None:
        tables = self._tables
        parents = [ranks[parent] for parent in commit.parents if parent in ranks]
        tables.parents.append(parents[0] if parents else NOTHING)
        for parent in parents[1:]:
            tables.extras.extend((rank, parent))
        tables.starts.append(len(tables.entries))
        bases = [self._commit(parent).tree for parent in commit.parents]
        tables.path_starts.append(len(tables.paths))
        tables.paths.extend(self._paths(commit.tree, bases[0]) if bases else [ANY_PATH])
        changed, is_exhaustive = self._changed(commit.tree, bases)
        self._trees.known.clear()
        numbers = list(map(self._number, changed))
        if NOTHING in numbers:
            tables.complete.append(INCOMPLETE)
            return

        tables.complete.append(EXHAUSTIVE if is_exhaustive else COMPLETE)
        tables.entries.append(self._number(oid))
        tables.earlier.append(NOTHING)
        for number, before in zip(numbers, changed.values(), strict=True):
            tables.entries.append(number)
            tables.earlier.append(NOTHING if before is None else self._number(before))
        for number in tables.entries[tables.starts[-1] :]:
            if tables.first[number] == NOTHING:
                tables.first[number] = rank

    def _changed(
        self, root: bytes, bases: Sequence[bytes]
    ) -> tuple[dict[bytes, bytes | None], bool]:
        """Maps each object below `root` that no base has at that path to the object it replaces.
        The value is None if it replaces nothing, or if it is a file that is new at several paths.

        Also returns whether each new tree is at only one path.
        """
        found: dict[bytes, bytes | None] = {}
        pending = [(root, bases)]
        is_exhaustive = True
        while pending:
            tree, bases = pending.pop()
            if tree in bases:
                continue
            if tree in found:
                is_exhaustive = False
                continue
            found[tree] = bases[0] if bases else None
            changed, replaced = self._trees.compared(tree, bases)
            for mode, name, oid in changed:
                kind = KIND_OF[mode]
                if kind == COMMIT:
                    continue
                sort = version_kind(mode)
                same_path = [base for was, base in replaced.get(name, ()) if was == sort]
                if kind == TREE:
                    pending.append((oid, same_path))
                else:
                    found[oid] = same_path[0] if same_path and oid not in found else None
        return found, is_exhaustive

    def _paths(self, root: bytes, base: bytes) -> list[int]:
        """The hashes of the files and folders that differ between two trees."""
        found: list[int] = []
        pending: list[tuple[bytes, list[bytes]]] = [(b"", [root, base])]
        while pending:
            folder, trees = pending.pop()
            if len(trees) == 2:
                entries = [*chain(*self._trees.difference(*trees))]
            else:  # the folder is new or gone
                entries = self._trees.read(trees[0])
            below: dict[bytes, list[bytes]] = {name: [] for _, name, _ in entries}
            for mode, name, oid in entries:
                if KIND_OF[mode] == TREE:
                    below[name].append(oid)
            found += [path_hash(folder + name) for name in below]
            if len(found) > _PATHS_MAX:
                return [ANY_PATH]
            pending += [(folder + name + b"/", oids) for name, oids in below.items() if oids]
        return sorted(found)

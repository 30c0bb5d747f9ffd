"""Groups the objects of packs that are being merged by the refs that reach them, like git's delta
islands.

A clone takes the default branch, or all branches and tags. It must encode an object again if the
base of its delta is not among those. So a base belongs to the island of its delta, or to a lower
one. Only the commits of the merged packs count, and a wrong island costs only time or bytes.
"""

import math
import time
from collections.abc import Iterator, Sequence
from typing import Final

from quorepo.storage.git.objects.deltas import DELTA_OBJECT_BYTES_MAX
from quorepo.storage.git.objects.tree_entries import TreeEntries, version_kind
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import commit_graph_of
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.pack_changes import NOTHING, pack_changes
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, TREE, PackFile

HEAD, BRANCHES, OTHERS = range(3)

# A pack is tangled if a clone lacks the bases of so many of the objects that it takes from it.
_TANGLED_OBJECTS_MIN: Final = 200
_TANGLED_PART_MIN: Final = 0.03
_RANKS_AT_ONCE: Final = 1000  # bounds the memory


class Islands:
    """Assigns each object to a delta island: the default branch, other branches and tags, or the
    rest.
    """

    def __init__(
        self,
        objects: PackSet,
        packs: Sequence[PackFile],
        head: bytes | None,
        branches: Sequence[bytes],
        cpu_s_max: float = math.inf,
    ) -> None:
        """`objects` is the whole repository, and `branches` are its branches' and tags' values.

        If trees are still to be read after `cpu_s_max`, all objects count as one island.
        """
        self._deadline_s = time.thread_time() + cpu_s_max
        self._largest = max(packs, key=lambda pack: pack.object_count)
        self._objects = objects
        self._by_number = bytearray([OTHERS]) * self._largest.object_count
        self._by_oid: dict[bytes, int] = {}  # of the other packs
        reader = CommitReader(objects)
        commits = {pack: commit_graph_of(objects, pack).oids() for pack in packs}
        self.of_commit = {oid: OTHERS for oids in commits.values() for oid in oids}
        for island, tips in ((BRANCHES, branches), (HEAD, [head] if head else [])):
            self.of_commit |= dict.fromkeys(_reached(reader, tips, list(self.of_commit)), island)
        self._is_single = len(set(self.of_commit.values())) <= 1
        for island in () if self._is_single else (BRANCHES, HEAD):  # the lower one overwrites
            for pack, oids in commits.items():
                own = [oid for oid in oids if self.of_commit[oid] == island]
                self._mark_changes(reader, pack, own, island)
        self.is_tangled = not self._is_single and self._has_many_crossings()

    def of(self, oid: bytes) -> int:
        """Returns an object's delta island: whether the default branch, another branch or tag, or
        neither reaches it.
        """
        offset = self._largest.find(oid)
        if offset is None:
            return self._by_oid.get(oid, OTHERS)
        return self._by_number[self._largest.number_at(offset)]

    def allows(self, oid: bytes, base: bytes) -> bool:
        """Returns whether the delta islands allow storing an object as a delta against `base`."""
        if self._is_single or (island := self.of(oid)) == OTHERS or self.of(base) <= island:
            return True
        return self._is_too_large(oid)

    def _is_too_large(self, oid: bytes) -> bool:
        """Returns whether an object is too large for a new delta, so that it keeps its stored
        one.
        """
        return self._objects.object_size(oid) > DELTA_OBJECT_BYTES_MAX

    def _mark_changes(
        self, reader: CommitReader, pack: PackFile, commits: list[bytes], island: int
    ) -> None:
        """Marks these commits, the objects that they changed, and the versions that those replaced.

        The latter are the bases that thin packs were completed with.
        """
        table = pack_changes(self._objects, pack)
        trees = TreeEntries(self._objects)

        ranks = []  # of the commits whose changes the table has
        unknown = []  # the other commits, whose trees must be compared
        for oid in commits:
            rank = table.rank(oid) if table else None
            if table and rank is not None and table.is_complete(rank):
                ranks.append(rank)
            else:
                unknown.append(oid)

        for commit in sorted(unknown, key=lambda oid: -reader.get(oid).generation):
            if time.thread_time() > self._deadline_s:
                self._is_single = True  # incomplete marks would forbid good bases
                return
            for oid in _changed(reader, trees, commit):
                self._mark(oid, island)

        if table is None:
            return
        ranks.sort()
        for start in range(0, len(ranks), _RANKS_AT_ONCE):
            changed = table.changed(ranks[start : start + _RANKS_AT_ONCE])
            for number in {*changed, *changed.values()} - {NOTHING}:
                if pack is self._largest:
                    self._by_number[number] = island
                else:
                    self._mark(pack.oid_numbered(number), island)

    def _mark(self, oid: bytes, island: int) -> None:
        offset = self._largest.find(oid)
        if offset is None:
            self._by_oid[oid] = island
        else:
            self._by_number[self._largest.number_at(offset)] = island

    def _has_many_crossings(self) -> bool:
        """Returns whether a clone of the default branch, or of all branches and tags, would lack
        the bases of many deltas in the largest pack.
        """
        pack, islands = self._largest, self._by_number
        table = pack_changes(self._objects, pack)
        taken = islands.count(HEAD), len(islands) - islands.count(OTHERS)
        allowed = [max(_TANGLED_OBJECTS_MIN, _TANGLED_PART_MIN * count) for count in taken]
        for number, base in enumerate(table.bases if table else _bases(pack)):
            is_crossing = base != NOTHING and islands[base] > islands[number]
            if is_crossing and not self._is_too_large(pack.oid_numbered(number)):
                for clone in range(islands[number], islands[base]):
                    allowed[clone] -= 1
                if min(allowed) <= 0:
                    return True
        return False


def _bases(pack: PackFile) -> Iterator[int]:
    """Yields the number of each entry's base, or NOTHING."""
    for header in map(pack.header, pack.iter_offsets()):
        offset = pack.find(header.base_oid) if header.base_oid else header.base_offset
        yield NOTHING if offset is None else pack.number_at(offset)


def _reached(reader: CommitReader, tips: Sequence[bytes], commits: list[bytes]) -> list[bytes]:
    """Returns those of `commits` that `tips` reach."""
    largest = max(reader.objects.packs, key=lambda pack: pack.object_count)
    table = pack_changes(reader.objects, largest)
    if table and not table.is_closed:
        table = None
    floor = min((reader.get(oid).generation for oid in commits), default=0)
    seen: set[bytes] = set()
    ranks = []
    pending = reader.roots(tips).commits if commits else []
    while pending:
        if (oid := pending.pop()) in seen:
            continue
        seen.add(oid)
        if table and (rank := table.rank(oid)) is not None:
            ranks.append(rank)
        elif (commit := reader.get(oid)).generation > floor:
            pending += commit.parents
    if table:
        marks = table.ancestors(ranks)
        seen.update(oid for oid in commits if (rank := table.rank(oid)) is not None and marks[rank])
    return [oid for oid in commits if oid in seen]


def _changed(reader: CommitReader, trees: TreeEntries, oid: bytes) -> Iterator[bytes]:
    """Yields a commit, and both versions of each tree and file that differs from all parents."""
    yield oid
    commit = reader.get(oid)
    pending = [(TREE, commit.tree, [reader.get(parent).tree for parent in commit.parents])]
    seen = set()
    while pending:
        kind, oid, earlier = pending.pop()
        if oid in seen or oid in earlier:
            continue
        seen.add(oid)
        yield from (oid, *earlier[:1])
        if kind == TREE:
            changed, replaced = trees.compared(oid, earlier)
            for mode, name, entry in changed:
                if KIND_OF[mode] in (TREE, BLOB):
                    before = [
                        one for was, one in replaced.get(name, ()) if was == version_kind(mode)
                    ]
                    pending.append((KIND_OF[mode], entry, before))

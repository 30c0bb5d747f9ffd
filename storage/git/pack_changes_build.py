"""Making the table of what every commit of a pack changed (`pack_changes.py`).

Owns the comparison of each commit's trees with those of all its parents, wherever they lie. It
reads every tree of the pack once, about 50 µs each, so it belongs into a background job. Must not
know when that is run.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence

from quorepo.storage.disk.layout import CHANGES_KIND
from quorepo.storage.git.commit_graph import Commit, commit_graph_of
from quorepo.storage.git.commit_reader import CommitReader
from quorepo.storage.git.derived import write_derived
from quorepo.storage.git.entry_types import entry_types
from quorepo.storage.git.pack_changes import (
    NOTHING,
    ChangeTables,
    encode_changes,
)
from quorepo.storage.git.tree_entries import TreeEntries, sort_of
from quorepo.storage.git.tree_modes import KIND_OF
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TREE, PackFile

_PROGRESS_EVERY = 1000


def write_pack_changes(
    objects: PackSet, pack: PackFile, progress: Callable[[str], None] = lambda text: None
) -> None:
    """Makes the file of one pack of `objects`."""
    tables = _Builder(objects, pack).build(progress)
    write_derived(pack, CHANGES_KIND, encode_changes(pack, tables))


class _Builder:
    def __init__(self, objects: PackSet, pack: PackFile) -> None:
        self._objects = objects
        self._pack = pack
        self._reader = CommitReader(objects)
        self._trees = TreeEntries(objects)
        self._tables = ChangeTables()
        self._numbers: dict[bytes, int] = {}

    def build(self, progress: Callable[[str], None]) -> ChangeTables:
        """All tables."""
        tables = self._tables
        self._number_entries()
        oids = commit_graph_of(self._objects, self._pack).oids()
        commits = [self._reader.get(oid) for oid in oids]
        order = sorted(range(len(oids)), key=lambda place: (commits[place].generation, place))
        tables.ranks = array("I", bytes(4 * len(oids)))
        for rank, place in enumerate(order):
            tables.ranks[place] = rank
        ranks = dict(zip(oids, tables.ranks, strict=True))
        tables.first = array("I", [NOTHING]) * len(self._numbers)
        for rank, place in enumerate(order):
            self._add(rank, oids[place], commits[place], ranks)
            if rank % _PROGRESS_EVERY == 0:
                progress(f"Comparing commits: {rank}/{len(order)}")
        tables.starts.append(len(tables.entries))
        return tables

    def _number_entries(self) -> None:
        """Numbers and types of all entries."""
        for number, (_offset, _end, oid) in enumerate(self._pack.iter_entries()):
            self._numbers[oid] = number
        self._tables.types += entry_types(self._objects, self._pack)

    def _add(self, rank: int, oid: bytes, commit: Commit, ranks: dict[bytes, int]) -> None:
        tables = self._tables
        parents = [ranks[parent] for parent in commit.parents if parent in ranks]
        tables.parents.append(parents[0] if parents else NOTHING)
        for parent in parents[1:]:
            tables.extras.extend((rank, parent))
        tables.starts.append(len(tables.entries))
        bases = [self._reader.get(parent).tree for parent in commit.parents]
        changed = self._changed(commit.tree, bases)
        numbers = [self._numbers.get(changed_oid) for changed_oid in changed]
        is_complete = None not in numbers
        tables.complete.append(is_complete)
        if not is_complete:
            return
        tables.entries.append(self._numbers[oid])
        tables.earlier.append(NOTHING)
        for number, before in zip(numbers, changed.values(), strict=True):
            assert number is not None
            tables.entries.append(number)
            tables.earlier.append(NOTHING if before is None else self._numbers.get(before, NOTHING))
        for number in tables.entries[tables.starts[-1] :]:
            if tables.first[number] == NOTHING:
                tables.first[number] = rank

    def _changed(self, root: bytes, bases: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """What no base has at the same path, each with what a base has there instead; a file that
        is new at several paths with None."""
        found: dict[bytes, bytes | None] = {}
        pending = [(root, bases)]
        while pending:
            tree, bases = pending.pop()
            if tree in found or tree in bases:
                continue
            found[tree] = bases[0] if bases else None
            changed, replaced = self._trees.compared(tree, bases)
            for mode, name, oid in changed:
                kind = KIND_OF[mode]
                if kind == COMMIT:
                    continue
                sort = sort_of(mode)
                same_path = [base for was, base in replaced.get(name, ()) if was == sort]
                if kind == TREE:
                    pending.append((oid, same_path))
                else:
                    found[oid] = same_path[0] if same_path and oid not in found else None
        return found

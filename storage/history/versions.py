"""Finds the commit that introduced a version of a file, and the versions in its parents.

It skips unrelated commits by a pack's table of changes, and reads trees where the pack has no
table. Must not know lines.
"""

from __future__ import annotations

from quorepo.storage.git.tables.pack_changes import NOTHING, PackChanges, pack_changes, path_hash
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import PackFile

_REMEMBERED_OF = 16  # the first and every 16th commit that leaves a file as it is
_STEPS_OF_ONE = 4  # commits that leave the file as it is cost as much as reading one tree


class Versions:
    """Finds the commit that introduced a file's version, and the prior version, for one query."""

    def __init__(self, history: History) -> None:
        self._history = history
        objects = history.objects
        # Only of packs whose commits have all that is theirs in the same pack: so what none of them
        # brought is not there, and what one alone brought is from there.
        self._tables = [
            _Table(pack, changes)
            for pack in objects.packs
            if (changes := pack_changes(objects, pack)) is not None and changes.is_closed
        ]

    def at(self, commit: bytes, path: bytes) -> tuple[bytes, bytes] | None:
        """(mode, id) of what lies at a path in a commit; None when nothing does."""
        return self._history.found_at(self._history.commit(commit).tree, path)

    def since(self, commit: bytes, path: bytes, blob: bytes) -> bytes:
        """Returns the commit that introduced `blob` at `path`. Like git, it walks back from
        `commit`, always to the first parent that has the same blob there."""
        for table in self._tables:
            rank = table.rank(commit)
            if rank is not None:
                return self._since_by_table(table, rank, path, blob)
        return self._walked(commit, path, blob)

    def before(self, commit: bytes, blob: bytes) -> tuple[bytes, bytes] | None:
        """Returns the commit's only parent and the previous version of `blob` in it. Returns None
        if there is none, or if the tables of changes cannot tell."""
        for table in self._tables:
            rank = table.rank(commit)
            if rank is not None:
                parents = table.changes.parents(rank)
                number = table.changes.before(rank, table.number(blob))
                if len(parents) != 1 or number == NOTHING:
                    return None
                return table.commit(parents[0]), table.oid(number)
        return None

    def _since_by_table(self, table: _Table, rank: int, path: bytes, blob: bytes) -> bytes:
        changes = table.changes
        bringing = list(changes.brought_by(table.number(blob), rank))
        if len(bringing) == 1:
            return table.commit(bringing[0])  # every way leads to it
        hashes = frozenset([path_hash(path)])
        while True:
            self._history.spend(1 / _STEPS_OF_ONE)
            rank = changes.back_to(bringing, rank)
            if not changes.may_change(rank, hashes):
                rank = changes.parents(rank)[0]
                continue
            for parent in changes.parents(rank):
                found = self.at(table.commit(parent), path)
                if found is not None and found[1] == blob:
                    rank = parent
                    break
            else:
                return table.commit(rank)

    def _walked(self, oid: bytes, path: bytes, blob: bytes) -> bytes:
        history = self._history
        since = history.unchanged_since(path)
        top, *below = path.split(b"/")
        commit = history.commit(oid)
        found = history.tree(commit.tree)[top]
        passed: list[bytes] = []
        while oid not in since:
            passed.append(oid)
            if len(passed) % _STEPS_OF_ONE == 0:
                history.spend()
            for parent in commit.parents:
                before = history.commit(parent)
                there = history.tree(before.tree).get(top)
                if there == found or (there and history.same_at(found, there, below)):
                    oid, commit, found = parent, before, there
                    break
            else:
                break
            if any(table.rank(oid) is not None for table in self._tables):
                oid = self.since(oid, path, blob)
                break
        oid = since.get(oid, oid)
        history.remember(path, passed[::_REMEMBERED_OF], oid)
        return oid


class _Table:
    """Wraps a pack's `PackChanges` table, and converts between object ids and its numbering."""

    def __init__(self, pack: PackFile, changes: PackChanges) -> None:
        self.pack = pack
        self.changes = changes
        self._ranks: dict[bytes, int | None] = {}
        self._numbers: dict[bytes, int] = {}

    def rank(self, commit: bytes) -> int | None:
        """Returns a commit's rank in the pack's table of changes; None if the pack lacks it."""
        if commit not in self._ranks:
            self._ranks[commit] = self.changes.rank(commit)
        return self._ranks[commit]

    def commit(self, rank: int) -> bytes:
        """The commit of a rank."""
        oid = self.pack.oid_numbered(self.changes.number(rank))
        self._ranks[oid] = rank
        return oid

    def oid(self, number: int) -> bytes:
        """Returns the object id of the pack entry with this number."""
        oid = self.pack.oid_numbered(number)
        self._numbers[oid] = number
        return oid

    def number(self, oid: bytes) -> int:
        """The number of an object that a commit of the pack has."""
        number = self._numbers.get(oid)
        if number is None:
            offset = self.pack.find(oid)
            assert offset is not None
            number = self._numbers[oid] = self.pack.number_at(offset)
        return number

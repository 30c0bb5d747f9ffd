"""Finds the commit that introduced a version of a file, and the versions in its parents.

It skips unrelated commits by a pack's table of changes, and reads trees where the pack has no
table.
"""

from quorepo.storage.git.objects.tree_modes import ModeAndId
from quorepo.storage.git.tables.pack_changes import NOTHING, path_hash
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.first_parents import (
    FirstParents,
    first_parent_walkers,
    walker_with,
)

_REMEMBERED_OF = 16  # the first and every 16th commit that leaves a file as it is
_STEPS_OF_ONE = 4  # commits that leave the file as it is cost as much as reading one tree


class Versions:
    """Finds, for a blame, the commit that introduced a version of a file, and the version before
    it.
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._lines = first_parent_walkers(history, only_closed=True)

    def at(self, commit: bytes, path: bytes) -> ModeAndId | None:
        """Returns (mode, id) of the entry at a path in a commit, or None."""
        return self._history.uncached_entry(self._history.commit(commit).tree, path)

    def since(self, commit: bytes, path: bytes, blob: bytes) -> bytes:
        """Returns the commit that introduced `blob` at `path`. Like git, it walks back from
        `commit`, always to the first parent that has the same blob there."""
        if found := walker_with(self._lines, commit):
            return self._since_by_table(*found, path, blob)
        return self._walked(commit, path, blob)

    def before(self, commit: bytes, blob: bytes) -> tuple[bytes, bytes] | None:
        """Returns the only parent of `commit`, and the id of the blob that `commit` replaced with
        `blob`. Returns None if there is none, or if the precomputed tables of changes do not record
        it.
        """
        if (found := walker_with(self._lines, commit)) is None:
            return None
        line, rank = found
        number = line.number(blob)
        assert number is not None  # the pack is closed
        earlier = line.table.before(rank, number)
        if earlier == NOTHING:
            return None
        return line.oid(line.table.parents(rank)[0]), line.oid_numbered(earlier)

    def _since_by_table(self, line: FirstParents, rank: int, path: bytes, blob: bytes) -> bytes:
        number = line.number(blob)
        assert number is not None  # the pack is closed
        lowest = line.table.first(number)
        if line.table.is_introduced_once(number, rank):
            return line.oid(lowest)  # every way leads to it

        hashes = frozenset([path_hash(path)])
        while rank != lowest:
            self._history.spend(1 / _STEPS_OF_ONE)
            rank = line.skip(rank, hashes)
            for parent in line.table.parents(rank):
                found = self.at(line.oid(parent), path) if parent >= lowest else None
                if found is not None and found[1] == blob:
                    rank = parent
                    break
            else:
                break
        return line.oid(rank)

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
            if walker_with(self._lines, oid):
                oid = self.since(oid, path, blob)
                break
        oid = since.get(oid, oid)
        history.record_unchanged(path, passed[::_REMEMBERED_OF], oid)
        return oid

"""Caches the renames on the target branch of a rebase or a landing, so that the merge of each
commit reads only the paths that the commit changes. git caches renames during a rebase too.
"""

import functools
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from posixpath import basename, dirname, join

from quorepo.storage.history.diff.changed_paths import Change, PathFilter, changed_paths
from quorepo.storage.history.history_source import History
from quorepo.storage.operations.moves import (
    Move,
    RenameBudget,
    find_moves,
    folders_above,
    folders_of,
)


class ExactPaths(PathFilter):
    """A path filter that matches exactly the given paths, and files that have the path of one of
    their parent folders.
    """

    def __init__(self, paths: Collection[bytes]) -> None:
        self._folders = {folder for path in paths for folder in folders_above(path)}
        self._files = self._folders.union(paths)

    def matches(self, path: bytes) -> bool:
        """Returns whether `path` is one of the filter's paths, or one of their parent folders."""
        return path in self._files

    def enters(self, folder: bytes) -> bool:
        """Returns whether a tree walk must descend into the folder."""
        return folder in self._folders


class TargetMoves:
    """The renames on the target branch of a rebase or a landing, between the trees `start` and
    `onto`, that affect the files which the replayed commits change.
    """

    def __init__(
        self, history: History, start: bytes, onto: bytes, changes: Iterable[Change]
    ) -> None:
        self._history, self._onto = history, onto
        self._budget = RenameBudget()
        self._diff = functools.lru_cache(2)(functools.partial(changed_paths, history))
        self.versions: dict[bytes, set[bytes | None]] = defaultdict(set)  # that the changes make
        edited, foreign = set[bytes](), set[bytes]()
        for change in changes:
            path, made = change.path, self.versions[change.path]
            if change.old and change.old.oid not in made and change.old.oid != self.at(start, path):
                foreign.add(path)  # a merge brought it in, so it may be another file
            if change.new:
                made.add(change.new.oid)
                edited.add(path)
        self.new_paths = self._find(start, onto, edited - foreign)

    def at(self, tree: bytes, path: bytes) -> bytes | None:
        """Returns the id of the file or folder at a path."""
        entry = self._history.entry(tree, path.split(b"/"))
        return entry[1] if entry else None

    def follow(self, before: bytes, after: bytes, paths: Collection[bytes]) -> dict[bytes, bytes]:
        """Maps each of `paths` that was renamed between the trees `before` and `after` to its
        current path on the branch onto which commits are rebased.
        """
        found = self._find(before, after, paths)
        # An empty file, or one of several equal files, goes with its neighbours.
        folders = {dirname(old): dirname(new) for old, new in found.items()}
        for old in paths:
            new = join(folders.get(dirname(old), dirname(old)), basename(old))
            if self.at(before, old) == self.at(after, new) and not self.at(before, new):
                found.setdefault(old, new)
        later = self._find(after, self._onto, found.values())
        return {old: later.get(new, new) for old, new in found.items()}

    def narrowed(
        self, ancestor: bytes, ours: bytes, theirs: bytes, changes: Sequence[Change]
    ) -> tuple[list[Change], dict[bytes, Move]] | None:
        """Returns only those changes and renames from `ancestor` to `ours` that affect the paths
        which one rebased commit `changes`, to speed up its three-way merge; None if the merge must
        compare the whole trees.
        """
        if self._may_leave_behind(ancestor, ours, theirs, changes):
            return None

        touched = {change.path: change for change in changes}
        only = ExactPaths([*touched, *filter(None, map(self.new_paths.get, touched))])
        mine = changed_paths(self._history, ancestor, ours, only)
        added = {change.path: change.new for change in mine if change.old is None}
        moves = {}
        for path in (c.path for c in mine if c.new is None and c.path in touched):
            new = added.pop(self.new_paths.get(path, b""), None)
            if new is None or touched[path].new is None:
                return None
            moves[path] = Move((new,), is_certain=True)
        return mine, moves

    def _may_leave_behind(
        self, ancestor: bytes, ours: bytes, theirs: bytes, changes: Sequence[Change]
    ) -> bool:
        """Returns whether one side may have added a file to a folder that the other has moved."""
        at = self.at
        grown = folders_of(change.path for change in changes if change.old is None)
        if any(at(ancestor, folder) and not at(ours, folder) for folder in grown):
            return True

        shrunk = folders_of(change.path for change in changes if change.new is None)
        gone = (folder for folder in shrunk if not at(theirs, folder))
        return any(at(ours, folder) not in (None, at(ancestor, folder)) for folder in gone)

    def _find(self, before: bytes, after: bytes, paths: Iterable[bytes]) -> dict[bytes, bytes]:
        """Returns the new path of each of `paths` that has moved for certain."""
        gone = {path for path in paths if self.at(before, path) and not self.at(after, path)}
        changes = self._diff(before, after) if gone else []
        edits = {c.path: Change(c.old, c.old) for c in changes if c.path in gone}
        moves = find_moves(self._history, after, changes, edits, self._budget)
        return {path: move.targets[0].path for path, move in moves.items() if move.is_certain}

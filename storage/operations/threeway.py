"""Three-way merges of trees, path by path, as git's merge-ort does them.

This module decides about paths that both sides changed. `storage/operations/moves.py` finds moved
files, and `storage/operations/content_merges.py` merges lines. Only folders that differ are read.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TypeVar

from quorepo.storage.history.attributes import Attributes
from quorepo.storage.history.changed_paths import Side, changed_paths
from quorepo.storage.operations.content_merges import Contents
from quorepo.storage.operations.moves import Effort, Move, find_moves
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.rewriting import Entry, rewritten
from quorepo.storage.packs.packfile import BLOB

_KIND, _FILE = 0o170000, 0o100000
_ANCESTOR, _OURS, _THEIRS = range(3)
_UNLIKE_ALL = b"This path was in conflict when the merge bases were merged.\n"
_Sides = list[Entry | None]  # of the ancestor, ours, theirs
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Conflict:
    """A path with its blobs in the ancestor, here and there; None: none there."""

    path: bytes
    sides: tuple[bytes | None, ...]


class ThreeWay:
    """All merges of one operation."""

    def __init__(self, objects: NewObjects, contents: Contents) -> None:
        self._objects = objects
        self._contents = contents
        self._effort = Effort()

    def merge(self, ancestor: bytes, ours: bytes, theirs: bytes) -> bytes | list[Conflict]:
        """The id of the merged tree, or what conflicts.

        The attributes of `ours` hold, because git reads them from the work tree.
        """
        merge = _Merge(self._objects, ours, ours, is_base=False)
        tree = merge.run(ancestor, theirs, self._contents, self._effort)
        return list(merge.conflicts.values()) or tree

    def merge_bases(self, ancestor: bytes, ours: bytes, theirs: bytes, work_tree: bytes) -> bytes:
        """A tree for the ancestor in another merge: it has something in place of each conflict that
        neither side of that merge has, as git's has. `work_tree` is ours of that merge."""
        merge = _Merge(self._objects, ours, work_tree, is_base=True)
        return merge.run(ancestor, theirs, self._contents, self._effort)


class _Merge:
    def __init__(
        self, objects: NewObjects, ours: bytes, work_tree: bytes, *, is_base: bool
    ) -> None:
        self.conflicts: dict[bytes, Conflict] = {}
        self._history = objects.history
        self._work_tree = work_tree
        self._objects = objects
        self._ours = ours
        self._is_base = is_base
        self._paths: dict[bytes, _Sides] = {}
        self._refused: set[bytes] = set()
        self._moved_alike: dict[tuple[int, int], bool] = {}
        self._results: dict[bytes, Entry | None] = {}

    def run(self, ancestor: bytes, theirs: bytes, contents: Contents, effort: Effort) -> bytes:
        """The tree; with conflicts, what there is of it."""
        trees = (self._ours, theirs)
        lists = [changed_paths(self._history, ancestor, tree) for tree in trees]
        changes = [{change.path: change for change in found} for found in lists]
        for side, found in enumerate(lists, _OURS):
            for change in found:
                sides = self._paths.setdefault(change.path, [_entry(change.old)] * 3)
                sides[side] = _entry(change.new)
        before = {path: sides[_OURS] for path, sides in self._paths.items()}
        mine, others = (
            find_moves(self._history, tree, found, other, effort)
            for tree, found, other in zip(trees, lists, reversed(changes), strict=True)
        )
        for path in sorted(mine.keys() | others.keys()):
            self._follow(path, mine.get(path), others.get(path))
        self._resolve(contents)
        files = {path: new for path, new in self._results.items() if new != before[path]}
        tree, in_the_way = rewritten(self._objects, self._ours, files)
        for path in in_the_way:
            self._refuse(path, None)
        return tree

    def _follow(self, path: bytes, mine: Move | None, others: Move | None) -> None:
        """Puts what one side did to a file that the other one moved where the file is now."""
        old, ours, theirs = self._paths[path]
        if ours is None and theirs is None:
            self._follow_removed(path, mine, others)
            return
        move, other = (mine, _THEIRS) if ours is None else (others, _OURS)
        assert move is not None
        edited = ours or theirs
        assert edited is not None
        sides = self._paths[move.targets[0].path]
        is_same_kind = _kind(edited) == move.targets[0].mode & _KIND
        if move.is_certain and is_same_kind and sides[other] is None:
            sides[_ANCESTOR], sides[other] = old, edited
            self._paths[path] = [None] * 3
        # Or it stays a file that one side removed and the other one changed: a conflict.

    def _follow_removed(self, path: bytes, mine: Move | None, others: Move | None) -> None:
        """Neither side has the file where it was."""
        key = (id(mine), id(others))  # thousands of files may share their moves
        if key not in self._moved_alike:
            self._moved_alike[key] = self._is_moved_alike(mine, others)
        if self._moved_alike[key]:
            return
        moves = [move for move in (mine, others) if move is not None]
        if not all(move.is_certain for move in moves):
            self._refused.add(path)
            return
        targets = {move.targets[0].path for move in moves}
        if len(moves) == 2 and len(targets) == 1:
            self._paths[targets.pop()][_ANCESTOR] = self._paths[path][_ANCESTOR]
        else:
            self._refused |= {path, *targets}  # moved to two places, or moved and deleted

    def _is_moved_alike(self, mine: Move | None, others: Move | None) -> bool:
        """Whether both sides have the same wherever a file may be that both moved."""
        moves = [move for move in (mine, others) if move is not None]
        targets = {new.path for move in moves for new in move.targets}
        is_same = mine == others or not all(move.targets for move in moves)
        return is_same and all(self._paths[n][_OURS] == self._paths[n][_THEIRS] for n in targets)

    def _resolve(self, contents: Contents) -> None:
        """Finds the results, and merges the lines of files that both sides changed."""
        for path, (old, ours, theirs) in self._paths.items():
            if path in self._refused:
                self._refuse(path, None if ours is theirs is None else self._unlike_all())
            elif ours == theirs or old == theirs:
                self._results[path] = ours
            elif old == ours:
                self._results[path] = theirs
            elif ours is None or theirs is None or not _kind(ours) == _kind(theirs) == _FILE:
                self._refuse(path, old)
            else:
                is_file = old is not None and _kind(old) == _FILE
                merged = self._merged(path, old if is_file else None, ours, theirs, contents)
                if merged is None:
                    self._refuse(path, old or self._unlike_all())
                else:
                    self._results[path] = merged

    @functools.cached_property
    def _attributes(self) -> Attributes:
        return Attributes(self._history, self._work_tree)

    def _merged(
        self, path: bytes, old: Entry | None, ours: Entry, theirs: Entry, contents: Contents
    ) -> Entry | None:
        """One file of two; None where they disagree."""
        old_mode, old_oid = old or (0, b"")
        mode = _changed(old_mode, ours[0], theirs[0])
        oid = _changed(old_oid, ours[1], theirs[1])
        if mode is None:
            return None
        if oid is not None:
            return mode, oid
        # Any other name is that of a driver that is not configured, for which git merges text.
        driver = self._attributes.of(path).get(b"merge")
        is_union = driver == b"union"
        if driver in (False, b"binary") or (old is None and not (is_union or self._is_base)):
            return None
        read = self._history.blob
        before = None if old is None else read(old_oid)
        content = contents.merge(
            before, read(ours[1]), read(theirs[1]), with_markers=self._is_base, is_union=is_union
        )
        return None if content is None else (mode, self._objects.add(BLOB, content))

    def _refuse(self, path: bytes, instead: Entry | None) -> None:
        """`instead` is what a merge of merge bases has there."""
        sides = self._paths.get(path, [None] * 3)
        blobs = tuple(None if side is None else side[1] for side in sides)
        self.conflicts[path] = Conflict(path, blobs)
        self._results[path] = instead

    def _unlike_all(self) -> Entry:
        return _FILE | 0o644, self._objects.add(BLOB, _UNLIKE_ALL)


def _entry(side: Side | None) -> Entry | None:
    return None if side is None else (side.mode, side.oid)


def _kind(entry: Entry) -> int:
    return entry[0] & _KIND


def _changed(old: _T, ours: _T, theirs: _T) -> _T | None:
    """What both sides together make of a value; None when they disagree."""
    if ours in (theirs, old):
        return theirs
    return ours if theirs == old else None

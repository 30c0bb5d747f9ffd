"""Finds which paths differ between two trees.

Owns the comparison: only folders that differ are read. `storage/history/renames.py` finds renames.
A file that becomes a folder is a deletion and additions, as in git.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from quorepo.storage.history.history_source import (
    ENTRIES_PER_STEP,
    History,
    is_folder,
    mode_number,
)

CHANGES_PER_STEP = 10  # of a budget
_COMPARED_BYTES = 40  # of each name in the set of both trees' names


@dataclass(frozen=True, slots=True)
class Side:
    """The path, mode and object id of a file on the old or the new side of a diff."""

    path: bytes
    mode: int
    oid: bytes

    @property
    def is_regular(self) -> bool:
        """A file, and no symbolic link or submodule."""
        return self.mode & 0o170000 == 0o100000


@dataclass(frozen=True, slots=True)
class Change:
    """One changed path of a diff. `similarity` is in percent, for renames (R) and copies (C)."""

    old: Side | None
    new: Side | None
    similarity: int = 0
    is_copy: bool = False

    @property
    def status(self) -> str:
        """git's letter: A, D, M, R, C or T."""
        if self.old is None:
            return "A"
        if self.new is None:
            return "D"
        if self.old.path != self.new.path or self.is_copy:
            return "C" if self.is_copy else "R"
        return "M" if (self.old.mode ^ self.new.mode) & 0o170000 == 0 else "T"

    @property
    def path(self) -> bytes:
        """The new path, or the old one of what was deleted."""
        side = self.new or self.old
        assert side is not None
        return side.path

    def renamed_from(self, old: Side, similarity: int, *, is_copy: bool) -> Change:
        """The addition as a rename or copy."""
        return replace(self, old=old, similarity=similarity, is_copy=is_copy)


class PathFilter:
    """Matches the files at or below any of the given paths; without paths it matches all files."""

    def __init__(self, paths: Sequence[bytes] = ()) -> None:
        self._paths = tuple(path.removesuffix(b"/") for path in paths)
        self._below = tuple(path + b"/" for path in self._paths)

    def matches(self, path: bytes) -> bool:
        """Whether what lies at `path` counts."""
        if not self._paths:
            return True
        return path in self._paths or path.startswith(self._below)

    def enters(self, folder: bytes) -> bool:
        """Whether anything below a folder may count."""
        return self.matches(folder) or any(below.startswith(folder + b"/") for below in self._below)


def changed_paths(
    history: History,
    old: bytes | None,
    new: bytes | None,
    paths: PathFilter | None = None,
    *,
    deletions_only: bool = False,
) -> list[Change]:
    """Returns the changed files between two trees, sorted by path. None is the empty tree."""
    paths = paths or PathFilter()
    found: list[Change] = []
    pending: list[tuple[bytes, bytes | None, bytes | None]] = [(b"", old, new)]
    differing = 0

    while pending:
        prefix, old_tree, new_tree = pending.pop()
        if old_tree == new_tree:
            continue
        before, after = history.tree(old_tree), history.tree(new_tree)
        history.spend((len(before) + len(after)) // ENTRIES_PER_STEP)
        history.hold(_COMPARED_BYTES * (len(before) + len(after)))  # also if both were cached

        for name in before.keys() | after.keys():
            was, now = before.get(name), after.get(name)
            if was == now or (deletions_only and was is None):
                continue

            differing += 1
            if differing % CHANGES_PER_STEP == 0:
                history.spend()

            # A name can be a folder on one side and a file on the other: then both steps apply.
            history.hold(len(prefix) + len(name))
            path = prefix + name
            old_child, new_child = _subtree(was), _subtree(now)
            if (old_child or new_child) and paths.enters(path):
                pending.append((path + b"/", old_child, new_child))

            if deletions_only and now and not new_child:  # the path has a file now
                continue
            if paths.matches(path):
                found += _file_changes(path, was, now)

    found.sort(key=lambda change: change.path)
    return found


def _subtree(entry: tuple[bytes, bytes] | None) -> bytes | None:
    """Returns the tree id of an entry that is a folder; else None."""
    return entry[1] if entry and is_folder(entry[0]) else None


def _file_changes(
    path: bytes, was: tuple[bytes, bytes] | None, now: tuple[bytes, bytes] | None
) -> list[Change]:
    """Returns the change of the file at `path`, if any. A folder counts as an absent file."""
    old = None if was is None or is_folder(was[0]) else Side(path, mode_number(was[0]), was[1])
    new = None if now is None or is_folder(now[0]) else Side(path, mode_number(now[0]), now[1])
    if (old is None and new is None) or old == new:
        return []
    return [Change(old, new)]

"""Finds which paths differ between two trees.

Only folders that differ are read. `storage/history/diff/renames.py` finds renames.
A file that becomes a folder is a deletion and additions, as in git.
"""

from collections.abc import Sequence
from operator import itemgetter

from msgspec import Struct

from quorepo.storage.git.objects.tree_modes import FOLDER, ModeAndId
from quorepo.storage.history.history_source import ENTRIES_PER_STEP, History, Tree

CHANGES_PER_STEP = 10  # of a budget
_COMPARED_BYTES = 40  # of each name in the lists of differing names


class Side(Struct, frozen=True, gc=False):
    """The path, mode and object id of a file on the old or the new side of a diff."""

    path: bytes
    mode: int
    oid: bytes

    @property
    def is_regular(self) -> bool:
        """Whether it is a regular file, and not a symbolic link or submodule."""
        return self.mode & 0o170000 == 0o100000


class Change(Struct, frozen=True, gc=False):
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
        """Returns this addition as a rename or copy of `old`."""
        return Change(old, self.new, similarity, is_copy)


class PathFilter:
    """Matches the files at or below any of the given paths; without paths it matches all files."""

    def __init__(self, paths: Sequence[bytes] = ()) -> None:
        self._paths = tuple(path.removesuffix(b"/") for path in paths)
        self._below = tuple(path + b"/" for path in self._paths)

    def matches(self, path: bytes) -> bool:
        """Returns whether the filter matches `path`."""
        if not self._paths:
            return True
        return path in self._paths or path.startswith(self._below)

    def enters(self, folder: bytes) -> bool:
        """Returns whether the filter may match anything below a folder."""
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
    found: list[tuple[bytes, Change]] = []
    pending: list[tuple[bytes, bytes | None, bytes | None]] = [(b"", old, new)]
    differing = 0

    while pending:
        prefix, old_tree, new_tree = pending.pop()
        if old_tree == new_tree:
            continue
        before, after = history.tree(old_tree), history.tree(new_tree)
        history.spend((len(before) + len(after)) // ENTRIES_PER_STEP)
        history.charge_memory(
            _COMPARED_BYTES * (len(before) + len(after))
        )  # also if both were cached

        names = _differing_names(before, after, with_added=not deletions_only)
        steps, differing = divmod(differing + len(names), CHANGES_PER_STEP)
        history.spend(steps)
        history.charge_memory(len(prefix) * len(names) + sum(map(len, names)))

        for name in names:
            path = prefix + name
            old_file, old_child = _file_or_folder(path, before.get(name))
            new_file, new_child = _file_or_folder(path, after.get(name))

            # A name can be a folder on one side and a file on the other: then both steps apply.
            if (old_child or new_child) and (paths is None or paths.enters(path)):
                pending.append((path + b"/", old_child, new_child))

            if old_file == new_file or (deletions_only and new_file):
                continue
            if paths is None or paths.matches(path):
                found.append((path, Change(old_file, new_file)))

    found.sort(key=itemgetter(0))
    return [change for _, change in found]


def _differing_names(before: Tree, after: Tree, *, with_added: bool) -> list[bytes]:
    """Returns the names whose entries differ between two trees."""
    names = [name for name, entry in before.items() if after.get(name) != entry]
    if with_added:
        names += [name for name in after if name not in before]
    return names


def _file_or_folder(path: bytes, entry: ModeAndId | None) -> tuple[Side | None, bytes | None]:
    """Returns (side, None) for a file's entry, (None, tree id) for a folder's; else two Nones."""
    if entry is None:
        return None, None
    return (None, entry[1]) if entry[0] == FOLDER else (Side(path, *entry), None)

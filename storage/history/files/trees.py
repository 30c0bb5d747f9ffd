"""Lists a tree in git's order, one level or recursively, and recognizes LFS pointers.

Owns how a listing continues after a path, so that a page reads only the folders it needs.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.history_source import (
    ENTRIES_PER_STEP,
    History,
    Tree,
)
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.packfile import new_tuple


class Listed(NamedTuple):
    """One entry of a tree listing, with its path from the root."""

    path: bytes
    mode: int
    oid: bytes

    @property
    def is_blob(self) -> bool:
        """Whether it is a file or a symbolic link."""
        return self.mode not in (0o040000, 0o160000)


def list_tree(
    history: History,
    tree: bytes,
    folder: bytes = b"",
    *,
    recursive: bool = False,
    with_folders: bool = False,
    after: bytes = b"",
) -> Iterator[Listed]:
    """Yields the entries of the tree at `folder` that sort after the path `after`.

    Not recursive: one level. Recursive: folders are listed only `with_folders`, before what is in
    them. Raises NotFound, InvalidArgument.
    """
    prefix = folder + b"/" if folder else b""
    last = history.entry(tree, after.removeprefix(prefix).split(b"/")) if after else None
    if last and last[0] == FOLDER:
        after += b"/"  # otherwise `a.c`, which precedes the folder `a`, would be listed again

    stack = [_level(history, tree, prefix, after)]
    while stack:
        prefix, entries, runs = stack[-1]
        for files, subfolder in runs:
            for name in files:
                mode, oid = entries[name]
                yield new_tuple(Listed, (prefix + name, mode, oid))
            if not subfolder:
                continue

            key, oid = prefix + subfolder, entries[subfolder[:-1]][1]
            if key > after and (with_folders or not recursive):
                yield Listed(key[:-1], FOLDER, oid)
            if recursive and (key >= after or after.startswith(key)):
                stack.append(_level(history, oid, key, after))
                break
        else:
            stack.pop()


def lfs_pointer(history: History, oid: bytes, size: int) -> Pointer | None:
    """Parses a blob of `size` bytes as a Git LFS pointer; returns None if it is not one."""
    return parse_pointer(history.blob(oid)) if size in POINTER_BYTES else None


def _level(
    history: History, tree: bytes, prefix: bytes, after: bytes
) -> tuple[bytes, Tree, Iterator[tuple[list[bytes], bytes]]]:
    """Sorts a tree's names into git's order, where a folder's name ends with a slash. Pages depend
    on that order, which a tree may lack under relaxed fsck settings.

    Returns `prefix`, the entries, and the runs: the names of some files, and that of the folder
    which follows them, if any. Files up to the path `after` are left out.
    """
    entries = history.tree(tree)
    history.spend(1 + len(entries) // ENTRIES_PER_STEP)  # a cached folder may be listed endlessly
    history.charge_listing(entries, prefix)

    files = [name for name, entry in entries.items() if entry[0] != FOLDER]
    files.sort()
    start = bisect_right(files, after, key=prefix.__add__) if after > prefix else 0

    runs = []
    if len(files) < len(entries):
        folders = [name + b"/" for name, entry in entries.items() if entry[0] == FOLDER]
        for folder in sorted(folders):
            stop = bisect_right(files, folder, start)
            runs.append((files[start:stop], folder))
            start = stop
    runs.append((files[start:], b""))
    return prefix, entries, iter(runs)

"""Lists a tree in git's order, one level or recursively, and recognizes LFS pointers.

Owns how a listing continues after a path, so that a page reads only the folders it needs.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.history.history_source import (
    ENTRIES_PER_STEP,
    History,
    Tree,
    is_folder,
    mode_number,
)
from quorepo.storage.packs.packfile import TREE, new_tuple

_FOLDER = 0o040000
_LFS_BYTES_MIN, _LFS_BYTES_MAX = 124, 1024  # the shortest has a version, an oid and `size 0`
_LFS_VERSION = (
    b"version https://git-lfs.github.com/spec/v1\n",
    b"version https://hawser.github.com/spec/v1\n",
)
_LFS_OID = re.compile(rb"^oid sha256:([0-9a-f]{64})$", re.MULTILINE)
_LFS_SIZE = re.compile(rb"^size ([0-9]{1,19})$", re.MULTILINE)


class Listed(NamedTuple):
    """One entry of a tree listing, with its path from the root."""

    path: bytes
    mode: int
    oid: bytes

    @property
    def is_blob(self) -> bool:
        """Whether it is a file or a symbolic link."""
        return self.mode not in (0o040000, 0o160000)


class LfsPointer(NamedTuple):
    """The id and size of a large file, as its Git LFS pointer gives them."""

    oid: str
    size: int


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
    if last and is_folder(last[0]):
        after += b"/"  # otherwise `a.c`, which precedes the folder `a`, would be listed again

    stack = [_level(history, tree, prefix, after)]
    while stack:
        prefix, entries, runs = stack[-1]
        for files, subfolder in runs:
            for name in files:
                mode, oid = entries[name]
                yield new_tuple(Listed, (prefix + name, mode_number(mode), oid))
            if not subfolder:
                continue

            key, oid = prefix + subfolder, entries[subfolder[:-1]][1]
            if key > after and (with_folders or not recursive):
                yield Listed(key[:-1], _FOLDER, oid)
            if recursive and (key >= after or after.startswith(key)):
                stack.append(_level(history, oid, key, after))
                break
        else:
            stack.pop()


def lfs_pointer(history: History, oid: bytes, size: int) -> LfsPointer | None:
    """Parses a blob of `size` bytes as a Git LFS pointer; returns None if it is not one."""
    if not _LFS_BYTES_MIN <= size < _LFS_BYTES_MAX:
        return None
    content = history.blob(oid)
    if not content.startswith(_LFS_VERSION):
        return None
    found, length = _LFS_OID.search(content), _LFS_SIZE.search(content)
    if found is None or length is None:
        return None
    return LfsPointer(found[1].decode("ascii"), int(length[1]))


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
    history.hold_rows(entries, prefix)

    files = [name for name, entry in entries.items() if KIND_OF[entry[0]] != TREE]
    files.sort()
    start = bisect_right(files, after, key=prefix.__add__) if after > prefix else 0

    runs = []
    if len(files) < len(entries):
        folders = [name + b"/" for name, entry in entries.items() if KIND_OF[entry[0]] == TREE]
        for folder in sorted(folders):
            stop = bisect_right(files, folder, start)
            runs.append((files[start:stop], folder))
            start = stop
    runs.append((files[start:], b""))
    return prefix, entries, iter(runs)

"""Lists a tree in git's order, one level or recursively, and recognizes LFS pointers.

Owns how a listing continues after a path, so that a page reads only the folders it needs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.history.history_source import ENTRIES_PER_STEP, History, is_folder, mode_number
from quorepo.storage.packs.packfile import TREE, new_tuple

_LFS_BYTES_MAX = 1024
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
        """A file or symbolic link."""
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
    """The entries of the tree that lies at `folder`, those that come after the path `after`.

    Not recursive: one level. Recursive: folders are listed only `with_folders`, before what is in
    them. Raises NotFound, InvalidArgument.
    """
    prefix = folder + b"/" if folder else b""
    last = history.entry(tree, after.removeprefix(prefix).split(b"/")) if after else None
    if last and is_folder(last[0]):
        after += b"/"  # otherwise `a.c`, which precedes the folder `a`, would be listed again
    stack = [_level(history, tree, prefix)]
    while stack:
        for key, mode, oid in stack[-1]:
            if KIND_OF[mode] != TREE:
                if key > after:
                    yield new_tuple(Listed, (key, mode_number(mode), oid))
                continue

            if key > after and (with_folders or not recursive):
                yield Listed(key[:-1], mode_number(mode), oid)
            if recursive and (key >= after or after.startswith(key)):
                stack.append(_level(history, oid, key))
                break
        else:
            stack.pop()


def lfs_pointer(history: History, oid: bytes, size: int) -> LfsPointer | None:
    """Parses a blob of `size` bytes as a Git LFS pointer; returns None if it is not one."""
    if size >= _LFS_BYTES_MAX:
        return None
    content = history.blob(oid)
    if not content.startswith(_LFS_VERSION):
        return None
    found, length = _LFS_OID.search(content), _LFS_SIZE.search(content)
    if found is None or length is None:
        return None
    return LfsPointer(found[1].decode("ascii"), int(length[1]))


def _level(history: History, tree: bytes, prefix: bytes) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Returns (path, mode, id) of a tree's entries in git's order, where a folder's path ends with
    a slash. Pages depend on that order, which a tree may lack under relaxed fsck settings."""
    entries = history.tree(tree)
    history.spend(1 + len(entries) // ENTRIES_PER_STEP)  # a cached folder may be listed endlessly
    history.hold_rows(entries, prefix)
    rows = [
        (prefix + name + b"/" if KIND_OF[mode] == TREE else prefix + name, mode, oid)
        for name, (mode, oid) in entries.items()
    ]
    return iter(sorted(rows))

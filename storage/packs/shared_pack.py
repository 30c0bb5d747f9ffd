"""Holds what a process has read from one pack file, for all repositories that link to that file.

A fork's packs are hard links to its source's. Must not hold anything that depends on a repository's
other packs or on its refs.
"""

import itertools
import mmap
import os
import threading
from pathlib import Path

from quorepo.storage.disk.mapped_files import UnmappedFile
from quorepo.storage.packs.entry_table import EntryTable
from quorepo.storage.packs.index_tables import Contents, PackIndex
from quorepo.storage.packs.pack_memory import MemoryAccounted

FileIdentity = tuple[int, int, int]  # inode, time of modification and size

_numbers = itertools.count()


def file_identity(path: Path | str) -> FileIdentity | None:
    """Returns a value that is equal for all links to a file; None if the file is not accessible."""
    try:
        status = os.stat(path)
    except OSError:  # reading the file reports it
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


class SharedPack(MemoryAccounted):
    """The open files of a pack, shared by all repositories that hard-link it; it is also the key
    for caches that depend only on the pack's bytes.

    The bytes are shared with the results, so `PackFile.is_sound` checks what those were read from.
    """

    __slots__ = (
        "__weakref__",
        "_identity",
        "_path",
        "contents",
        "derived",
        "index",
        "is_open",
        "is_suspect",
        "lock",
        "number",
        "table",
    )

    def __init__(self, path: Path | str) -> None:
        super().__init__()
        self._path = path
        self._identity: FileIdentity | None = None  # unknown until a second repository asks
        self.number = next(_numbers)  # of this object in this process, for caches
        self.lock = threading.Lock()
        self.contents: Contents | UnmappedFile | None = None
        self.index: PackIndex | None = None
        self.table: EntryTable | None = None
        self.derived: dict[str, tuple[FileIdentity, mmap.mmap]] = {}  # verified files, by kind
        self.is_open = False  # open_packs.py's
        self.is_suspect = False  # a reader has reported damage

    def for_link(self, path: str) -> SharedPack:
        """Returns these open files for reuse if the pack at `path` is a hard link to the same file,
        or else a new `SharedPack`.

        An equal digest is not enough. Another copy would inherit this one's damage, which no scrub
        heals once its repository is deleted, and would keep its disk space in use.
        """
        identity = file_identity(path)
        self._identity = self._identity or file_identity(self._path)
        if identity is not None and identity == self._identity and not self.is_suspect:
            return self

        other = SharedPack(path)
        other._identity = identity  # a short-lived fork may be gone when the next one asks
        return other

"""Tracks a node's free disk space against a configured reserve, below which the node accepts no new
writes.

The reserve lets accepted writes finish: journal records, SQLite's files and promoted packs. Down to
half of the reserve a replica still stores writes that other nodes accepted; below that it stores
nothing. Both states end when free space rises a little above their threshold. Inodes count too,
because a file system without a free inode takes no new file.

Other programs can use up the reserve. So the file `spare-room` holds a few MiB of it, and empty
files in `spare-inodes` hold some inodes. When a small, essential write finds no space,
`reclaim_space` frees one piece and the write is retried. It frees only a piece, because the program
that filled the disk may take the freed space too.

Thread-safe. Measuring the disk takes some microseconds, and the result is cached briefly.
"""

import contextlib
import logging
import math
import os
import sqlite3
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Literal

from quorepo.storage.errors import NO_SPACE, StorageFull
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

RESERVE_KEY = "storage.reserve_bytes"
INODES_KEY = "storage.reserve_inodes"
Lack = Literal["", "bytes", "inodes"]  # the resource that is low; empty if none is

_SPARE_BYTES = 8 * 1024 * 1024
_SPARE_INODES = 64
_SPARE_INODES_PIECE = 4  # a new segment of the journal, and what a vote and a commit may need
_SPARE_PIECE_BYTES = 64 * 1024  # more than a vote, the entry of a new term, or its apply takes
# What SQLite reports, whatever the cause, if it cannot create or extend its helper files.
_SQLITE_MAYBE_FULL = ("SQLITE_CANTOPEN", "SQLITE_IOERR_SHMOPEN", "SQLITE_IOERR_SHMSIZE")
_TRIAL_BYTES = 1024 * 1024
_TRIAL_FILES = 3  # SQLite may have deleted its two helper files again
_POLL_INTERVAL_S = 0.25
RECOVERY_PERCENT = 5  # hysteresis above the threshold, so that the state does not flap
_RECOVERY_MARGIN = 1 + RECOVERY_PERCENT / 100
_AFTER_A_REFUSAL = f", and {RECOVERY_PERCENT} % more once the disk was full"


class _Spare:
    """Preallocated blocks and inodes in a data directory, which are freed when the disk is full."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "spare-room"
        self._files = folder / "spare-inodes"
        self._lock = threading.Lock()
        self.known_bytes = 0  # certainly allocated; a copied file may have holes
        self.known_inodes = 0

    def release(self) -> bool:
        """Frees some spare bytes and inodes; returns False if none are left. It frees both, because
        ENOSPC does not say which ran out."""
        with self._lock:
            try:
                size = self._path.stat().st_size
                if size:
                    os.truncate(self._path, max(0, size - _SPARE_PIECE_BYTES))
            except OSError:
                size = 0
            self.known_bytes = min(self.known_bytes, max(0, size - _SPARE_PIECE_BYTES))
            inodes = self._release_inodes()
        return size > 0 or inodes > 0

    def _release_inodes(self) -> int:
        try:
            names = sorted(os.listdir(self._files))
        except OSError:
            return 0
        given = 0
        for name in names[:_SPARE_INODES_PIECE]:
            with contextlib.suppress(OSError):
                os.unlink(self._files / name)
                given += 1
        self.known_inodes = min(self.known_inodes, len(names) - given)
        return given

    def allocate(self, size_bytes: int, inodes: int) -> None:
        """Preallocates the spare bytes and inodes. Raises OSError."""
        with self._lock:
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                # btrfs frees only whole extents, and makes one for each call. So allocate piece
                # by piece, and replace what an earlier release has allocated in one call.
                os.ftruncate(descriptor, self.known_bytes)
                for offset in range(0, size_bytes, _SPARE_PIECE_BYTES):
                    piece_bytes = min(_SPARE_PIECE_BYTES, size_bytes - offset)
                    os.posix_fallocate(descriptor, offset, piece_bytes)
            finally:
                os.close(descriptor)
            self.known_bytes = size_bytes
            if inodes:
                self._files.mkdir(mode=0o700, exist_ok=True)
            for number in range(inodes):
                (self._files / f"{number:03}").touch(mode=0o600)
            self.known_inodes = inodes


# By data directory; only tests have several in one process. It is global because a writer deep in
# the journal code may know only a file descriptor.
_spares: dict[Path, _Spare] = {}


def register_spare_space(data_dir: Path) -> None:
    """Registers the disk space that was preallocated in `data_dir` for emergencies, so that this
    process can free it when the disk is full, even if an earlier process allocated it.
    """
    _spares.setdefault(data_dir, _Spare(data_dir))


def is_caused_by_full_disk(error: sqlite3.Error, folder: Path) -> bool:
    """Returns whether an unspecific SQLite error was caused by a full disk.

    A test write in `folder` decides, so quotas and inodes count too.
    """
    if getattr(error, "sqlite_errorname", "") not in _SQLITE_MAYBE_FULL:
        return False

    try:
        with contextlib.ExitStack() as files:
            for _ in range(_TRIAL_FILES):
                file = files.enter_context(tempfile.TemporaryFile(dir=folder))
            os.posix_fallocate(file.fileno(), 0, _TRIAL_BYTES)
    except OSError as failure:
        return failure.errno in NO_SPACE
    return False


def reclaim_space(error: OSError | sqlite3.Error) -> bool:
    """Frees preallocated spare space if `error` means a full disk; returns whether to retry a small
    write.

    Retry the write, the transaction or a whole new file, but never the fsync of the same file.
    """
    if isinstance(error, OSError):
        is_full = error.errno in NO_SPACE
    else:
        is_full = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
    if not is_full or not any(spare.release() for spare in list(_spares.values())):
        return False
    log.warning(
        "the disk is full; released some preallocated space", extra=fields(error=str(error))
    )
    return True


class DiskReserve:
    """Measures free disk space and inodes, and says when too little is left to accept writes.

    It implements `cluster.raft.interface.DiskSpace` for the file system of one folder.
    """

    def __init__(
        self,
        path: Path,
        reserve_bytes: int,
        reserve_inodes: int = 0,
        *,
        statvfs: Callable[[Path], os.statvfs_result] | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """Tracks the free space of the file system at `path`. A reserve of 0 means no reserve."""
        self._path = path
        self._reserve_bytes = reserve_bytes
        self._reserve_inodes = reserve_inodes
        self._statvfs = statvfs or os.statvfs
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._checked_at = float("-inf")
        self._free_bytes = 0
        self._total_bytes = 0
        self._free_inodes: int | None = None
        self._low: Lack = ""
        self._full: Lack = ""
        self.evict: Callable[[int], Awaitable[None]] | None = None  # tries to free that many bytes

    @property
    def reserve_bytes(self) -> int:
        """The bytes of disk space that must stay free for the node to accept new writes."""
        return self._reserve_bytes

    def free_bytes(self) -> int:
        """Returns the bytes of disk space that this user may still write."""
        self._measure()
        return self._free_bytes

    def total_bytes(self) -> int:
        """Returns the size of the file system."""
        self._measure()
        return self._total_bytes

    def free_inodes(self) -> int | None:
        """Returns the number of free inodes, or None if the file system allocates inodes
        dynamically.
        """
        self._measure()
        return self._free_inodes

    def lack(self) -> Lack:
        """Returns which resource has fallen below its reserve: "bytes", "inodes", or "" for
        neither.
        """
        self._measure()
        return self._low

    def low(self) -> bool:
        """Returns whether free space is below the reserve, so that no new write may begin."""
        return bool(self.lack())

    def full(self) -> bool:
        """Returns whether free disk space is below half the reserve, at which point the node also
        refuses data that other nodes replicate to it.
        """
        self._measure()
        return bool(self._full)

    def drop_measurement(self) -> None:
        """Drops the cached measurement of free space, after space was freed."""
        self._checked_at = float("-inf")

    def check_new(self, size_bytes: int = 0) -> None:
        """Raises StorageFull if writing `size_bytes` of new data would leave less free space than
        the reserve.
        """
        if self.lack() == "inodes":
            raise self._no_inodes(self._reserve_inodes)
        if self._reserve_bytes and (self.low() or self._lacks(size_bytes, self._reserve_bytes)):
            raise self._refusal(self._reserve_bytes)

    async def await_space(self, size_bytes: int = 0) -> None:
        """Raises StorageFull if writing `size_bytes` would leave less free disk space than the
        reserve, but first tries to make space by evicting packs.

        Also raises what `evict` raises.
        """
        try:
            self.check_new(size_bytes)
        except StorageFull:
            if self.evict is None:
                raise
            # The evicting process may never have seen the disk low, and would not free the margin.
            margin = math.ceil(self._reserve_bytes * (_RECOVERY_MARGIN - 1)) if self.low() else 0
            await self.evict(max(size_bytes, margin))
            self.drop_measurement()
            self.check_new(size_bytes)

    def check_replicated_write(self, size_bytes: int) -> None:
        """Raises StorageFull if storing `size_bytes` from a peer would leave less than half the
        reserve free.
        """
        mark = self._reserve_bytes // 2
        if self.full() and self._full == "inodes":
            raise self._no_inodes(self._reserve_inodes // 2)
        if self._reserve_bytes and (self.full() or self._lacks(size_bytes, mark)):
            raise self._refusal(mark)

    def lacks_spare(self) -> bool:
        """Returns whether some of the preallocated spare space was used up, and the disk has enough
        free space to allocate it again.
        """
        spare = _spares.get(self._path)
        if spare is None or self.full():
            return False
        missing = self._spare_bytes - spare.known_bytes
        missing_inodes = self._spare_inodes - spare.known_inodes
        if self._lacks(max(0, missing), self._reserve_bytes // 2):
            return False
        return missing > 0 or missing_inodes > 0

    def renew_spare(self) -> None:
        """Preallocates the spare bytes and inodes that are freed when the disk fills up. Blocks;
        raises OSError.
        """
        _spares[self._path].allocate(self._spare_bytes, self._spare_inodes)

    @property
    def _spare_bytes(self) -> int:
        return min(_SPARE_BYTES, self._reserve_bytes // 4)

    @property
    def _spare_inodes(self) -> int:
        return min(_SPARE_INODES, self._reserve_inodes // 4)

    def _lacks(self, size_bytes: int, mark: int) -> bool:
        return self._free_bytes - size_bytes < mark

    def _refusal(self, mark: int) -> StorageFull:
        share = "" if mark == self._reserve_bytes else " / 2"
        return StorageFull(
            f"the disk of this node is full: {self._free_bytes} bytes are free, and "
            f"{RESERVE_KEY}{share} = {mark} are kept in reserve{_AFTER_A_REFUSAL}",
            next_step=f"free space below its data directory, or lower {RESERVE_KEY}",
        )

    def _no_inodes(self, mark: int) -> StorageFull:
        share = "" if mark == self._reserve_inodes else " / 2"
        return StorageFull(
            f"the disk of this node has too few free inodes: {self._free_inodes}, and "
            f"{INODES_KEY}{share} = {mark} are kept in reserve{_AFTER_A_REFUSAL}",
            next_step="remove small files from its file system (df -i), or lower " + INODES_KEY,
        )

    def _measure(self) -> None:
        now = self._monotonic()
        if now < self._checked_at + _POLL_INTERVAL_S:
            return
        with self._lock:
            self._checked_at = now
            status = self._statvfs(self._path)
            self._free_bytes = status.f_bavail * status.f_frsize
            self._total_bytes = status.f_blocks * status.f_frsize
            self._free_inodes = status.f_favail if status.f_files else None
            self._low = self._lack(1, self._low)
            self._full = self._lack(2, self._full)

    def _lack(self, share: int, was: Lack) -> Lack:
        """Returns which of bytes and inodes is below 1/`share` of its reserve; "" for neither."""
        if self._is_below(self._free_bytes, self._reserve_bytes // share, was == "bytes"):
            return "bytes"
        inodes, mark = self._free_inodes, self._reserve_inodes // share
        if inodes is not None and self._is_below(inodes, mark, was == "inodes"):
            return "inodes"
        return ""

    @staticmethod
    def _is_below(free: int, mark: int, was_below: bool) -> bool:
        return free < (mark * _RECOVERY_MARGIN if was_below else mark)

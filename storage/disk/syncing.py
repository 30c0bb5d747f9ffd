"""Makes several files durable at once.

A journalling file system serves concurrent syncs with one journal commit. Syncing two files
together therefore takes little longer than syncing one.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import islice
from pathlib import Path

_THREADS_MAX = 8
_OPEN_MAX = 128
_threads = ThreadPoolExecutor(_THREADS_MAX, thread_name_prefix="fsync")
_START_WRITING = 2  # SYNC_FILE_RANGE_WRITE
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None
_sync_file_range = getattr(_libc, "sync_file_range", None)


def fsync_together(descriptors: Sequence[int]) -> None:
    """Syncs the files in parallel. Raises the OSError of a sync that fails."""
    first, *others = descriptors
    syncs = [_threads.submit(os.fsync, descriptor) for descriptor in others]
    try:
        os.fsync(first)
    finally:
        wait(syncs)  # the caller must not close a descriptor during its sync
    for sync in syncs:
        sync.result()


def start_writing(descriptors: Sequence[int]) -> None:
    """Lets the disk begin, so that a later sync waits less. Not every kernel has such a call."""
    if _sync_file_range is not None:
        start = ctypes.c_int64(0)
        for descriptor in descriptors:
            _sync_file_range(descriptor, start, start, _START_WRITING)  # fsync tells what failed


def _fsync_many(descriptors: Sequence[int]) -> None:
    """Syncs files that come in large numbers, one after the other, at a sixth of the CPU.

    All are being written before the first is waited for, so the file system's journal is written
    once or twice and not for each.
    """
    start_writing(descriptors)
    for descriptor in descriptors:
        os.fsync(descriptor)


def fsync_paths(paths: Iterable[Path | str], *, missing_ok: bool = False) -> None:
    """Makes any number of files and folders durable, with a bounded number of descriptors."""
    left = iter(paths)
    while batch := list(islice(left, _OPEN_MAX)):
        descriptors: list[int] = []
        try:
            for path in batch:
                try:
                    descriptors.append(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
                except FileNotFoundError:
                    if not missing_ok:
                        raise
            _fsync_many(descriptors)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)


def sync_file_system(folder: Path) -> None:
    """Makes everything on the folder's file system durable, with one wait for the disk."""
    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)
    if syncfs is None:  # not Linux
        os.sync()
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(folder))
    finally:
        os.close(descriptor)


def fsync_dirs(*folders: Path) -> None:
    """Makes the entries of any number of folders durable."""
    if sys.platform == "win32":  # it cannot open a folder
        return
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
    for start in range(0, len(folders), _OPEN_MAX):
        descriptors: list[int] = []
        try:
            descriptors.extend(os.open(one, flags) for one in folders[start : start + _OPEN_MAX])
            fsync_together(descriptors)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

"""Fsyncs many files and directories in one batch, in parallel where that is faster.

A journalling file system serves concurrent syncs with one journal commit. Syncing two files
together therefore takes little longer than syncing one.
"""

import ctypes
import os
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from itertools import batched
from pathlib import Path

_WIDTH = 16  # concurrent syncs of one call
_THREADS_MAX = 3 * _WIDTH  # so that apply does not queue behind uploads and background syncs
_SLOW_SYNC_S = 0.002
_SLOW_SYNCS_MIN = 6  # in a row; a busy CPU delays single ones too
_SLOW_FOR_S = 10.0
_OPEN_MAX = 128
_threads = ThreadPoolExecutor(_THREADS_MAX, thread_name_prefix="fsync")
_START_WRITING = 2  # SYNC_FILE_RANGE_WRITE
_libc = ctypes.CDLL(None) if sys.platform == "linux" else None
_sync_file_range = getattr(_libc, "sync_file_range", None)


class _DiskSpeed:
    """Estimates from recent syncs whether the disk is slow enough to justify threads.

    It needs no lock: a wrong answer costs time, and drops no sync.
    """

    def __init__(self) -> None:
        self._slow_syncs = 0
        self._slow_until = 0.0

    def note(self, seconds: float) -> None:
        self._slow_syncs = self._slow_syncs + 1 if seconds >= _SLOW_SYNC_S else 0
        if self._slow_syncs >= _SLOW_SYNCS_MIN:
            self._slow_syncs, self._slow_until = 0, time.monotonic() + _SLOW_FOR_S

    def is_slow(self) -> bool:
        return time.monotonic() < self._slow_until


_speed = _DiskSpeed()


def fsync_together(descriptors: Sequence[int]) -> None:
    """Syncs the files in parallel, or one after the other if no thread can be started.

    Raises the OSError of a sync that fails.
    """
    syncs = []
    own = list(descriptors[::_WIDTH])
    try:
        for start in range(1, min(_WIDTH, len(descriptors))):
            share = descriptors[start::_WIDTH]
            if (sync := _start_sync(share)) is None:
                own += share
            else:
                syncs.append(sync)
        _fsync_each(own)
    finally:
        wait(syncs)  # the caller must not close a descriptor during its sync
    for sync in syncs:
        sync.result()


def _start_sync(descriptors: Sequence[int]) -> Future[None] | None:
    """Syncs files in another thread. Returns None if the caller has to sync them."""
    sync: Future[None] = Future()

    def run() -> None:
        if sync.set_running_or_notify_cancel():
            try:
                _fsync_each(descriptors)
            except BaseException as error:  # noqa: BLE001 - the caller raises it
                sync.set_exception(error)
            else:
                sync.set_result(None)

    try:
        _threads.submit(run)
    except RuntimeError:
        # The pool has queued the work before it failed to start a thread. Another thread could run
        # it much later, when the descriptors belong to other files, and swallow their errors.
        if sync.cancel():
            return None
    return sync


def _fsync_each(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.fsync(descriptor)


def start_writeback(descriptors: Sequence[int]) -> None:
    """Starts writeback of these files, so that a later fsync is faster. Not every kernel has such a
    call.
    """
    if _sync_file_range is not None:
        start = ctypes.c_int64(0)
        for descriptor in descriptors:
            _sync_file_range(descriptor, start, start, _START_WRITING)  # fsync reports any error


def _fsync_many(descriptors: Sequence[int]) -> None:
    """Syncs files one after the other, at a sixth of the CPU, or in parallel on a slow disk.

    All are being written before the first is waited for, so the file system's journal is written
    once or twice and not for each.
    """
    start_writeback(descriptors)
    for done, descriptor in enumerate(descriptors):
        if _speed.is_slow():
            fsync_together(descriptors[done:])
            return

        began = time.monotonic()
        os.fsync(descriptor)
        if done:  # the first one waits for that journal on any disk
            _speed.note(time.monotonic() - began)


def fsync_paths(paths: Iterable[Path | str], *, missing_ok: bool = False) -> None:
    """Makes any number of files and folders durable, with a bounded number of descriptors."""
    for batch in batched(paths, _OPEN_MAX, strict=False):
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
    for batch in batched(folders, _OPEN_MAX, strict=False):
        descriptors: list[int] = []
        try:
            descriptors.extend(os.open(one, flags) for one in batch)
            fsync_together(descriptors)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

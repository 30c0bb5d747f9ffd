"""Divides a node's memory among its workers: jobs that need much memory wait for a slot, and small
jobs run without one.

Nobody knows beforehand what a job needs. So a worker checks its own size as it works, and pauses
until it has a slot when the job grows large: above `SMALL_BYTES_MAX`, or by a quarter of what the
node's cgroup has free. The holder of a slot never waits again. It may use all that is free, and
gets a MemoryError beyond that. Slots are file locks: the pools of all the node's processes share
them, and a killed worker frees its slot.
"""

import atexit
import contextlib
import functools
import logging
import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from quorepo.storage.limits import MIB, StorageLimits
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.machine import (
    MemoryLimits,
    allocation_hooks,
    is_unlimited_pod,
    usable_cores,
    usable_memory_bytes,
)

if sys.platform != "win32":  # the command line imports this module there too
    import fcntl
    import resource

logger = logging.getLogger(__name__)

SMALL_BYTES_MAX: Final = 512 * MIB
_WORKERS_MAX: Final = 32  # one edge keeps no more of them busy
_POLL_S: Final = 0.02
_GROWTH_BYTES_FREE: Final = 16 * MIB  # a job that grows less never waits for the cgroup's memory
_IDLE_BYTES_FREE: Final = 48 * MIB  # an idle worker may always keep that much
_NODE_BYTES: Final = 192 * MIB  # of an idle supervisor, core and edge
_FRONT_BYTES: Final = 128 * MIB  # 80 when idle; the rest is for caches and connections
_FRONTS_MAX: Final = 16  # the core answers the read indexes of no more
_FRONTS_CORES_MIN: Final = 4
_GUARD_GAP_BYTES: Final = 8 * MIB  # so a job fails by itself before the supervisor kills it
_FILE_NAME: Final = "memory-slots"
_WAITERS: Final = range(2**30, 2**30 + 128)  # each waiting job locks one of these bytes


def default_worker_count() -> int:
    """Returns the default number of workers: one per core, limited by the available memory, and at
    least two.
    """
    if is_unlimited_pod():
        return 2
    return max(2, min(usable_cores(), usable_memory_bytes() // 4 // SMALL_BYTES_MAX, _WORKERS_MAX))


def auto_front_count() -> int:
    """Returns the default number of front processes: one per two cores, using at most an eighth of
    the memory.
    """
    if is_unlimited_pod() or usable_cores() < _FRONTS_CORES_MIN:
        return 0
    count = min(usable_cores() // 2, usable_memory_bytes() // 8 // _FRONT_BYTES, _FRONTS_MAX)
    return count if count > 1 else 0  # a single front serves no more fetches than the edge


def default_worker_bytes(fronts: int = 0) -> int:
    """Returns the default memory limit of one worker: what the node's other processes leave, up to
    4 GiB.
    """
    memory = usable_memory_bytes()
    left = memory - max(_NODE_BYTES, memory // 8) - fronts * _FRONT_BYTES
    return max(128 * MIB, min(left, StorageLimits.worker_memory_bytes_max))


def data_bytes() -> int:
    """Returns this process's private memory as RLIMIT_DATA counts it, plus the stack; 0 if /proc
    does not report it. Source: proc_pid_statm(5), field 6.
    """
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(256).split()[5]) * resource.getpagesize()
    except OSError as error:
        _warn_once(str(error))
        return 0


@functools.cache
def _warn_once(error: str) -> None:
    logger.warning(
        "worker cannot read its memory use; large jobs will not wait for memory",
        extra=fields(error=error),
    )


def waiting_jobs(folder: Path) -> int:
    """Returns how many of the node's jobs are paused until they may use much memory. A worker must
    not call it, because a process loses its locks when it closes the file.
    """
    count = 0
    with contextlib.suppress(FileNotFoundError), (folder / _FILE_NAME).open("rb", 0) as file:
        for byte in _WAITERS:
            file.seek(byte)
            try:
                os.lockf(file.fileno(), os.F_TEST, 1)
            except BlockingIOError, PermissionError:
                count += 1
    return count


class MemorySlots:
    """Pauses a worker's job that uses much memory until it gets one of the node's slots for large
    jobs. Only for the main thread."""

    def __init__(self, folder: Path, worker_bytes_max: int) -> None:
        self._path = folder / _FILE_NAME
        self._file = -1  # open during a large job
        self._count = max(1, usable_memory_bytes() // 2 // worker_bytes_max)
        self._limits = MemoryLimits(worker_bytes_max)
        self._rlimit = resource.getrlimit(resource.RLIMIT_DATA)
        self._job: str | None = None  # None also during a check, which the timer must not reenter
        self._began_bytes = 0
        self._is_large = False
        allocation_hooks.append(self._check)
        # A timer of CPU time lets idle workers sleep. `CpuBudget` has the other one.
        signal.signal(signal.SIGVTALRM, lambda *_: self._check())
        signal.siginterrupt(signal.SIGVTALRM, False)
        signal.setitimer(signal.ITIMER_VIRTUAL, _POLL_S, _POLL_S)
        atexit.register(signal.setitimer, signal.ITIMER_VIRTUAL, 0)  # the exit removes the handler

    @contextlib.contextmanager
    def watching(self, job: str) -> Iterator[None]:
        """Watches a job's memory during a `with` block, and pauses the job for a slot when it grows
        large. `release` frees the slot.
        """
        self._began_bytes, self._job = data_bytes() if self._limits else 0, job
        try:
            yield
        finally:
            self._job = None
            if self._is_large:
                resource.setrlimit(resource.RLIMIT_DATA, self._rlimit)

    def release(self) -> None:
        """Releases this worker's permission to run a job that uses much memory, if its last job
        acquired one.
        """
        self._is_large = False
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def may_keep(self, size: int) -> bool:
        """Returns whether the node can afford an idle worker of `size` bytes."""
        return size <= _IDLE_BYTES_FREE or size <= self._limits.free_bytes() // 4

    def _check(self, coming_bytes: int = 0) -> None:
        job, self._job = self._job, None
        if job is None:
            return
        try:
            size = data_bytes()
            if not self._is_large and self._needs_slot(size + coming_bytes):
                self._is_large = True
                self._wait_for_slot(job)
            if self._is_large and self._limits:
                soft, hard = self._rlimit
                allowed = size + max(MIB, self._limits.free_bytes() - _GUARD_GAP_BYTES)
                resource.setrlimit(resource.RLIMIT_DATA, (min(soft, allowed), hard))
        finally:
            self._job = job

    def _needs_slot(self, size: int) -> bool:
        growth = size - self._began_bytes
        return size > SMALL_BYTES_MAX or (
            growth > _GROWTH_BYTES_FREE and growth > self._limits.free_bytes() // 4
        )

    def _wait_for_slot(self, job: str) -> None:
        try:
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:  # the job's code would take it for an error of its own files
            logger.warning(
                "cannot open the memory lock file; large job runs without waiting",
                extra=fields(job=job, error=error),
            )
            return
        # Only the holder of byte 0 may take a slot, so a newcomer cannot overtake it.
        if not (self._lock(0) and self._take_slot()):
            any(map(self._lock, _WAITERS))
            logger.warning("large job waits for memory", extra=fields(job=job, slots=self._count))
            fcntl.lockf(self._file, fcntl.LOCK_EX, 1, 0)
            while not self._take_slot():
                threading.Event().wait(_POLL_S)  # no call waits for any one of several locks
            fcntl.lockf(self._file, fcntl.LOCK_UN, len(_WAITERS), _WAITERS.start)
        fcntl.lockf(self._file, fcntl.LOCK_UN, 1, 0)

    def _take_slot(self) -> bool:
        return any(map(self._lock, range(1, self._count + 1)))

    def _lock(self, byte: int) -> bool:
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
        except BlockingIOError, PermissionError:
            return False
        return True

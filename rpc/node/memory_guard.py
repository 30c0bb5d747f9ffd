"""Kills the node's largest job before the node reaches the memory limit of its cgroup.

In a pod, the kernel would kill all processes of the container. The workers' slots
(storage/workers/memory.py) keep large jobs apart. This guard covers the rest: many small jobs at
once, imports, trial restores, and an edge that grows beside a large job.
"""

import asyncio
import contextlib
import logging
import os
import signal
from pathlib import Path

from quorepo.storage.limits import GIB, MIB
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.machine import MemoryLimits, usable_cores
from quorepo.storage.processes.process_tree import children, descendants

log = logging.getLogger(__name__)

_FILL_BYTES_PER_S = 2 * GIB  # of one core that writes to new pages
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.005, 1.0
_AFTER_SEARCH_S = 0.02
_VICTIM_BYTES_MIN = 32 * MIB  # a new worker is smaller, so no worker is killed again and again
_URGENT_BYTES = -24 * MIB  # half of the safety margin is gone, so even a new worker must go


async def guard_memory(limits: MemoryLimits, workers: int) -> None:
    """Kills the node's largest job process whenever its cgroup is about to run out of memory.

    It runs until it is cancelled, and checks more often as less memory is free.
    """
    fill_rate = _FILL_BYTES_PER_S * min(usable_cores(), workers + 2)
    while True:
        free = limits.free_bytes()
        if free < 0:
            await _kill_largest_job(limits)
        await asyncio.sleep(min(max(free / fill_rate, _PAUSE_S_MIN), _PAUSE_S_MAX))


async def _kill_largest_job(limits: MemoryLimits) -> None:
    # The supervisor's own children are the node's main processes, and the workers' template.
    jobs = [pid for child in children(os.getpid()) for pid in descendants(child)]
    size, pid = max(((_private_bytes(pid), pid) for pid in jobs), default=(0, 0))
    if not size or (size < _VICTIM_BYTES_MIN and limits.free_bytes() > _URGENT_BYTES):
        await asyncio.sleep(_AFTER_SEARCH_S)
        return
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    log.error(
        "the node is out of memory and killed its largest job; raise its memory limit",
        extra=fields(pid=pid, bytes=size),
    )
    # The kernel needs time to free the pages. Only further growth calls for another victim.
    floor = limits.free_bytes() - _VICTIM_BYTES_MIN // 4
    while floor < limits.free_bytes() < 0 and _is_alive(pid):  # noqa: ASYNC110
        await asyncio.sleep(_PAUSE_S_MIN)


def _private_bytes(pid: int) -> int:
    """Returns the resident memory that no file backs. Source: proc_pid_statm(5)."""
    resident, shared = map(int, _words(f"/proc/{pid}/statm")[1:3] or (0, 0))
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")


def _is_alive(pid: int) -> bool:
    return bool(_words(f"/proc/{pid}/statm"))


def _words(path: str) -> list[str]:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(path).read_text(encoding="ascii").split()
    return []

"""The cores and the memory that this process may use, in a container or a systemd unit too.

Sources: cgroups(7), and the kernel's admin-guide/cgroup-v2 and cgroup-v1.
"""

import contextlib
import math
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

_ROOT = Path("/")
# The lines of memory.stat that the kernel cannot reclaim, in version 2 and in version 1.
_UNRECLAIMABLE = {
    "": ("anon", "shmem", "sock", "slab_unreclaimable", "kernel_stack", "pagetables"),
    "memory": ("total_rss", "total_shmem"),
}
# Above memory.high the kernel throttles all processes, so Raft would lose its heartbeats.
_MEMORY_LIMITS = (("", "memory.max"), ("", "memory.high"), ("memory", "memory.limit_in_bytes"))
_MARGIN_BYTES_MIN = 48 * 1024 * 1024  # for the programs' code and the page cache
THREADS_MIN = 512  # processes and threads that a node should be allowed

# They hear the bytes of a large allocation beforehand, and may block until there is enough memory.
allocation_hooks: list[Callable[[int], None]] = []


def usable_cores(root: Path = _ROOT) -> int:
    """Returns the cores that this process may run on, or its CPU quota, rounded up, if that is
    less.
    """
    if sys.platform != "linux":
        return os.cpu_count() or 1
    return min([len(os.sched_getaffinity(0)), *_cpu_quotas(root)])


def usable_memory_bytes(root: Path = _ROOT) -> int:
    """Returns the machine's memory, or the lowest limit of this process's cgroups."""
    return min([_physical_bytes(), *(limit for *_, limit in _memory_limits(root))])


def threads_max(pid: int | None = None, root: Path = _ROOT) -> int:
    """Returns the maximum number of processes and threads that a process's cgroups and `ulimit -u`
    allow; by default for this process. It is `sys.maxsize` without a limit.
    """
    process = f"proc/{pid or 'self'}"
    limits = [
        limit
        for controller in ("", "pids")
        for _, (limit,) in _limits(root, controller, "pids.max", process=process)
    ]

    is_root = re.search(r"^Uid:\s+0\b", _text(root / process / "status"), re.MULTILINE)
    of_user = re.search(r"^Max processes\s+(\d+)", _text(root / process / "limits"), re.MULTILINE)
    if of_user and not is_root:
        limits.append(int(of_user[1]))
    return min(limits, default=sys.maxsize)


def is_unlimited_pod(root: Path = _ROOT) -> bool:
    """Returns whether this process runs in a Kubernetes pod without CPU or memory limits, and so
    sees all resources of a shared host.
    """
    is_pod = "KUBERNETES_SERVICE_HOST" in os.environ
    return is_pod and not (_cpu_quotas(root) or _memory_limits(root))


class MemoryLimits:
    """The memory limits of this process's cgroups. It is false if there is none."""

    def __init__(self, worker_bytes_max: int, root: Path = _ROOT) -> None:
        """Reads the memory limits, except those below `worker_bytes_max`: that implies swap."""
        self._limits = [each for each in _memory_limits(root) if each[2] >= worker_bytes_max]
        own = _text(root / "proc/self/cgroup").partition("0::/")[2].partition("\n")[0]
        self._own_folder = root / "sys/fs/cgroup" / own

    def __bool__(self) -> bool:
        return bool(self._limits)

    def free_bytes(self) -> int:
        """Returns how much more the node may allocate. It is negative within the safety margin."""
        free = sys.maxsize
        for controller, file, _ in self._limits:
            if not (text := _text(file).strip()).isdigit():  # a limit may change at any time
                continue
            # Neighbours that exceed a shared memory.high are no reason to kill our jobs.
            folder = self._own_folder if file.name == "memory.high" else file.parent
            limit, words = int(text), _text(folder / "memory.stat").split()
            stat = dict(zip(words[::2], words[1::2], strict=True))
            used = sum(int(stat.get(name, 0)) for name in _UNRECLAIMABLE[controller])
            free = min(free, limit - max(_MARGIN_BYTES_MIN, limit // 32) - used)
        return free


def _physical_bytes() -> int:
    if sys.platform == "win32":  # no node runs there, but a configuration needs its defaults
        return 8 * 1024**3
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _cpu_quotas(root: Path) -> list[int]:
    quotas = [
        *_limits(root, "", "cpu.max"),
        *_limits(root, "cpu", "cpu.cfs_quota_us", "cpu.cfs_period_us"),
    ]
    return [math.ceil(time / of) for _, (time, of) in quotas]


def _memory_limits(root: Path) -> list[tuple[str, Path, int]]:
    return [
        (controller, folder / name, limit)
        for controller, name in _MEMORY_LIMITS
        for folder, (limit,) in _limits(root, controller, name)
        if limit < _physical_bytes()
    ]


def _limits(
    root: Path, controller: str, *names: str, process: str = "proc/self"
) -> Iterator[tuple[Path, list[int]]]:
    """Yields the folder and the numbers in these files, for a process's cgroup and each above
    it that has a limit. Version 2 has no `controller`."""
    for line in _text(root / process / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            own = Path(path.lstrip("/"))
            for group in (own, *own.parents):
                folder = root / "sys/fs/cgroup" / controller / group
                words = [word for name in names for word in _text(folder / name).split()]
                if len(words) >= len(names) and all(map(str.isdigit, words)):  # not "max" or -1
                    yield folder, [int(word) for word in words]


def _text(path: Path) -> str:
    with contextlib.suppress(OSError):  # a container sees only a part of the tree
        return path.read_text(errors="surrogateescape")
    return ""

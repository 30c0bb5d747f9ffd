"""Detects child processes that hang rather than being busy, kills them, and counts the kills.

The supervisor uses this for its children, and a pool for its workers. The evidence is the kernel's,
because a busy process cannot speak for itself. rpc/node/DESIGN.md explains the rules.
"""

import asyncio
import collections
import contextlib
import dataclasses
import logging
import math
import os
from collections.abc import AsyncIterator, Set
from pathlib import Path
from typing import Protocol

from quorepo.storage.processes.heartbeat import STACKS_SIGNAL
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.sampler import FOLDER_VARIABLE

log = logging.getLogger(__name__)

# Checks are counted and not timed, so a pause of the whole machine costs only one.
CHECK_INTERVAL_S = 2.0
_STALLED_CHECKS_MAX = 30
_SUSPECT_CHECKS = 5
_IDLE_CHECKS = 3  # an idle worker sleeps this long, which is not worth a scan of all its threads
_WORKING_CPU_S = 0.2  # between two checks; waiting for the GIL takes far less
_STACKS_WAIT_S = 1.0
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_FUSE_WAIT = "request_wait_answer"
_KINDS = ("core", "edge", "front", "archiver", "template", "worker")


class Killable(Protocol):
    """A process that can be sent signals, such as `asyncio.subprocess.Process`."""

    @property
    def pid(self) -> int: ...

    def send_signal(self, number: int, /) -> None: ...

    def kill(self) -> None: ...


@dataclasses.dataclass(frozen=True, slots=True)
class _Thread:
    """What the kernel says about a thread at one moment. Source: proc_pid_status(5)."""

    is_runnable: bool
    is_held: bool  # by a disk or a debugger
    sleeps: int  # voluntary context switches; always 0 where the kernel does not count them
    cpu_s: float

    def has_run_since(self, before: _Thread) -> bool:
        """Returns whether it has woken up at all, or would have if it had been scheduled."""
        return self.is_runnable or self.is_held or self != before or not self.sleeps

    def has_worked_since(self, before: _Thread) -> bool:
        """Returns whether it has done more than wake up, as a waiter for the GIL does."""
        never_slept = before.is_runnable and self.is_runnable and self.sleeps == before.sleeps
        return self.is_held or never_slept or self.cpu_s - before.cpu_s >= _WORKING_CPU_S


class HangDetector:
    """Decides whether one child process hangs. Call `check` every CHECK_INTERVAL_S."""

    def __init__(self, pid: int, turn_cpu_s_max: float = math.inf) -> None:
        """`turn_cpu_s_max` is the CPU time that the main thread may use between two heartbeats."""
        self._pid = pid
        self._turn_cpu_s_max = turn_cpu_s_max
        self._watched = {pid: "main"}
        self._stalled: collections.Counter[int] = collections.Counter()  # checks, by thread
        self._silent_checks = 0
        self._cpu_s_at_beat = 0.0
        self._threads: dict[int, _Thread] = {}

    @property
    def is_stalled(self) -> bool:
        """Whether a watched thread has not run for ten seconds: the process is suspect, though that
        is too short to kill it as hung.
        """
        return max(self._stalled.values(), default=0) >= _SUSPECT_CHECKS

    def watch(self, thread_id: int, name: str) -> None:
        """Checks another thread of the child process for hangs, in addition to its main thread."""
        self._watched.setdefault(thread_id, name)

    def check(self, *, missed_heartbeat: bool = False) -> str | None:
        """Returns why the process counts as hung, or None."""
        is_suspect = missed_heartbeat or max(self._stalled.values(), default=0) >= _IDLE_CHECKS
        before = self._threads
        now = self._threads = _read_threads(self._pid, None if is_suspect else self._watched.keys())
        if self._pid not in now:
            return None

        known = now.keys() & before.keys()
        asleep = {one for one in known if not now[one].has_run_since(before[one])}
        working = {one for one in known if now[one].has_worked_since(before[one])}
        return self._check_threads(asleep, working) or self._check_beat(missed_heartbeat, working)

    def _check_threads(self, asleep: Set[int], working: Set[int]) -> str | None:
        # A sleeper may be waiting for a helper thread, such as one that syncs or holds a lock. That
        # takes back only one check, or any periodic job would hide a deadlock forever.
        for thread, name in self._watched.items():
            helpers = working if thread == self._pid else working - self._watched.keys()
            step = -1 if helpers else 1
            self._stalled[thread] = max(0, self._stalled[thread] + step) if thread in asleep else 0
            if self._stalled[thread] >= _STALLED_CHECKS_MAX:
                return f"its {name} thread does not run"
        return None

    def _check_beat(self, is_missed: bool, working: Set[int]) -> str | None:
        cpu_s = self._threads[self._pid].cpu_s
        if not is_missed:
            self._cpu_s_at_beat = cpu_s
        if cpu_s - self._cpu_s_at_beat > self._turn_cpu_s_max:
            return "its main thread is in an endless loop"

        self._silent_checks = self._silent_checks + 1 if is_missed and not working else 0
        if self._silent_checks >= _STALLED_CHECKS_MAX:
            return "it sends no heartbeat and does no work"
        return None


def _read_threads(pid: int, only: Set[int] | None) -> dict[int, _Thread]:
    """Returns a process's threads by id, without those that /proc does not show."""
    threads = {}
    with contextlib.suppress(OSError):
        if os.readlink("/proc/self") != str(os.getpid()):
            return {}  # this /proc belongs to another PID namespace
        for thread in only or map(int, os.listdir(f"/proc/{pid}/task")):
            with contextlib.suppress(OSError):  # it has just ended
                threads[thread] = _read_thread(f"/proc/{pid}/task/{thread}")
    return threads


def _read_thread(folder: str) -> _Thread:
    stat = _read(f"{folder}/stat").rpartition(")")[2].split()  # from field 3 on
    sleeps = _read(f"{folder}/status").partition("\nvoluntary_ctxt_switches:")[2].split()
    is_held = stat[0] in "Dt"
    with contextlib.suppress(OSError):  # not every kernel has the file
        is_held |= _read(f"{folder}/wchan") == _FUSE_WAIT
    return _Thread(
        is_runnable=stat[0] == "R",
        is_held=is_held,
        sleeps=int(sleeps[0]) if sleeps else 0,
        cpu_s=(int(stat[11]) + int(stat[12])) / _TICKS_PER_S,
    )


def _read(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return file.read().decode(errors="replace")


def waits_for_file_lock(pid: int) -> bool:
    """Returns whether a process is queued for a file lock. Source: proc_locks(5)."""
    with contextlib.suppress(OSError):
        waiters = (line.split() for line in _read("/proc/locks").splitlines() if "->" in line)
        return any(words[5] == str(pid) for words in waiters)
    return False


def has_busy_child(pid: int) -> bool:
    """Returns whether any child process of `pid`'s main thread is running, or is waiting for a CPU
    or a disk.
    """
    with contextlib.suppress(OSError):
        children = _read(f"/proc/{pid}/task/{pid}/children").split()
        threads = [one for child in children for one in _read_threads(int(child), None).values()]
        return any(one.is_runnable or one.is_held for one in threads)
    return False


@contextlib.asynccontextmanager
async def answer_timeout() -> AsyncIterator[None]:
    """Raises TimeoutError if the `with` block takes a minute, not counting time during which the
    machine was suspended.
    """

    async def expire() -> None:
        for _ in range(_STALLED_CHECKS_MAX):
            await asyncio.sleep(CHECK_INTERVAL_S)
        timeout.reschedule(0)

    async with asyncio.timeout(None) as timeout:
        counting = asyncio.create_task(expire())
        try:
            yield
        finally:
            counting.cancel()


async def kill_hung(process: Killable, name: str, why: str) -> None:
    """Asks a hung process for its stacks, and kills it. The caller waits for its exit."""
    log.error("killing a hung process", extra=fields(child=name, pid=process.pid, why=why))
    _count_kill(name.partition("-")[0])

    with contextlib.suppress(ProcessLookupError):
        process.send_signal(STACKS_SIGNAL)
        await asyncio.sleep(_STACKS_WAIT_S)
        process.kill()


def hung_kills() -> dict[str, int]:
    """Returns how many hung processes of each kind this node has killed since it started."""
    counts = dict.fromkeys(_KINDS, 0)
    for kind in counts:
        with contextlib.suppress(KeyError, FileNotFoundError):
            counts[kind] = _count_file(kind).stat().st_size
    return counts


def _count_kill(kind: str) -> None:
    """Counts a kill, except outside a node or on a full disk."""
    with contextlib.suppress(KeyError, OSError), _count_file(kind).open("ab") as file:
        file.write(b".")  # an append needs no lock between the node's processes


def _count_file(kind: str) -> Path:
    return Path(os.environ[FOLDER_VARIABLE], f"hung-{kind}")

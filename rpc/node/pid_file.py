"""Writes the pid file of a node's supervisor, and finds that process safely from the file.

Owns the file's format and its lock: a supervisor holds the lock as long as it lives, so one
configuration runs once.
"""

import contextlib
import dataclasses
import fcntl
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from quorepo.storage.errors import Rejected

_POLL_INTERVAL_S = 0.05


class AlreadyRunning(Rejected):
    """Raised when a supervisor with the same configuration is already running."""

    reason = "ALREADY_RUNNING"


@dataclasses.dataclass(frozen=True, slots=True)
class RunningNode:
    """A running node's supervisor process, as the pid file identifies it.

    `config` is the path as it stands in the process's arguments, `started` its start time in clock
    ticks since boot (/proc/PID/stat).
    """

    pid: int
    config: str
    started: int

    def is_alive(self) -> bool:
        """Returns whether the supervisor still runs. Another process with its id does not count."""
        named = any(
            argument in (self.config, f"--config={self.config}")
            for argument in _arguments(self.pid)
        )
        return named and _start_time(self.pid) == self.started

    def send(self, signal_number: signal.Signals) -> bool:
        """Sends a signal to the node's supervisor process, but never to another process that has
        reused its pid; returns False if the supervisor has exited.
        """
        try:
            if not hasattr(os, "pidfd_open"):  # conda-forge's Python, built for old systems
                if not self.is_alive():
                    return False
                os.kill(self.pid, signal_number)
                return True
            descriptor = os.pidfd_open(self.pid)
        except ProcessLookupError:
            return False
        try:
            # Checked after opening: the descriptor can't change its process.
            if not self.is_alive():
                return False
            signal.pidfd_send_signal(descriptor, signal_number)
        except ProcessLookupError:
            return False
        finally:
            os.close(descriptor)
        return True


@contextlib.contextmanager
def pid_file(path: Path, config: str, wait_s: float = 5.0) -> Iterator[None]:
    """Locks the pid file at `path` for the `with` body, and records this process in it as the
    supervisor of the node configured by `config`.

    Args:
        path: Where to write; its folder is made when missing.
        config: The configuration file's path as it stands in this process's arguments.
        wait_s: How long to wait for an ending predecessor.

    Raises:
        AlreadyRunning: another process kept the lock for `wait_s`.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # it may be the data directory
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        _lock(descriptor, path, wait_s)
        pid = os.getpid()
        content = {"pid": pid, "config": config, "started": _start_time(pid)}
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, json.dumps(content).encode() + b"\n", 0)
        yield
        os.ftruncate(descriptor, 0)  # never unlinked: a waiter may hold the lock of this very file
    finally:
        os.close(descriptor)


def find_running(path: Path) -> RunningNode | None:
    """Returns the supervisor process in the pid file `path`, if /proc shows that it still runs."""
    try:
        content = json.loads(path.read_bytes())
        node = RunningNode(int(content["pid"]), str(content["config"]), int(content["started"]))
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return None
    return node if node.is_alive() else None


def _lock(descriptor: int, path: Path, wait_s: float) -> None:
    deadline = time.monotonic() + wait_s
    pause = threading.Event()
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                running = find_running(path)
                who = f"process {running.pid}" if running else "another process"
                raise AlreadyRunning(
                    f"this node is running already as {who} ({path})",
                    next_step=f"kill {running.pid}" if running else "",
                ) from None
            pause.wait(_POLL_INTERVAL_S)  # flock has no timed wait
        else:
            return


def _start_time(pid: int) -> int | None:
    try:
        status = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    fields = status.rpartition(")")[2].split()  # the name before it may hold spaces and brackets
    if fields[0] == "Z":
        return None
    return int(fields[19])


def _arguments(pid: int) -> list[str]:
    try:
        raw = Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return []
    return [os.fsdecode(argument) for argument in raw.split(b"\0")]

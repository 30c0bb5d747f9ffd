"""Starts and stops servers, and reads the CPU time and the memory of their processes."""

import contextlib
import re
import subprocess
import time
from pathlib import Path

from support.waiting import eventually

from bench.background import works_in_background
from bench.raw_fetch import exact_cpu_seconds, family, pass_by

_CALM_S = 1.5
_CALM_SHARE = 0.08  # of a core; an idle node takes about 0.03
_PATIENCE_S = 90


class Process:
    """A server's process with all its descendants, living or ended."""

    def __init__(self, pid, nodes=1):
        self.pid = pid
        self._calm_share = nodes * _CALM_SHARE
        self.idle_share = 0.0  # of a core

    def cpu_s(self):
        return exact_cpu_seconds(self.pid)

    def busy_s(self):
        """A clock of the CPU time beyond what the idle server uses."""
        return self.cpu_s() - self.idle_share * time.monotonic()

    def pss_mib(self):
        total_kib = 0
        for pid in family(self.pid):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
                rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
                total_kib += sum(map(int, re.findall(r"^Pss:\s+(\d+)", rollup, re.MULTILINE)))
        return total_kib / 1024

    def settle(self):
        """Waits until the server has done its background work."""

        def is_calm():
            (share,) = shares_of_a_core([self], _CALM_S)
            return share < self._calm_share and not any(map(works_in_background, family(self.pid)))

        eventually(is_calm, timeout_s=_PATIENCE_S, what="an idle server")

    def calibrate(self):
        """Waits until the server is idle, and measures what it uses then."""
        self.settle()
        (self.idle_share,) = shares_of_a_core([self], 3)


def shares_of_a_core(processes, seconds):
    """Returns how much of a core each process uses in the next seconds."""
    before, began = [one.cpu_s() for one in processes], time.monotonic()
    pass_by(seconds)
    elapsed_s = time.monotonic() - began
    return [(one.cpu_s() - then) / elapsed_s for one, then in zip(processes, before, strict=True)]


@contextlib.contextmanager
def running(workspace, name, command, is_ready, **variables):
    """Runs a server within the block, and yields its `Process` once `is_ready()` is true."""
    log = workspace.folder / f"{name}.log"
    with log.open("ab") as output:
        child = subprocess.Popen(
            command,
            cwd=workspace.folder,
            env=workspace.environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        eventually(lambda: child.poll() is not None or is_ready(), what=f"the start of {name}")
        if child.poll() is not None:
            raise RuntimeError(f"{name} ended: {log.read_text()[-600:]}")
        yield Process(child.pid)
    finally:
        child.terminate()
        try:
            child.wait(60)
        except subprocess.TimeoutExpired:
            child.kill()
            raise

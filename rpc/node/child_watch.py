"""Kills a hung child process, which it detects by a heartbeat (storage/processes/heartbeat.py)."""

import asyncio
import contextlib
import logging
import os

from quorepo.storage.processes import hangs
from quorepo.storage.processes.heartbeat import BEAT, WATCH
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_PIPE_BYTES = 1024 * 1024


class ChildWatch:
    """Reads one child process's heartbeats from a pipe, and kills the child if it hangs.

    The child inherits the descriptor `writing`.
    """

    def __init__(self, name: str, turn_cpu_s_max: float) -> None:
        self._name = name
        self._turn_cpu_s_max = turn_cpu_s_max
        self._reading, self.writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def close(self) -> None:
        """Closes both ends of the pipe that carries the child's heartbeats."""
        os.close(self._reading)
        os.close(self.writing)

    async def run(self, process: asyncio.subprocess.Process, stopping: asyncio.Event) -> None:
        """Waits until the process hangs, then kills it and logs its stacks.

        Checks nothing once `stopping` is set, because a shutdown has its own timeouts.
        """
        detector = hangs.HangDetector(process.pid, self._turn_cpu_s_max)
        has_started = False
        why = None
        while why is None:
            await next_tick(hangs.CHECK_INTERVAL_S)
            lines = self._read().splitlines(keepends=True)
            for line in lines:
                if line.startswith(WATCH):
                    _, thread_id, name = line.rstrip().split(" ", 2)
                    detector.watch(int(thread_id), name)

            has_started |= BEAT in lines
            if has_started and not stopping.is_set():
                why = detector.check(missed_heartbeat=BEAT not in lines)

        await hangs.kill_hung(process, self._name, why)
        if stacks := self._read().replace(BEAT, ""):  # a stopped process writes none
            log.error("stacks of the hung process", extra=fields(child=self._name, stacks=stacks))

    def _read(self) -> str:
        with contextlib.suppress(BlockingIOError):
            return os.read(self._reading, _PIPE_BYTES).decode(errors="replace")
        return ""

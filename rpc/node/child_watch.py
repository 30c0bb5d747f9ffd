"""The supervisor's end of a child's heartbeat pipe (storage/processes/heartbeat.py)."""

from __future__ import annotations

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
    """Watches one run of a child, which inherits `writing`, and kills it if it hangs."""

    def __init__(self, name: str, turn_cpu_s_max: float) -> None:
        self._name = name
        self._turn_cpu_s_max = turn_cpu_s_max
        self._reading, self.writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def close(self) -> None:
        os.close(self._reading)
        os.close(self.writing)

    async def run(self, process: asyncio.subprocess.Process, stopping: asyncio.Event) -> None:
        """Returns once it has killed the process. A stop has its own timeouts."""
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

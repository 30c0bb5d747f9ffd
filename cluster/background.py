"""Runs the core's background tasks, and makes the failure of any of them fatal."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from quorepo.storage.errors import DamagedState
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_DAMAGED_RETRY_S = 30.0


class Background:
    """Runs the background tasks of one event loop, and exits the process if one fails.

    A task that is cancelled through something it awaited counts as failed, because its work would
    silently stop.
    """

    def __init__(self, end_process: Callable[[BaseException], None]) -> None:
        self._end_process = end_process
        self._tasks: list[asyncio.Task[None]] = []

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs `work` until it returns, or until `cancel`."""
        task = asyncio.create_task(work, name=name)
        self._tasks.append(task)
        task.add_done_callback(self._ended)

    def spawn_with_retry(self, work: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Runs `work` like `spawn`, and starts it again after it has read a corrupt state."""

        async def run_past_damage() -> None:
            while True:
                try:
                    return await work()
                except DamagedState as error:
                    log.info(
                        "a task waits for a repair", extra=fields(task=name, why=error.finding)
                    )
                await asyncio.sleep(_DAMAGED_RETRY_S)

        self.spawn(run_past_damage(), name)

    async def cancel(self) -> None:
        """Cancels all tasks, and waits until they have ended."""
        for task in self._tasks:
            task.remove_done_callback(self._ended)
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._end_process(
                RuntimeError(f"{task.get_name()!r} was cancelled by what it waited for")
            )
        elif (error := task.exception()) is not None:
            self._end_process(error)

"""Work that runs for as long as the core lives.

Owns its tasks, and the rule that none of them may end unseen. Must not know what they do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Background:
    """The tasks of one event loop. A task that fails ends the process. So does a task that is
    cancelled through something it awaited, because its work would silently stop."""

    def __init__(self, end_process: Callable[[BaseException], None]) -> None:
        self._end_process = end_process
        self._tasks: list[asyncio.Task[None]] = []

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs `work` until it returns, or until `cancel`."""
        task = asyncio.create_task(work, name=name)
        self._tasks.append(task)
        task.add_done_callback(self._ended)

    async def cancel(self) -> None:
        """Returns once all have ended."""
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

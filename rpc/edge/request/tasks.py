"""Runs tasks that must finish even if their client disconnects."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

from quorepo.rpc.edge.request.record import current_change
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import shielded

log = logging.getLogger(__name__)


class Tasks:
    """Tracks tasks that must finish even if their client leaves; a stopping node waits for them."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    async def finish[T](self, work: Coroutine[Any, Any, T], name: str) -> T:
        """Runs `work` in a task that continues if the client disconnects, and returns its result.
        The request's log line waits for the task.
        """
        return await shielded(self.begin(work, name))

    def begin[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Starts a task for the current request, whose log line waits until the task ends."""
        task = self.spawn(work, name)
        change = current_change()
        if change is not None:
            change.follow(task)
        return task

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Starts `work` as a task that runs to completion even if the client disconnects."""
        task = asyncio.create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    async def drain(self, timeout_s: float) -> int:
        """Waits for the tasks that must finish before the node stops. Returns how many are still
        running after `timeout_s`.
        """
        if self._running:
            await asyncio.wait(set(self._running), timeout=timeout_s)
        return len(self._running)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.debug("spawned work failed", extra=fields(task=task.get_name()), exc_info=error)

"""Lets simultaneous requests for the same thing share one call.

The call runs in its own task, so a client that leaves does not fail the others. It is cancelled
when its last waiter has left.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator

from quorepo.storage.processes.tasks import shielded

Notify = Callable[[str], None]


class _Running[T]:
    """A call in progress, with the progress callbacks of all who wait for it."""

    def __init__(self) -> None:
        self.task: asyncio.Task[T] | None = None
        self.listeners: list[Notify] = []

    def notify(self, text: str) -> None:
        for listener in self.listeners:
            listener(text)


class SharedCalls[T]:
    """Lets concurrent callers with the same key share one call and its result (single flight).

    Used on one event loop.
    """

    def __init__(self) -> None:
        self._running: dict[Hashable, _Running[T]] = {}

    def __len__(self) -> int:
        return len(self._running)

    def __iter__(self) -> Iterator[Hashable]:
        return iter(self._running)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._running

    async def run(
        self, key: Hashable, call: Callable[[Notify], Awaitable[T]], listener: Notify
    ) -> T:
        """Returns the result of the running call for `key`, and starts `call` if none runs;
        `listener` receives the call's progress messages.

        `call` gets a function that sends progress to all waiters. The call is cancelled only when
        its last waiter is cancelled. Raises what the call raises.
        """
        running = self._running.get(key)
        if running is None:
            running = self._running[key] = _Running()
            running.task = asyncio.create_task(self._call(key, call, running))
        assert running.task is not None
        running.listeners.append(listener)
        try:
            return await shielded(running.task)
        finally:
            running.listeners.remove(listener)
            if not running.listeners and not running.task.done():
                # A later caller starts a new call, and does not share the cancellation.
                self._forget(key, running)
                running.task.cancel()
                # The last waiter awaits the end, so the call's files are gone when this returns.
                await asyncio.wait({running.task})

    async def _call(
        self, key: Hashable, call: Callable[[Notify], Awaitable[T]], running: _Running[T]
    ) -> T:
        try:
            return await call(running.notify)
        finally:
            self._forget(key, running)

    def _forget(self, key: Hashable, running: _Running[T]) -> None:
        if self._running.get(key) is running:
            del self._running[key]

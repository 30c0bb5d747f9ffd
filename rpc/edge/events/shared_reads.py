"""Caches database reads briefly, so that the many watchers that one event wakes share one read.

A result is reused only while a new read would give the same. Two things end that: the core counts a
change, or the feed wakes watchers. The second is needed because the feed can see a change before
the core counts it. A watcher that then got an older page would never be woken for that change.

The reads must not depend on who watches: each watcher checks its rights on the result.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from operator import itemgetter
from typing import Any

from cachetools import LRUCache

from quorepo.rpc.edge.reads.states import States

_ROWS_MAX = 10_000  # a few MB


class _Version:
    """The reads that began at one version of the states."""

    def __init__(self, change_number: int) -> None:
        self.change_number = change_number
        self.running: dict[Hashable, asyncio.Event] = {}
        # Each result is stored with its number of rows.
        self.results = LRUCache[Hashable, tuple[Any, int]](_ROWS_MAX, getsizeof=itemgetter(1))


class SharedReads:
    """A cache of the database reads of event watchers, which lasts until the state next changes.
    Lives in one event loop.

    Unlike `SharedCalls` it shares no failure, because a read runs under one watcher's deadline.
    """

    def __init__(self, states: States) -> None:
        self._states = states
        self._version: _Version | None = None

    def invalidate(self) -> None:
        """Keeps later callers from getting the result of any read that has already begun."""
        self._version = None

    async def get[T](
        self, key: Hashable, read: Callable[[], Awaitable[T]], rows_of: Callable[[T], int]
    ) -> T:
        """Returns the result of `read`, or the shared result of a read with the same key. The
        caller must not change it.
        """
        number = self._states.change_number
        if number is None:
            return await read()
        if self._version is None or self._version.change_number != number:
            self._version = _Version(number)
        version = self._version

        if running := version.running.get(key):
            await running.wait()
        if cached := version.results.get(key):
            result: T = cached[0]
            return result
        if running:  # that read failed, and retries in a row would add up their timeouts
            return await read()

        done = version.running[key] = asyncio.Event()
        try:
            result = await read()
            version.results[key] = result, min(1 + rows_of(result), _ROWS_MAX)
            return result
        finally:
            del version.running[key]
            done.set()

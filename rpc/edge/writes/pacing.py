"""Spaces out the batches of a congested node, so that more writes share each one.

A round of Raft, its syncs and its SQLite commits cost about as much for ten writes as for one. So
when rounds get slow, fewer and larger ones finish the same writes sooner. Only the delay beyond the
fastest round counts, because no waiting shortens a distance.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator

_INTERVAL_S_MAX = 0.15
_INTERVAL_PER_DELAY = 5
_CONCURRENT_MIN = 3  # fewer writers never wait, however slow a round is
_CROWDED_S = 2 * _INTERVAL_S_MAX  # writers that were answered together come back one by one


class Pacer:
    """Lets concurrent writers start together, like PostgreSQL's `commit_delay`.

    Lives in one event loop.
    """

    def __init__(self) -> None:
        self._writers = 0  # that wait or run
        self._crowded_until = 0.0
        self._fastest_s = math.inf
        self._delay_s = 0.0  # a moving average of the time beyond `_fastest_s`
        self._next_start_at = 0.0
        self._start: asyncio.Event | None = None  # while writers wait

    @contextlib.asynccontextmanager
    async def paced(self) -> AsyncIterator[None]:
        """Waits for the next start, and measures the `with` block as one round."""
        clock = asyncio.get_running_loop().time
        self._writers += 1
        if self._writers >= _CONCURRENT_MIN:
            self._crowded_until = clock() + _CROWDED_S
        try:
            await self._next_start().wait()
            started_at = clock()
            yield
            self._note_round(clock() - started_at)
        finally:
            self._writers -= 1

    def _next_start(self) -> asyncio.Event:
        if self._start is None:
            self._start = asyncio.Event()
            # Even a time in the past comes after all writers that are ready to run now.
            asyncio.get_running_loop().call_at(self._next_start_at, self._start_round, self._start)
        return self._start

    def _start_round(self, start: asyncio.Event) -> None:
        start.set()
        self._start = None
        if (now := asyncio.get_running_loop().time()) < self._crowded_until:
            self._next_start_at = now + min(_INTERVAL_S_MAX, _INTERVAL_PER_DELAY * self._delay_s)

    def _note_round(self, took_s: float) -> None:
        self._fastest_s = min(self._fastest_s, took_s)
        delay_s = min(_INTERVAL_S_MAX, took_s - self._fastest_s)  # an election is no congestion
        self._delay_s += (delay_s - self._delay_s) / 8

"""Enforces the timeouts of pending requests to the Raft thread.

Every request completes by its deadline at the latest. pysyncobj, in contrast, never calls some
callbacks when a connection is reset.
"""

import heapq
import itertools
import math
from concurrent.futures import Future
from typing import Any

from quorepo.storage.errors import Unavailable

_COMPACT_ABOVE = 1024  # entries in the heap below which dead ones may stay


class Wait[T]:
    """A pending request to the Raft thread, with a deadline.

    A caller on another thread waits for `future`, and cannot cancel it.
    """

    late = "the node did not answer in time"

    def __init__(self, deadline: float = math.inf) -> None:
        """`deadline` is in seconds on the engine's monotonic clock."""
        self.future: Future[T] = Future()
        self.future.set_running_or_notify_cancel()
        self.deadline = deadline

    @property
    def done(self) -> bool:
        """Whether the request has completed, with a result or an error."""
        return self.future.done()

    def expire(self) -> None:
        """Completes a pending request to the Raft thread as timed out, with the outcome known by
        then.
        """
        self._fail(self.late)

    def stop(self) -> None:
        """Completes a pending request to the Raft thread at shutdown, with the outcome known by
        then.
        """
        self._fail("the node is stopping")

    def _fail(self, why: str) -> None:
        if not self.done:
            self.future.set_exception(Unavailable(why))


class Deadlines:
    """Times out the pending requests of one Raft group. Only the Raft thread uses it."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Wait[Any]]] = []
        self._order = itertools.count()
        self._compact_at = _COMPACT_ABOVE

    def add(self, wait: Wait[Any]) -> None:
        """Registers a pending request, so that it times out at its deadline."""
        heapq.heappush(self._heap, (wait.deadline, next(self._order), wait))
        if len(self._heap) > self._compact_at:
            # Most waits end long before their deadline; the heap must not grow with the rate.
            self._heap = [item for item in self._heap if not item[2].done]
            heapq.heapify(self._heap)
            self._compact_at = max(_COMPACT_ABOVE, 2 * len(self._heap))

    def next(self) -> float:
        """Returns the earliest deadline of a pending request; infinite if there is none."""
        while self._heap and self._heap[0][2].done:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else math.inf

    def expire(self, now: float) -> None:
        """Times out every pending request whose deadline has passed."""
        while self._heap and self._heap[0][0] <= now:
            wait = heapq.heappop(self._heap)[2]
            if not wait.done:
                wait.expire()

    def stop(self) -> None:
        """Aborts every pending request, because the Raft host is shutting down."""
        waits = [wait for _, _, wait in sorted(self._heap)]
        self._heap.clear()
        for wait in waits:
            if not wait.done:
                wait.stop()

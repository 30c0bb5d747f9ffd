"""Limits concurrent requests to each webhook receiver, and adapts the limit to their outcomes."""

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Hashable, Iterator

from quorepo.rpc.edge.callbacks.callback_sender import NotDelivered
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.features.webhooks.window import Outcome, Window
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_LOG_INTERVAL_S = 60.0


class ResizableSemaphore:
    """A semaphore whose number of slots can change, and which serves several queues of waiters
    round-robin.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self.taken = 0
        self._queues: dict[Hashable, deque[asyncio.Future[None]]] = {}  # the next one first

    def resize(self, count: int) -> None:
        """Sets the number of slots. Current holders keep theirs."""
        self._count = count
        self._serve()

    @contextlib.asynccontextmanager
    async def slot(self, queue: Hashable) -> AsyncIterator[None]:
        """Waits for a slot, in FIFO order within `queue`, and holds it during the `with` block."""
        given: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queues.setdefault(queue, deque()).append(given)
        self._serve()
        try:
            await given
            yield
        finally:
            if not given.cancelled():
                self.taken -= 1
                self._serve()

    def _serve(self) -> None:
        while self._queues and self.taken < self._count:
            queue = next(iter(self._queues))
            waiters = self._queues.pop(queue)
            given = waiters.popleft()
            if waiters:
                self._queues[queue] = waiters

            if not given.cancelled():
                self.taken += 1
                given.set_result(None)


class Receiver:
    """Enforces the adaptive concurrency limit (`Window`) of one webhook receiver with semaphores.
    Lives in the edge's event loop.
    """

    def __init__(self, window: Window, metrics: EdgeMetrics) -> None:
        self._window = window
        self._metrics = metrics
        self.requests = ResizableSemaphore(window.slots)
        self.retries = ResizableSemaphore(window.retry_slots)
        self._answered = 0
        self._logged_at = -math.inf

    @contextlib.contextmanager
    def observe(self, webhook_id: str, *, is_retry: bool) -> Iterator[None]:
        """Observes the outcome of the request in the `with` block, and adapts the concurrency
        limit. The caller holds a slot.

        Only NotDelivered counts as the receiver's failure.
        """
        clock = asyncio.get_running_loop().time
        began_at = clock()
        others = self.requests.taken - 1
        answered_before = self._answered

        def outcome(*, is_delivered: bool) -> Outcome:
            answered = self._answered - answered_before
            return Outcome(is_delivered, is_retry, clock() - began_at, others, answered)

        try:
            yield
        except NotDelivered:
            self._adapt(outcome(is_delivered=False), webhook_id)
            raise

        self._adapt(outcome(is_delivered=True), webhook_id)
        self._answered += 1

    def _adapt(self, outcome: Outcome, webhook_id: str) -> None:
        before = self._window
        window = self._window = before.after(outcome)
        self.requests.resize(window.slots)
        self.retries.resize(window.retry_slots)
        if window.slots >= before.slots and window.retry_slots >= before.retry_slots:
            return

        self._metrics.webhook_slowdowns.inc()
        now = asyncio.get_running_loop().time()
        if now >= self._logged_at + _LOG_INTERVAL_S:
            self._logged_at = now
            sizes = fields(webhook=webhook_id, requests=window.slots, retries=window.retry_slots)
            log.info("webhook concurrency reduced", extra=sizes)

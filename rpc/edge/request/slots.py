"""Bounds the pushes, the fetches and the calls in threads that a node serves at a time.

A request takes a *slot* before it starts its work, and holds it until that work ends. The slots are
divided by user, so that one user's load cannot shut out the others (docs/sizing.md, "Fair use").
"""

import asyncio
import contextlib
import functools
import math
import sys
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from weakref import WeakValueDictionary

from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import (
    RequestContext,
    current_request,
    has_client_left,
    request_to_authorize,
    user_served,
)
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.external_calls import DaemonThreads
from quorepo.storage.workers.shares import (
    FairSemaphore,
    QueueHooks,
    Shares,
    Slots,
    Waiter,
    admitted,
)

_TURN_PATIENCE_S = 30.0
_REVIEW_INTERVAL_S = 1.0  # so soon a waiting push notices a stop or a lost grant
_TRY_LATER = "try again later, or try another node"


class NotAcceptingWork(Unavailable):
    """Raised when this node refuses new work, because it is drained or is stopping."""


def queue_hooks(metrics: EdgeMetrics, queue: str) -> QueueHooks:
    """Returns the two hooks that a fair queue needs: a test of whether a waiting client has left,
    and a metric counter for requests served out of order. `queue` is its label in the metrics.
    """
    return QueueHooks(has_client_left, metrics.queue_overtakes.labels(queue).inc)


class FairThreads:
    """A thread pool that users share fairly.

    One user may occupy `count` threads. With `has_reserve`, the pool has some more for others.
    """

    def __init__(
        self, count: int, name: str, *, daemon: bool = False, has_reserve: bool = True
    ) -> None:
        """With `daemon`, a call that waits for another server does not delay the node's stop."""
        self._slots = Slots(count, has_reserve=has_reserve)
        count += self._slots.shares.reserve
        self._threads = DaemonThreads(count, name) if daemon else ThreadPoolExecutor(count, name)

    def close(self, *, wait: bool) -> None:
        """Shuts down the thread pool, and cancels the calls that have not started."""
        self._threads.shutdown(wait=wait, cancel_futures=True)

    async def run[T](
        self, function: Callable[[], T], on_start: Callable[[], None] | None = None
    ) -> T:
        """Waits for the current user's turn, and calls `function` in a thread. The event loop calls
        `on_start` just before that."""
        loop, waiter, call = asyncio.get_running_loop(), self._slots.ask(user_served()), None

        def end_later(_call: object) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(self._slots.end, waiter)

        try:
            await waiter.given
            if on_start is not None:
                on_start()
            call = self._threads.submit(function)
            return await asyncio.wrap_future(call)
        finally:
            if call is None or call.done():
                self._slots.end(waiter)
            else:  # a cancel stops no thread
                call.add_done_callback(end_later)
            del call  # a traceback may keep this frame, and must not keep the result


class PerCallerSlots[T]:
    """Limits each caller's concurrent work with a separate semaphore.

    Fairness among callers is left to the queue that the work enters next.
    """

    def __init__(self, new_semaphore: Callable[[], T]) -> None:
        self._new_semaphore = new_semaphore
        self._semaphores: WeakValueDictionary[str, T] = WeakValueDictionary()

    def for_caller(self, caller: str = "") -> T:
        """Returns the semaphore of a caller, by default the current one."""
        return self._semaphores.setdefault(caller or user_served(), self._new_semaphore())


def walk_slots(workers: int, metrics: EdgeMetrics) -> PerCallerSlots[Slots]:
    """Returns per-caller semaphores that limit concurrent history walks for rule checks to the
    number of workers.
    """
    hooks = queue_hooks(metrics, "rules")
    return PerCallerSlots(lambda: Slots(workers, hooks))


class RequestSlots:
    """Limits how many requests run at a time. Fetches use this class, and pushes a subclass.

    The others wait, because git does not retry. The user with the fewest slots is next.
    """

    _ONE, _MANY, _WAIT_KEY, _WRITES = "fetch", "fetches", "limits.worker_timeout_s", False

    def __init__(
        self,
        count_max: int,
        stopping: asyncio.Event,
        metrics: EdgeMetrics,
        waiting_max: int,
        wait_s: float,
    ) -> None:
        self._slots = Slots(count_max, queue_hooks(metrics, self._MANY))
        self._waiting = Shares(waiting_max)
        self._stopping = stopping
        self._metrics = metrics
        self._wait_s = wait_s

    @property
    def running(self) -> int:
        """Requests that hold a slot."""
        return self._slots.shares.taken

    @property
    def waiting(self) -> int:
        """Requests that wait for a slot."""
        return self._slots.line.length

    def check_open(self) -> None:
        """Raises Unavailable if this node accepts no new request of this kind, as during a
        shutdown.
        """
        if self._stopping.is_set():
            raise NotAcceptingWork("this node is shutting down", next_step="try again")

    def check_capacity(self) -> None:
        """Raises Unavailable when a request of the current user could neither run nor wait."""
        self.check_open()
        user = user_served()
        if not (self._slots.shares.has_capacity(user) or self._waiting.has_capacity(user)):
            raise self._busy("push.waiting_max", f"{self._waiting.taken} {self._MANY} are queued")

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Waits for a slot and holds it. No later queue refuses the holder as busy.

        Raises Unavailable when the wait was too long, and as `check_capacity`.
        """
        self.check_capacity()
        waiter = self._slots.ask(user_served())
        try:
            if not waiter.given.done():
                self._waiting.add(waiter.caller, 1)
                try:
                    await self._wait(waiter)
                finally:
                    self._waiting.release(waiter.caller)
            with admitted():
                yield
        finally:
            self._slots.end(waiter)

    async def _wait(self, waiter: Waiter[None]) -> None:
        with Phase("queue"):
            await self._until_given(waiter, None)

    async def _until_given(self, waiter: Waiter[None], ctx: RequestContext | None) -> None:
        """Waits for the slot. It also checks the deadline and the rights of `ctx` meanwhile."""
        now = asyncio.get_running_loop().time
        too_long_at = now() + self._wait_s
        deadline = math.inf if ctx is None else ctx.deadline
        while not waiter.given.done():
            if now() >= too_long_at:
                why = f"the {self._ONE} waited {self._wait_s:g} s in the queue"
                raise self._busy(self._WAIT_KEY, why)
            if now() >= deadline:
                raise self._busy("deadline", "deadline exceeded while queued")
            pause_s = min(_REVIEW_INTERVAL_S, too_long_at - now(), deadline - now())
            await asyncio.wait([waiter.given], timeout=pause_s)
            self.check_open()
            if ctx is not None:
                ctx.recheck_rights()

    def _busy(self, limit: str, why: str) -> Unavailable:
        self._metrics.busy_refusals.labels(limit).inc()
        message = f"this node is busy: {why} ({limit})"
        return Unavailable(message, unchanged=self._WRITES, next_step=_TRY_LATER)


class PushSlots(RequestSlots):
    """Limits how many pushes, and API calls that commit, merge or create a repository, run at a
    time.

    An unhealthy node gives none, and a drained node none to new requests. A caller that loses a
    right while it waits gets the error of `RequestContext.require`.
    """

    _ONE, _MANY, _WAIT_KEY, _WRITES = "push", "pushes", "push.wait_s", True

    _drained_at = math.inf  # by `time.perf_counter`
    problem = ""  # why this node can take none, for people; empty: it can

    @functools.cached_property
    def _turns(self) -> FairSemaphore:
        # The slots of pushes bound the waiters.
        return FairSemaphore(1, sys.maxsize, "pushes wait", 1, _TURN_PATIENCE_S)

    @contextlib.asynccontextmanager
    async def turn_for_many_refs(self) -> AsyncIterator[None]:
        """Lets one push of very many refs run at a time, because each holds them all in memory.
        Another user's push gets an extra turn after a while, so a slow client blocks nobody."""
        async with contextlib.AsyncExitStack() as stack:
            with Phase("queue"):
                await stack.enter_async_context(self._turns.slot(user_served()))
            yield

    @property
    def drained(self) -> bool:
        """Whether an operator has drained this node, so that it refuses new pushes."""
        return self._drained_at < math.inf

    @drained.setter
    def drained(self, is_drained: bool) -> None:
        """Sets whether this node is drained, and so refuses new pushes."""
        self._drained_at = min(self._drained_at, time.perf_counter()) if is_drained else math.inf

    def _outlasts_drain(self, ctx: RequestContext | None) -> bool:
        # Balancers may still send clones to a drained node, and git retries no push.
        return ctx is not None and (ctx.fills_cache or ctx.began_at < self._drained_at)

    def check_open(self) -> None:
        """Raises Unavailable if this node is stopping, drained or too unhealthy for pushes."""
        super().check_open()
        if self.drained and not self._outlasts_drain(current_request()):
            raise NotAcceptingWork(
                "this node is drained and accepts no pushes",
                unchanged=True,
                next_step="use another node",
            )
        if self.problem:
            raise Unavailable(
                f"{self.problem}: it accepts no pushes",
                unchanged=True,
                next_step="use another node, and tell its operator: quorepo cluster health",
            )

    async def _wait(self, waiter: Waiter[None]) -> None:
        with Phase("wait", self._metrics.push_phase("wait")):
            await self._until_given(waiter, request_to_authorize())

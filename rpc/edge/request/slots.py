"""Bounds the pushes and the fetches that a node serves at a time."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from collections.abc import AsyncIterator, Iterator

from quorepo.rpc.config.sections import PushSection
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.visits import current_visit, user_served
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import Line, Shares, Waiter, admitted

_REVIEW_INTERVAL_S = 1.0  # so soon a waiting push notices a drain, a stop or a lost grant
_TRY_LATER = "try again later, or try another node"


class TakesNothing(Unavailable):
    """This node was asked to take no new work: it is drained, or it is stopping."""


def _check_running(stopping: asyncio.Event) -> None:
    if stopping.is_set():
        raise TakesNothing("this node is shutting down", next_step="try again")


class FetchSlots:
    """How many fetches are served at a time; more of them are refused, not queued."""

    def __init__(self, count_max: int, stopping: asyncio.Event, metrics: EdgeMetrics) -> None:
        self._shares = Shares(count_max)
        self._stopping = stopping
        self._metrics = metrics

    @contextlib.contextmanager
    def take(self) -> Iterator[None]:
        """Holds one slot. Raises Unavailable when none is free for the current user."""
        _check_running(self._stopping)
        user = user_served()
        if not self._shares.take(user):
            self._metrics.busy_refusals.labels("workers.queue_max").inc()
            raise Unavailable(
                f"this node is busy: it serves {self._shares.taken} fetches already "
                "(workers.queue_max)",
                next_step=_TRY_LATER,
            )
        try:
            yield
        finally:
            self._shares.give_back(user)


class PushSlots:
    """How many pushes are served at a time. More of them wait, because git does not retry.

    The user with the fewest slots is next, and one user's pushes keep their order. The API's
    commits, merges and new repositories count as pushes.
    """

    def __init__(
        self, count_max: int, stopping: asyncio.Event, metrics: EdgeMetrics, config: PushSection
    ) -> None:
        self._slots = Shares(count_max)
        self._waiting = Shares(config.waiting_max)
        self._line: Line[None] = Line(sys.maxsize, sys.maxsize)  # the two above are its bounds
        self._stopping = stopping
        self._metrics = metrics
        self._config = config
        self.drained = False  # an operator wants no more pushes here
        self.problem = ""  # why this node can take none, for people; empty: it can

    @property
    def running(self) -> int:
        """Pushes that hold a slot."""
        return self._slots.taken

    @property
    def waiting(self) -> int:
        """Pushes that wait for a slot."""
        return len(self._line.waiting)

    def check_open(self) -> None:
        """Raises Unavailable when this node takes no push, whether or not a slot is free."""
        _check_running(self._stopping)
        if self.drained:
            raise TakesNothing(
                "this node is drained and takes no pushes; nothing was changed",
                next_step="use another node",
            )
        if self.problem:
            raise Unavailable(
                f"{self.problem}: it takes no pushes; nothing was changed",
                next_step="use another node, and tell its operator: quorepo cluster health",
            )

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Waits for a slot and holds it. No later queue refuses the holder as busy.

        Raises:
            Unavailable: the queue is full, the wait was too long, or as `check_open`.
            What `Visit.require` raises: the caller lost a right while it waited.
        """
        self.check_open()
        waiter = self._line.join(user_served())
        try:
            # This overtakes nobody unfairly: every waiter for whom there was room has its slot.
            if not self._give(waiter):
                await self._wait(waiter)
            with admitted():
                yield
        finally:
            if waiter.given.done():
                self._give_back(waiter.caller)
            else:
                self._line.leave(waiter)

    def _give(self, waiter: Waiter[None]) -> bool:
        if not self._slots.take(waiter.caller):
            return False
        self._line.take(waiter)
        waiter.given.set_result(None)
        return True

    def _give_back(self, user: str) -> None:
        self._slots.give_back(user)
        self._line.ended(user)
        while (waiter := self._line.first()) is not None and self._give(waiter):
            pass

    async def _wait(self, waiter: Waiter[None]) -> None:
        if not self._waiting.take(waiter.caller):
            raise self._busy("push.waiting_max", f"{self._waiting.taken} pushes wait already")
        try:
            with Phase("wait", self._metrics.push_phase("wait")):
                await self._until_given(waiter)
        finally:
            self._waiting.give_back(waiter.caller)

    async def _until_given(self, waiter: Waiter[None]) -> None:
        now, visit, wait_s = asyncio.get_running_loop().time, current_visit(), self._config.wait_s
        too_long_at = now() + wait_s
        deadline = math.inf if visit is None else visit.deadline
        while not waiter.given.done():
            if now() >= too_long_at:
                raise self._busy("push.wait_s", f"the push waited {wait_s:g} s for its turn")
            if now() >= deadline:
                raise self._busy("deadline", "the call's time was over before its turn")
            pause_s = min(_REVIEW_INTERVAL_S, too_long_at - now(), deadline - now())
            await asyncio.wait([waiter.given], timeout=pause_s)
            self.check_open()
            if visit is not None:
                visit.require_again()

    def _busy(self, limit: str, why: str) -> Unavailable:
        self._metrics.busy_refusals.labels(limit).inc()
        return Unavailable(
            f"this node is busy: {why} ({limit}); nothing was changed", next_step=_TRY_LATER
        )

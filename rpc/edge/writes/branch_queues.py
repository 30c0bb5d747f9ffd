"""Queues the writers of a branch on this node, so that they take turns.

A writer that builds on a branch's tip and loses the race has wasted its work, and most of forty
simultaneous writers would lose. So writers queue, and hold no worker and no slot while they wait.
Must not know what a turn is used for, or why it was lost. Two simultaneous turns are harmless: they
only cost one writer another attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Hashable

from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import has_capacity, nearness


class _Line:
    """The queue of the writers of one branch. The first writer has the turn."""

    def __init__(self) -> None:
        self.holder: asyncio.Future[None] | None = None
        self.waiting: dict[asyncio.Future[None], str] = {}  # with their users, the next first


class BranchQueues:
    """Queues this node's writers of each branch, so they take turns; lives in one event loop."""

    def __init__(self, turn_s: float, waiting_max: int) -> None:
        """A turn stops blocking others after `turn_s`. A line holds `waiting_max` writers, plus a
        reserve for other users."""
        self._turn_s = turn_s
        self._waiting_max = waiting_max
        self._lines: dict[Hashable, _Line] = {}

    def is_free(self, thing: Hashable) -> bool:
        """Returns whether no writer holds or waits for the turn at `thing`."""
        return thing not in self._lines

    @contextlib.asynccontextmanager
    async def turn(self, thing: Hashable, timeout_s: float = math.inf) -> AsyncIterator[None]:
        """Waits for the writer's turn at `thing`, and holds it. Users take turns, each in order of
        arrival. A cancelled writer gives up its place.

        Raises:
            Unavailable: too many wait already, or no turn came within `timeout_s`.
        """
        line = self._lines.setdefault(thing, _Line())
        loop = asyncio.get_running_loop()
        ticket: asyncio.Future[None] = loop.create_future()
        user = user_served()
        if line.holder is None:
            line.holder = ticket
        elif not has_capacity(self._waiting_max, line.waiting.values(), user):
            raise Unavailable(
                f"{len(line.waiting)} other requests are already queued for this branch "
                "(api.branch_writers_max); nothing was changed",
                next_step="try again in a few seconds",
            )
        else:
            line.waiting[ticket] = user
        try:
            if line.holder is not ticket:
                with Phase("wait"):
                    await self._wait(line, ticket, timeout_s)
            timer = loop.call_later(self._turn_s, self._end, thing, line, ticket, user)
            try:
                yield
            finally:
                timer.cancel()
        finally:
            self._end(thing, line, ticket, user)

    async def _wait(self, line: _Line, ticket: asyncio.Future[None], timeout_s: float) -> None:
        before = len(line.waiting)
        try:
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                await ticket
        except TimeoutError:
            raise Unavailable(
                f"deadline exceeded while queued for the branch ({before} ahead in the queue); "
                "nothing was changed",
                next_step="retry with the same request id and a longer timeout",
            ) from None

    def _end(self, thing: Hashable, line: _Line, ticket: asyncio.Future[None], user: str) -> None:
        """Passes the turn to the next writer, if this writer had it."""
        if line.holder is not ticket:
            line.waiting.pop(ticket, None)
            return
        line.holder = None
        if len(set(line.waiting.values())) > 1:  # this user's writers go behind all others
            in_turn = sorted(line.waiting.items(), key=lambda item: nearness(item[1], user))
            line.waiting = dict(in_turn)
        while line.waiting and line.holder is None:
            following = next(iter(line.waiting))
            del line.waiting[following]
            if not following.done():  # else its client has just left
                line.holder = following
                following.set_result(None)
        if line.holder is None and self._lines.get(thing) is line:
            del self._lines[thing]

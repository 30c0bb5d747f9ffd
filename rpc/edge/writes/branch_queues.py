"""Queues the writers of a branch on this node, so that they take turns.

A writer that builds on a branch's tip and loses the race has wasted its work, and most of forty
simultaneous writers would lose. So writers queue, and hold no worker and no slot while they wait.
Two simultaneous turns are harmless: they only cost one writer another attempt.
"""

import asyncio
import contextlib
import math
import sys
from collections.abc import AsyncIterator, Hashable

from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import NO_HOOKS, FairQueue, QueueHooks, Waiter, has_capacity


class _Line(FairQueue[None]):
    """The queue of the writers of one branch, and the writer that has the turn."""

    def __init__(self, hooks: QueueHooks) -> None:
        super().__init__(1, sys.maxsize, hooks=hooks)
        self.holder: Waiter[None] | None = None

    def pass_turn(self) -> None:
        """Gives the turn to the next writer, if one waits."""
        self.holder = self.next()
        if self.holder is not None:
            self.holder.given.set_result(None)


class BranchQueues:
    """Queues this node's writers of each branch, so they take turns; lives in one event loop."""

    def __init__(self, turn_s: float, waiting_max: int, hooks: QueueHooks = NO_HOOKS) -> None:
        """A turn stops blocking others after `turn_s`. A line holds `waiting_max` writers, plus a
        reserve for other users."""
        self._turn_s = turn_s
        self._waiting_max = waiting_max
        self._hooks = hooks
        self._lines: dict[Hashable, _Line] = {}

    def is_free(self, thing: Hashable) -> bool:
        """Returns whether no writer on this node holds or waits for the branch `thing`."""
        return thing not in self._lines

    @contextlib.asynccontextmanager
    async def turn(self, thing: Hashable, timeout_s: float = math.inf) -> AsyncIterator[None]:
        """Waits until the earlier writers of the branch `thing` are done, and holds it for the
        block. Users take turns. A cancelled writer gives up its place.

        Raises:
            Unavailable: too many wait already, or no turn came within `timeout_s`.
        """
        line = self._lines.get(thing) or _Line(self._hooks)
        user = user_served()
        queued = [waiter.caller for waiter in line.waiting]
        if line.holder is not None and not has_capacity(self._waiting_max, queued, user):
            raise Unavailable(
                f"{line.length} other requests are already queued for this branch "
                "(api.branch_writers_max)",
                unchanged=True,
                next_step="try again in a few seconds",
            )

        self._lines[thing] = line
        writer = line.join(user)
        if line.holder is None:
            line.pass_turn()

        try:
            if line.holder is not writer:
                with Phase("wait"):
                    await self._wait(line, writer, timeout_s)
            loop = asyncio.get_running_loop()
            timer = loop.call_later(self._turn_s, self._end, thing, line, writer)
            try:
                yield
            finally:
                timer.cancel()
        finally:
            self._end(thing, line, writer)

    async def _wait(self, line: _Line, writer: Waiter[None], timeout_s: float) -> None:
        before = line.length
        try:
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                await writer.given
        except TimeoutError:
            raise Unavailable(
                f"deadline exceeded while queued for the branch ({before} ahead in the queue)",
                unchanged=True,
                next_step="retry with the same request id and a longer timeout",
            ) from None

    def _end(self, thing: Hashable, line: _Line, writer: Waiter[None]) -> None:
        """Passes the turn to the next writer, if this writer had it."""
        if line.holder is not writer:
            line.leave(writer)
            return

        line.ended(writer)
        line.pass_turn()
        if line.holder is None:
            del self._lines[thing]

"""Lets this edge propose only one expensive Raft entry at a time, so that other requests do not
starve.

One thread on each node applies all entries, and every read waits for the entries before it. So
expensive entries must wait here, and not in the log.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from typing import Final

from quorepo.rpc.config.sections import PushSection
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import (
    request_to_authorize,
    user_served,
)
from quorepo.rpc.edge.request.slots import queue_hooks
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.shares import FairSemaphore

# An entry's cost is an estimate of apply's CPU time, in microseconds.
CHEAP_US: Final = 5_000  # about what any write costs; such an entry never waits
SHARED_US: Final = 100_000  # for the entries that need no turn, together


class LogTurns:
    """The queue in which Raft entries that are expensive to apply wait before they are proposed.

    Users take turns. Lives in the edge's event loop.
    """

    def __init__(self, push: PushSection, metrics: EdgeMetrics) -> None:
        self._wait_s = push.wait_s
        self._metrics = metrics
        self._turn = FairSemaphore(
            count=1,
            waiting_max=push.waiting_max,
            what="large writes wait",
            extra=0,
            patience_s=push.wait_s,
            on_refusal=metrics.busy_refusals.labels("push.waiting_max").inc,
            hooks=queue_hooks(metrics, "log"),
        )
        self._shared_us = 0
        self._next_turn_at = -math.inf  # by the loop's clock

    @contextlib.asynccontextmanager
    async def take(self, cost_us: int) -> AsyncIterator[None]:
        """Waits until a Raft entry that takes `cost_us` to apply may be proposed. The block
        proposes it, and waits for its result.

        Raises Unavailable after `push.wait_s`, at the request's deadline, or if the queue is full.
        """
        if cost_us <= CHEAP_US:
            yield
        elif self._shared_us + cost_us <= SHARED_US:
            self._shared_us += cost_us
            try:
                yield
            finally:
                self._shared_us -= cost_us
        else:
            async with contextlib.AsyncExitStack() as held:
                await self._wait(held)
                yield

    def pause(self, seconds: float) -> None:
        """Holds back expensive Raft entries for `seconds`, so that other requests that need several
        entries can finish first.
        """
        ends = asyncio.get_running_loop().time() + seconds
        self._next_turn_at = max(self._next_turn_at, ends)

    async def _wait(self, held: contextlib.AsyncExitStack) -> None:
        ctx, now = request_to_authorize(), asyncio.get_running_loop().time
        ends, limit = min(
            (now() + self._wait_s, "push.wait_s"), (ctx.deadline if ctx else math.inf, "deadline")
        )
        try:
            with Phase("wait"):
                async with asyncio.timeout_at(ends):
                    await held.enter_async_context(self._turn.slot(user_served()))
                    if (pause_s := self._next_turn_at - now()) > 0:
                        await asyncio.sleep(pause_s)
        except TimeoutError:
            self._metrics.busy_refusals.labels(limit).inc()
            raise Unavailable(
                f"this node is busy: the write waited for other large writes ({limit})",
                next_step="try again later",
            ) from None

        if ctx is not None:
            ctx.recheck_rights()

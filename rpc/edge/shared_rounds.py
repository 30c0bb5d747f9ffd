"""Batches concurrent callers of the same query, such as a Raft read index, into rounds of one call
each.

An answer is valid only for callers that arrived before the query was made: a read index covers what
was acknowledged until then. So all callers that arrive during a round share the next round. Under
load an answer costs a share of a call, and a lone caller pays nothing extra.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

_OVERLAPPING_MAX = 16


class Rounds[Item, Answer]:
    """Batches concurrent requests, such as for a read index, into one call at a time.

    A caller joins the next call, never the running one. Lives in one event loop.
    """

    def __init__(
        self,
        ask: Callable[[Sequence[Item], float], Awaitable[Sequence[Answer]]],
        *,
        overlap_after_s: float = math.inf,
    ) -> None:
        """`ask(items, timeout_s)` makes one call, and returns an answer for each item, in order.

        The next call need not wait for one that is older than `overlap_after_s`, so that callers
        on a long link pay one round trip and not two.
        """
        self._ask = ask
        self._overlap_after_s = overlap_after_s
        self._under_way = 0
        self._next_at = math.inf  # when a call may overlap the newest one
        self._timer: asyncio.TimerHandle | None = None
        # deadline, item, who waits
        self._waiting: list[tuple[float, Item, asyncio.Future[Answer]]] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def ask(self, item: Item, timeout_s: float) -> Answer:
        """Adds `item` to the next batched call, which starts after this method is called, and
        returns the item's answer.

        Raises:
            TimeoutError: not within `timeout_s`.
            Exception: what the query raised.
        """
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[Answer] = loop.create_future()
        self._waiting.append((loop.time() + timeout_s, item, answered))
        self._begin()
        async with asyncio.timeout(timeout_s):
            return await answered

    def _begin(self) -> None:
        if not self._waiting or self._under_way >= _OVERLAPPING_MAX:
            return
        loop = asyncio.get_running_loop()
        if not self._under_way or loop.time() >= self._next_at:
            self._start(loop)
        elif self._timer is None and self._next_at < math.inf:
            self._timer = loop.call_at(self._next_at, self._start, loop)

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, [], None
        self._under_way += 1
        self._next_at = loop.time() + self._overlap_after_s
        task = loop.create_task(self._round(waiting), name="round")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _round(self, waiting: Sequence[tuple[float, Item, asyncio.Future[Answer]]]) -> None:
        loop = asyncio.get_running_loop()
        try:
            # The round uses the latest deadline; the other waiters time out by themselves.
            patience_s = max(deadline for deadline, _, _ in waiting) - loop.time()
            answers = await self._ask([item for _, item, _ in waiting], max(0.001, patience_s))
            for (_, _, answered), answer in zip(waiting, answers, strict=True):
                if not answered.done():
                    answered.set_result(answer)
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - it belongs to those who wait
            for _, _, answered in waiting:
                if not answered.done():
                    answered.set_exception(error)
        finally:
            self._under_way -= 1
            for _, _, answered in waiting:
                answered.cancel()  # of those that have no answer: the loop ends
            self._begin()

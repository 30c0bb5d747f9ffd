"""Clients with timeouts and retries at one of the product's queues, on a virtual clock."""

import asyncio
import contextlib
import dataclasses
import itertools
import math
import random
import selectors
from collections.abc import Callable, Coroutine, Iterable

from quorepo.storage.workers import shares

# Holds a slot for a caller.
Queue = Callable[[str], contextlib.AbstractAsyncContextManager[object]]


class QueueClock:
    """Replaces the clock of all real queues in this process. It moves as far as a test says."""

    def __init__(self, monkeypatch) -> None:
        self.now_s = 0.0
        ticks = itertools.count()  # so that arrivals have an order
        monkeypatch.setattr(shares, "_now_s", lambda: self.now_s + next(ticks) * 1e-6)


class _SkippingSelector(selectors.SelectSelector):
    """Moves the clock instead of sleeping."""

    now_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait for ever"
        self.now_s += timeout
        return []


def in_virtual_time(work: Coroutine):
    """Returns the result of work that does no I/O. Its clock starts at 0."""

    def new_loop():
        selector = _SkippingSelector()
        loop = asyncio.SelectorEventLoop(selector)
        loop.time = lambda: selector.now_s
        return loop

    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(work)


@dataclasses.dataclass(eq=False)
class Job:
    """A client that needs a slot for `work_s`."""

    begins_s: float
    caller: str = "ci"
    work_s: float = 1.0
    timeout_s: float = 8.0  # of each attempt
    attempts: int = 3
    done_s: float = math.inf

    @property
    def took_s(self) -> float:
        """How long it took to succeed; infinite if it gave up."""
        return self.done_s - self.begins_s

    async def run(self, queue: Queue) -> None:
        await asyncio.sleep(self.begins_s)
        for _ in range(self.attempts):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(self.timeout_s, 1e6)), queue(self.caller):
                    await asyncio.sleep(self.work_s)
                self.done_s = asyncio.get_running_loop().time()
                return
            await asyncio.sleep(0.02)  # a new connection


def arrivals(chance: random.Random, begin_s: float, end_s: float, gap_s: float) -> list[float]:
    """Returns times that lie about `gap_s` apart."""
    times = []
    while (begin_s := begin_s + gap_s * chance.uniform(0.5, 1.5)) < end_s:
        times.append(begin_s)
    return times


def serve(queue: Queue, jobs: Iterable[Job]) -> None:
    """Runs the jobs to their ends."""

    async def run_all() -> None:
        await asyncio.gather(*(job.run(queue) for job in jobs))

    in_virtual_time(run_all())

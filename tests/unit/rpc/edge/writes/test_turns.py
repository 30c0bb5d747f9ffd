"""Writers of one branch stand in line: nobody is passed over, and nobody who left is waited for."""

import asyncio

import pytest

from quorepo.rpc.edge.writes.branch_queues import BranchQueues
from quorepo.storage.errors import Unavailable


class Writer:
    """Has its turn until the test ends it."""

    def __init__(self, turns: BranchQueues, branch: str = "main", timeout_s: float = 1000) -> None:
        self.began, self.end = asyncio.Event(), asyncio.Event()
        self.task = asyncio.create_task(self._write(turns, branch, timeout_s))

    async def _write(self, turns: BranchQueues, branch: str, timeout_s: float) -> None:
        async with turns.turn(branch, timeout_s):
            self.began.set()
            await self.end.wait()

    async def finish(self) -> None:
        self.end.set()
        await self.task


async def _in_line(turns: BranchQueues, count: int) -> list[Writer]:
    writers = []
    for _ in range(count):
        writers.append(Writer(turns))
        await asyncio.sleep(0)  # it stands in line
    return writers


async def test_writers_to_a_branch_run_one_at_a_time_in_arrival_order() -> None:
    turns = BranchQueues(1000, 10)
    writers = await _in_line(turns, 5)
    for number, writer in enumerate(writers):
        await writer.began.wait()
        assert [w.began.is_set() for w in writers].count(True) == number + 1
        await writer.finish()
    assert turns.is_free("main")


async def test_writer_to_another_branch_does_not_wait() -> None:
    turns = BranchQueues(1000, 10)
    first, other = Writer(turns), Writer(turns, "topic")
    await asyncio.gather(first.began.wait(), other.began.wait())
    await asyncio.gather(first.finish(), other.finish())


async def test_cancelled_writer_leaves_the_queue_and_releases_the_branch() -> None:
    turns = BranchQueues(1000, 10)
    first, second, third, fourth = await _in_line(turns, 4)
    await first.began.wait()
    second.task.cancel()
    await asyncio.wait([second.task])
    first.task.cancel()
    await third.began.wait()
    # Both at the same moment: the turn is given to one who has left already.
    third.end.set()
    fourth.task.cancel()
    await asyncio.gather(third.task, fourth.task, return_exceptions=True)
    assert turns.is_free("main")


async def test_slow_writer_blocks_others_only_until_its_time_slice_ends() -> None:
    turns = BranchQueues(0.01, 10)
    slow, other, last = await _in_line(turns, 3)
    await other.began.wait()
    assert not slow.task.done()
    await slow.finish()  # it has no turn any more that it could end for others
    await last.began.wait()
    await asyncio.gather(other.finish(), last.finish())
    assert turns.is_free("main")


async def test_writer_is_refused_if_the_queue_is_full_or_its_timeout_expires() -> None:
    turns = BranchQueues(1000, 1)
    first = Writer(turns)
    await first.began.wait()
    hurried = Writer(turns, timeout_s=0.01)
    with pytest.raises(Unavailable, match="nothing was changed"):
        await hurried.task
    second = Writer(turns)
    await asyncio.sleep(0)
    with pytest.raises(Unavailable, match="branch_writers_max"):
        await Writer(turns).task
    await asyncio.gather(first.finish(), second.finish())
    assert turns.is_free("main")

"""A read in a thread has a budget: long ones take turns, and none outlasts its caller."""

import asyncio
import threading

import pytest
from support.waiting import PATIENCE_S

from quorepo.rpc.edge.reads.states import ReadTooLarge
from quorepo.storage.packs import read_budget
from quorepo.storage.packs.read_budget import LONG_READ, SHORT_READ, TooMuchWork, spend


@pytest.fixture
def states(api):
    return api.under_test.edge.states


def test_long_reads_take_turns_and_leave_the_threads_to_short_ones(api, states):
    began, release, running, most = threading.Semaphore(0), threading.Event(), set(), []

    def long_read():
        spend(2 * SHORT_READ.steps)
        running.add(own := object())
        most.append(len(running))
        began.release()
        assert release.wait(PATIENCE_S)
        running.remove(own)

    async def both():
        long_reads = asyncio.gather(*(states.in_thread(long_read) for _ in range(8)))
        await asyncio.to_thread(began.acquire)
        try:
            return await asyncio.wait_for(states.in_thread(lambda: "short"), PATIENCE_S / 8)
        finally:
            release.set()
            await long_reads

    assert api.under_test.do(both()) == "short"
    assert most == [1] * 8


@pytest.mark.parametrize(
    "read", [lambda: spend(LONG_READ.steps + 1), read_budget.leave_to_worker], ids=["long", "large"]
)
def test_a_read_that_no_budget_covers_fails_alone(api, states, read):
    with pytest.raises(ReadTooLarge):
        api.under_test.do(states.in_thread(read))


def test_a_read_ends_when_its_caller_has_left(api, states):
    began, left, ended = threading.Event(), threading.Event(), threading.Event()

    def read():
        began.set()
        left.wait(PATIENCE_S)
        with pytest.raises(TooMuchWork):
            spend()
        ended.set()

    async def leave():
        task = asyncio.create_task(states.in_thread(read))
        await asyncio.to_thread(began.wait, PATIENCE_S)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        left.set()

    api.under_test.do(leave())
    assert ended.wait(PATIENCE_S)

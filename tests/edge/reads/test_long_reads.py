"""A read in a thread has a budget: long ones take turns, and none outlasts its caller."""

import asyncio
import threading

import pytest
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.reads.states import ReadTooLarge
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.packs import read_budget
from quorepo.storage.packs.read_budget import (
    LONG_READ,
    SHORT_READ,
    TooMuchWork,
    require_long_read,
    spend,
)


@pytest.fixture
def states(api):
    return api.under_test.edge.replica.states


def test_long_reads_run_one_at_a_time_and_do_not_block_short_ones(api, states):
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
def test_read_that_exceeds_every_budget_raises_read_too_large(api, states, read):
    with pytest.raises(ReadTooLarge):
        api.under_test.do(states.in_thread(read))


def test_read_is_aborted_when_its_caller_is_cancelled(api, states):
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


class LongRead:
    """A long read of a user in a repository. It takes steps until it is released."""

    def __init__(self, edge, user, repository):
        self.starts, self.is_running, self._released = 0, False, threading.Event()
        self._task = asyncio.create_task(self._request(edge, user, repository))

    async def _request(self, edge, user, repository):
        with RequestContext(edge.access.guard, Identity(user)) as ctx:
            ctx.name_repository(repository)
            return await edge.replica.states.in_thread(self._read)

    def _read(self):
        require_long_read()
        self.starts += 1
        self.is_running = True
        try:
            while not self._released.wait(0.005):
                spend()
        except TooMuchWork:
            return "a shorter answer"
        finally:
            self.is_running = False
        return "whole"

    async def result(self):
        self._released.set()
        return await self._task


@pytest.fixture
def start(api):
    """Returns a function that starts a `LongRead`, and waits until it runs or is queued."""
    node, reads = api.under_test, []
    restarts = node.edge.base.metrics.queries.labels("long_read", "edge")._value

    async def create(*arguments):
        return LongRead(node.edge, *arguments)

    def started(user, repository):
        before = restarts.get()
        reads.append(node.do(create(user, repository)))
        eventually(lambda: restarts.get() > before, what="the read leaves the short threads")
        return reads[-1]

    async def finish():
        return await asyncio.gather(*(read.result() for read in reads))

    yield started
    assert node.do(finish()) == ["whole"] * len(reads)


def runs(*reads):
    eventually(lambda: all(read.is_running for read in reads), what="the reads run")


def test_long_reads_of_one_repository_delay_none_of_another(start):
    first, *queued = (start("forge", "large") for _ in range(3))

    runs(first, start("forge", "other"))

    assert [read.starts for read in queued] == [0, 0]


def test_users_second_long_read_is_preempted_for_another_user(api, start):
    first = start("forge", "one")
    runs(first)
    second = start("forge", "two")
    runs(second)
    third = start("forge", "three")

    other = start("ada", "one")
    runs(first, other)
    assert (second.is_running, third.starts) == (False, 0)

    for read in (other, third):
        api.under_test.do(read.result())
    runs(first, second)
    assert (first.starts, second.starts) == (1, 2)


def test_one_users_long_reads_alternate_between_repositories_while_another_user_reads(api, start):
    first, other = start("forge", "large"), start("ada", "large")
    runs(first, other)
    same, different = start("forge", "large"), start("forge", "other")

    api.under_test.do(first.result())

    runs(different, other)
    assert (same.starts, other.starts) == (0, 1)

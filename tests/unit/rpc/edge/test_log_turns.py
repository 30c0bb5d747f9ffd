"""The edge's queue for expensive log entries."""

import asyncio
import contextlib

import pytest

from quorepo.rpc.config.sections import PushSection
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request import log_turns
from quorepo.rpc.edge.request.log_turns import CHEAP_US, SHARED_US, LogTurns
from quorepo.storage.errors import Unavailable

LARGE_US = SHARED_US + 1


@pytest.fixture
def turns():
    """A queue that refuses whatever has to wait."""
    return LogTurns(PushSection().model_copy(update={"wait_s": 0}), EdgeMetrics())


async def is_admitted(turns, cost_us):
    with contextlib.suppress(Unavailable):
        async with turns.take(cost_us):
            return True
    return False


async def test_large_log_entry_in_flight_blocks_other_large_ones_and_limits_medium_ones(turns):
    async with turns.take(LARGE_US), turns.take(SHARED_US // 2):
        assert not await is_admitted(turns, LARGE_US)
        async with turns.take(SHARED_US // 2):
            assert not await is_admitted(turns, CHEAP_US + 1)
            assert await is_admitted(turns, CHEAP_US)
        assert await is_admitted(turns, SHARED_US // 2)
    assert await is_admitted(turns, LARGE_US)


async def test_pause_delays_large_entries_but_not_small_ones(turns):
    turns.pause(3600)
    assert not await is_admitted(turns, LARGE_US)
    assert await is_admitted(turns, SHARED_US)


async def test_large_log_entries_are_admitted_round_robin_by_user_despite_failures_and_cancels(
    monkeypatch,
):
    turns, served = LogTurns(PushSection(), EdgeMetrics()), []
    monkeypatch.setattr(log_turns, "user_served", lambda: asyncio.current_task().get_name())

    async def write():
        async with turns.take(LARGE_US):
            served.append(asyncio.current_task().get_name())
            raise Unavailable("no leader")

    async with turns.take(LARGE_US):
        users = "gone", "ann", "ann", "ann", "bob"
        tasks = [asyncio.create_task(write(), name=user) for user in users]
        await asyncio.sleep(0)
        tasks[0].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert served == ["ann", "bob", "ann", "ann"]

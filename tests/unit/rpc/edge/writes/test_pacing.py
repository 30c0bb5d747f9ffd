"""Writers start together on a congested node, and nobody else waits."""

import asyncio
import collections

import pytest
from support.virtual_time import run_in_virtual_time

from quorepo.rpc.edge.writes.pacing import Pacer

FAST_S, SLOW_S = 0.004, 0.05


async def write(pacer, took_s):
    """Returns when the write started, and how long it had waited."""
    clock = asyncio.get_running_loop().time
    arrived = clock()
    async with pacer.paced():
        started = clock()
        await asyncio.sleep(took_s)
    return started, started - arrived


async def load(pacer, writers, took_s, each=30):
    async def writer(number):
        writes = []
        for _ in range(each):
            await asyncio.sleep(0.001 * (number + 1))
            writes.append(await write(pacer, took_s))
        return writes

    return [one for writes in await asyncio.gather(*map(writer, range(writers))) for one in writes]


async def congested():
    pacer = Pacer()
    await write(pacer, FAST_S)
    return pacer, await load(pacer, 10, SLOW_S)


def test_writers_on_a_congested_node_start_together_within_a_bounded_wait():
    _, writes = run_in_virtual_time(congested())
    starts = collections.Counter(started for started, _ in writes)
    assert len(starts) < len(writes) / 5
    assert max(waited for _, waited in writes) <= 0.15


@pytest.mark.parametrize(
    ("writers", "first_s"),
    [(1, FAST_S), (2, FAST_S), (10, SLOW_S)],
    ids=["one writer", "two writers", "a distant leader"],
)
def test_slow_commits_without_congestion_delay_no_writer(writers, first_s):
    async def run():
        pacer = Pacer()
        await write(pacer, first_s)
        return await load(pacer, writers, SLOW_S)

    assert max(waited for _, waited in run_in_virtual_time(run())) == pytest.approx(0, abs=1e-6)


def test_a_lone_writer_does_not_wait_once_the_congestion_is_over():
    async def run():
        pacer, _ = await congested()
        await asyncio.sleep(0.3)
        return await load(pacer, 1, FAST_S)

    assert {waited for _, waited in run_in_virtual_time(run())} == {0}


def test_cancelled_writer_does_not_block_other_waiting_writers():
    async def run():
        pacer, _ = await congested()
        first, second = (asyncio.create_task(write(pacer, FAST_S)) for _ in range(2))
        await asyncio.sleep(0.001)
        first.cancel()
        return await second

    assert 0 < run_in_virtual_time(run())[1] <= 0.15

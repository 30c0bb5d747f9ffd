"""When the evictor works, how much it takes and what it reports, in virtual time."""

import asyncio
import collections
import errno
import functools
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.cached_replica import FILE_BYTES, CachedReplica
from support.virtual_time import run_in_virtual_time

from quorepo.cluster.tier import cached_disk, eviction
from quorepo.cluster.tier.cached_disk import LEASE_S
from quorepo.storage.errors import Unavailable

ROUTINE, LAST_RESORT = 3600, 10  # for how long a sweep keeps replaced packs


class Replica(CachedReplica):
    """Runs the threads' work in the event loop, and only records its sweeps."""

    def __init__(self, folder):
        super().__init__(folder)
        self.sweeps = []
        self.seemed_busy = False  # to a load, which then waits longer
        self.evictor._sweeper.sweep = self._note_sweep
        self._calls = collections.Counter()

    async def _note_sweep(self, group, replaced_s_max):
        self.sweeps.append(replaced_s_max)

    def call_at_once(self, _executor, function, *arguments):
        loop = asyncio.get_running_loop()
        self._calls[loop.time()] += 1
        if self._calls[loop.time()] > 300:
            pytest.fail("the evictor never rests")
        self.seemed_busy |= self.evictor.is_evicting

        done = loop.create_future()
        done.set_result(function(*arguments))
        return done

    async def stored_in_order(self, *keys):
        """Returns a function that lists the repositories which still have their pack."""
        digests = {key: await self.stored(key) for key in keys}
        for number, key in enumerate(keys):
            self.disk.note_use([key], time.time() - 600 + number)
        return lambda: [key for key in keys if self.has(key, digests[key])]

    async def evict_for(self, seconds):
        async with self.evicting():
            await asyncio.sleep(seconds)


@pytest.fixture
def clock(monkeypatch):
    """Follows the event loop. Slow work adds to `busy_s`."""
    clock = SimpleNamespace(busy_s=0.0)
    clock.monotonic = lambda: asyncio.get_running_loop().time() + clock.busy_s
    for module in (eviction, cached_disk):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def replica(tmp_path, clock):
    replica = Replica(tmp_path)
    yield replica
    asyncio.run(replica.stop())


def in_virtual_time(test):
    @functools.wraps(test)
    def run(replica, **arguments):
        async def without_threads():
            asyncio.get_running_loop().run_in_executor = replica.call_at_once
            await test(replica, **arguments)

        run_in_virtual_time(without_threads())

    return run


@in_virtual_time
async def test_only_urgent_evictions_run_during_the_first_lease_period_after_a_start(replica):
    """The edge may count on leases of the core before this one."""
    left = await replica.stored_in_order("a")
    replica.reserve_bytes = replica.disk_bytes
    async with replica.evicting():
        await asyncio.sleep(LEASE_S - 1)
        assert left() == ["a"]
        await asyncio.sleep(2)
        assert left() == []


@pytest.mark.parametrize("cause", ["a full disk", "a waiting load"])
@in_virtual_time
async def test_urgent_eviction_runs_at_once_and_frees_only_the_needed_space(replica, cause):
    left = await replica.stored_in_order("a", "b")
    if cause == "a full disk":
        replica.disk_bytes = FILE_BYTES
    else:
        replica.disk_bytes = 2 * FILE_BYTES
        replica.evictor.awaited_bytes = FILE_BYTES
    await replica.evict_for(0.9)
    assert left() == ["b"]
    assert replica.sweeps == [ROUTINE]


@in_virtual_time
async def test_eviction_rounds_are_bounded_and_share_one_directory_listing(replica, monkeypatch):
    monkeypatch.setattr(eviction, "_UNITS_MAX", 1)
    monkeypatch.setattr(eviction, "last_uses", listings := mock.Mock(wraps=eviction.last_uses))
    left = await replica.stored_in_order("a", "b", "c")
    replica.disk_bytes = FILE_BYTES
    async with replica.evicting():
        await asyncio.sleep(0.6)
        assert left() == ["b", "c"]
        await asyncio.sleep(1)
    assert (left(), listings.call_count) == (["c"], 1)


@in_virtual_time
async def test_replaced_packs_are_kept_while_another_repository_can_be_evicted(replica):
    left = await replica.stored_in_order("sent", "idle")
    replica.sent = frozenset({replica.pack("sent").digest})
    replica.disk_bytes = FILE_BYTES
    await replica.evict_for(2)
    assert left() == ["sent"]
    assert LAST_RESORT not in replica.sweeps


@in_virtual_time
async def test_eviction_round_that_freed_a_file_does_not_report_out_of_space_on_a_still_full_disk(
    replica,
):
    left = await replica.stored_in_order("a")
    replica.push("b", "young")
    replica.disk_bytes = 0
    await replica.evict_for(0.9)
    assert left() == []
    assert (replica.evictor.problem, replica.evictor.is_out_of_space()) == ("", False)


@in_virtual_time
async def test_evictor_stays_idle_on_a_full_disk_if_all_files_are_leased_or_not_yet_uploaded(
    replica, monkeypatch
):
    await replica.stored("leased")
    replica.disk.leases.grant(["leased"], LEASE_S, 0)
    replica.push("unstored", "young")
    monkeypatch.setattr(replica.stores, "has_copy", lambda *_, read: pytest.fail("a download"))
    replica.disk_bytes = 0
    await replica.evict_for(2)
    assert not replica.seemed_busy


@in_virtual_time
async def test_disk_that_eviction_cannot_free_is_reported_only_while_space_is_low(replica):
    async def after_a_tick():
        await asyncio.sleep(1)
        return bool(replica.evictor.problem), replica.evictor.is_out_of_space()

    replica.push("a", "young")
    async with replica.evicting():
        await asyncio.sleep(LEASE_S)
        replica.disk_bytes = 0
        assert await after_a_tick() == (True, True)
        replica.disk_bytes, replica.reserve_bytes = FILE_BYTES, 1  # only the aim is missed
        assert await after_a_tick() == (False, True)
        replica.reserve_bytes = 0
        assert await after_a_tick() == (False, False)


@in_virtual_time
async def test_a_disk_that_stays_full_is_swept_at_intervals(replica):
    replica.disk_bytes = -1
    await replica.evict_for(9)
    assert replica.sweeps == [ROUTINE, LAST_RESORT, LAST_RESORT]


@pytest.mark.parametrize(("awaited_bytes", "listings"), [(0, 1), (1, 3)])
@in_virtual_time
async def test_listings_that_find_nothing_to_evict_are_throttled(
    replica, clock, monkeypatch, awaited_bytes, listings
):
    """A fiftieth, or half while a load waits."""

    def slow_listing(layout):
        clock.busy_s += 1
        return []

    monkeypatch.setattr(eviction, "last_uses", slow_listing)
    replica.disk_bytes = -1
    replica.evictor.awaited_bytes = awaited_bytes
    await replica.evict_for(6)
    assert clock.busy_s == listings


@in_virtual_time
async def test_full_disk_does_not_trigger_early_deletion_of_files_until_the_tier_is_enabled(
    replica, monkeypatch
):
    monkeypatch.setattr(eviction, "tier_of", lambda connection: None)
    replica.disk_bytes = -1
    await replica.evict_for(2)
    assert replica.sweeps == []


@in_virtual_time
async def test_a_lasting_failure_is_named_and_logged_once(replica, caplog):
    replica.evictor._sweeper.sweep = mock.AsyncMock(side_effect=Unavailable("no thread"))
    replica.disk_bytes = -1
    await replica.evict_for(12)
    assert replica.evictor._sweeper.sweep.await_count == 3
    assert replica.evictor.problem == "no thread"
    assert caplog.text.count("nothing can be evicted") == 1


@in_virtual_time
async def test_disk_io_error_stops_the_evictor(replica):
    replica.evictor._sweeper.sweep = mock.AsyncMock(side_effect=OSError(errno.EIO, "broken"))
    replica.disk_bytes = -1
    with pytest.raises(OSError, match="broken"):
        await replica.evict_for(2)

"""When a short disk frees merged packs, up to which merge, and how long a writer waits for that."""

import asyncio
from types import SimpleNamespace

import pytest
from support.core_parts import archive_feed
from support.virtual_time import run_in_virtual_time

from quorepo.cluster.backup.archive.core_feed import FeedSettings
from quorepo.cluster.packs import merged_packs
from quorepo.cluster.raft.interface import ReplicaStatus
from quorepo.storage.disk.disk_space import DiskReserve


@pytest.mark.parametrize(
    ("follower", "archived", "expected"),
    [
        ((9, 9, True), {"index": 9}, 8),  # the edge
        ((5, 5, True), {"index": 9}, 5),
        ((5, 5, False), {"index": 9}, 8),
        ((5, 5, True, False, True), {"index": 9}, 8),  # it gets a snapshot
        ((9, 9, True), {"index": 6}, 6),
        ((9, 9, True), {"index": 1}, 2),  # the archive has a gap already
        ((9, 9, True), {"index": 9, "writes_base": True}, 0),
    ],
)
async def test_merged_packs_are_freed_only_up_to_the_slowest_reader_follower_or_backup(
    tmp_path, monkeypatch, follower, archived, expected
):
    monkeypatch.setattr(merged_packs, "_POLL_INTERVAL_S", 0.001)
    replicas = [ReplicaStatus("n2@disk", "n2", True, *follower)]
    status = SimpleNamespace(role="leader", first_index=3, replicas=replicas)
    host, full = SimpleNamespace(status=lambda group: status), DiskReserve(tmp_path, 2**62)
    feed = archive_feed(FeedSettings("file:///archive", 1000), host, [1], full, "")
    for name, value in archived.items():
        setattr(feed._known.groups[1].progress, name, value)
    asked = set()

    async def sweep_merged(group, index_max, counters):
        asked.add(index_max)
        return 0, False

    sweeper = SimpleNamespace(sweep_merged=sweep_merged)
    merged = merged_packs.MergedPacks(1, host, sweeper, full, feed.archived_index)
    merged.readers.applied_index = 8
    running = asyncio.create_task(merged.run())
    await merged.reclaim_space(1)
    running.cancel()
    assert asked == {expected}


@pytest.mark.parametrize(("seen_by_writer", "size"), [(1020, 100), (990, 1)])
async def test_writer_on_a_full_disk_gets_merged_packs_freed_despite_a_stale_free_space_cache(
    tmp_path, monkeypatch, seen_by_writer, size
):
    monkeypatch.setattr(merged_packs, "_POLL_INTERVAL_S", 0.001)
    disk = SimpleNamespace(f_bavail=9000, f_blocks=10_000, f_frsize=1, f_files=0, now=0)
    core, edge = (
        DiskReserve(tmp_path, 1000, statvfs=lambda _: disk, monotonic=lambda: disk.now)
        for _ in range(2)
    )

    async def sweep_merged(*_):
        disk.f_bavail, disk.now = 9000, 1
        return 2, True

    host = SimpleNamespace(status=lambda group: SimpleNamespace(role="follower"))
    sweeper = SimpleNamespace(sweep_merged=sweep_merged)
    merged = merged_packs.MergedPacks(1, host, sweeper, core, None)
    edge.evict, running = merged.reclaim_space, asyncio.create_task(merged.run())
    assert core.free_bytes() == 9000
    disk.f_bavail = seen_by_writer
    assert edge.free_bytes() == seen_by_writer
    disk.f_bavail = 1020
    await edge.await_space(size)
    running.cancel()
    assert edge.free_bytes() == 9000


def now_s():
    return asyncio.get_running_loop().time()


class Node:
    """A follower in virtual time. Its disk has 10,000 bytes, and a reserve of 1,000."""

    def __init__(self, folder):
        self.disk = SimpleNamespace(
            f_bavail=9000, f_blocks=10_000, f_frsize=1, f_files=100, f_favail=100
        )
        self.rounds = 0
        self.round_s = 0.0
        self.answers = iter(())  # of the sweeps; after them there are no merged packs
        self.freed_bytes = 0  # by each sweep

        space = DiskReserve(folder, 1000, 10, statvfs=lambda _: self.disk, monotonic=now_s)
        host = SimpleNamespace(status=lambda group: SimpleNamespace(role="follower"))
        self.merged = merged_packs.MergedPacks(1, host, self, space, None)

    async def sweep_merged(self, *_):
        self.rounds += 1
        await asyncio.sleep(self.round_s)
        self.disk.f_bavail += self.freed_bytes
        return next(self.answers, (0, False))

    def run_beside(self, work):
        """Returns the seconds that the work took."""

        async def run():
            running = asyncio.create_task(self.merged.run())
            await asyncio.wait_for(work, 100)
            running.cancel()
            return now_s()

        return run_in_virtual_time(run())


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(merged_packs, "time", SimpleNamespace(monotonic=now_s))
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("free_bytes", "free_inodes", "are_freed"),
    [(3000, 100, False), (2999, 100, True), (9000, 9, True)],
)
def test_merged_packs_lose_their_retention_only_when_space_is_low(
    node, free_bytes, free_inodes, are_freed
):
    node.disk.f_bavail, node.disk.f_favail = free_bytes, free_inodes
    node.run_beside(asyncio.sleep(5))
    assert bool(node.rounds) == are_freed


def test_background_sweeps_use_a_fiftieth_of_the_time(node):
    node.disk.f_bavail = 0
    node.round_s = 1.0
    node.run_beside(asyncio.sleep(90))
    assert node.rounds == 2


@pytest.mark.parametrize(
    ("answers", "freed_bytes", "waited_s"),
    [
        pytest.param([], 0, 0.5, id="no merged packs: one round"),
        pytest.param([(2, True)], 9000, 0.5, id="until the space is there"),
        pytest.param([(0, True)] * 999, 0, 6, id="for readers to pass the merge"),
        pytest.param([(2, True)], 0, 12.5, id="for processes to close the removed files"),
        pytest.param([(2, True)] * 999, 0, 18, id="never longer than the limit"),
    ],
)
def test_write_on_a_full_disk_waits_only_while_merged_packs_can_still_be_freed(
    node, answers, freed_bytes, waited_s
):
    node.answers = iter(answers)
    node.freed_bytes = freed_bytes
    assert node.run_beside(node.merged.reclaim_space(9000)) == pytest.approx(waited_s, abs=0.4)
    assert node.rounds

"""Up to which merge a short disk frees packs."""

import asyncio
from types import SimpleNamespace

import pytest

from quorepo.cluster.backup.archive.core_feed import ArchiveFeed, FeedSettings
from quorepo.cluster.packs import merged_packs
from quorepo.cluster.raft.interface import ReplicaStatus
from quorepo.storage.disk.disk_space import DiskReserve


@pytest.mark.parametrize(
    ("follower", "archived", "expected"),
    [
        ((9, 9, True), {"index": 9}, 8),  # the edge
        ((5, 5, True), {"index": 9}, 5),
        ((5, 5, False), {"index": 9}, 8),
        ((9, 9, True), {"index": 6}, 6),
        ((9, 9, True), {"index": 1}, 2),  # the archive has a gap already
        ((9, 9, True), {"index": 9, "writes_base": True}, 0),
    ],
)
async def test_the_slowest_of_edge_follower_and_backup_decides(
    tmp_path, monkeypatch, follower, archived, expected
):
    monkeypatch.setattr(merged_packs, "_POLL_INTERVAL_S", 0.001)
    replicas = [ReplicaStatus("n2@disk", "n2", True, *follower)]
    status = SimpleNamespace(role="leader", first_index=3, replicas=replicas)
    host, full = SimpleNamespace(status=lambda group: status), DiskReserve(tmp_path, 2**62)
    feed = ArchiveFeed(FeedSettings("file:///archive", 1000), host, [1], full, "")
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
async def test_a_writer_gets_space_although_the_core_has_measured_another_moment(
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

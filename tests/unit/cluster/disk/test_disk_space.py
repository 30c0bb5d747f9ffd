"""The reserve: what is begun, what is taken over, and that both come back; the spare room in it."""

import errno
import os
import sqlite3
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.disk_watch import DiskWatch
from quorepo.storage.disk import disk_space
from quorepo.storage.disk.disk_space import DiskReserve, reclaim_space, register_spare_space
from quorepo.storage.errors import StorageFull

RESERVE = 1000


class Disk:
    def __init__(self, free: int, inodes: int | None = None) -> None:
        self.free = free
        self.inodes = inodes
        self.now = 0.0

    def statvfs(self, _: Path) -> os.statvfs_result:
        all_inodes = 0 if self.inodes is None else 10_000
        inodes = self.inodes or 0
        return os.statvfs_result(
            (1, 1, 10_000, self.free, self.free, all_inodes, inodes, inodes, 0, 255)
        )

    def reserve(self, size_bytes: int = RESERVE) -> DiskReserve:
        return DiskReserve(
            Path("/data"), size_bytes, statvfs=self.statvfs, monotonic=lambda: self.now
        )

    def becomes(self, free: int) -> None:
        self.free = free
        self.now += 1.0


def test_below_the_reserve_new_writes_are_refused_but_replicated_writes_are_accepted() -> None:
    disk = Disk(free=RESERVE + 200)
    space = disk.reserve()
    assert not space.low()
    space.check_new(200)
    with pytest.raises(StorageFull, match=r"storage\.reserve_bytes = 1000"):
        space.check_new(201)
    disk.becomes(RESERVE - 1)
    assert space.low()
    assert not space.full()
    with pytest.raises(StorageFull):
        space.check_new()
    space.check_replicated_write(400)
    with pytest.raises(StorageFull, match=r"storage\.reserve_bytes / 2"):
        space.check_replicated_write(500)


def test_below_half_of_the_reserve_replicated_writes_are_refused_too() -> None:
    disk = Disk(free=RESERVE // 2 - 1)
    space = disk.reserve()
    assert space.low()
    assert space.full()
    with pytest.raises(StorageFull):
        space.check_replicated_write(0)


def test_low_space_clears_only_with_a_margin_above_the_reserve() -> None:
    disk = Disk(free=RESERVE - 1)
    space = disk.reserve()
    assert space.low()
    disk.becomes(RESERVE + 1)
    assert space.low(), "a byte to and fro must not switch it"
    disk.becomes(RESERVE + 100)
    assert not space.low()
    space.check_new()


def test_free_space_is_cached_for_a_short_time() -> None:
    disk = Disk(free=RESERVE + 1)
    space = disk.reserve()
    assert not space.low()
    disk.free = 0
    assert not space.low()
    disk.now += 0.3
    assert space.low()


def test_reserve_of_zero_disables_the_space_checks() -> None:
    space = Disk(free=0).reserve(0)
    assert not space.low()
    assert not space.full()
    space.check_new(10**12)
    space.check_replicated_write(10**12)


def test_inode_reserve_is_enforced_like_the_byte_reserve():
    disk = Disk(free=10**9, inodes=101)
    space = DiskReserve(
        Path("/data"), RESERVE, 100, statvfs=disk.statvfs, monotonic=lambda: disk.now
    )
    space.check_new()
    disk.inodes, disk.now = 99, 1.0
    assert (space.lack(), space.low(), space.full()) == ("inodes", True, False)
    with pytest.raises(StorageFull, match=r"99, and storage\.reserve_inodes = 100"):
        space.check_new()
    space.check_replicated_write(0)
    disk.inodes, disk.now = 49, 2.0
    assert space.full()
    with pytest.raises(StorageFull, match=r"storage\.reserve_inodes / 2 = 50"):
        space.check_replicated_write(0)
    disk.inodes, disk.now = 110, 3.0
    assert not space.low()


def test_file_system_without_an_inode_limit_is_never_low_on_inodes():
    disk = Disk(free=10**9)
    space = DiskReserve(
        Path("/data"), RESERVE, 100, statvfs=disk.statvfs, monotonic=lambda: disk.now
    )
    assert space.free_inodes() is None
    assert not space.low()


def test_spare_inodes_are_released_after_enospc(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_space, "_spares", {})
    register_spare_space(tmp_path)
    space = DiskReserve(tmp_path, 0, 40)
    assert space.lacks_spare()
    space.renew_spare()
    assert not space.lacks_spare()
    spare = tmp_path / "spare-inodes"
    assert len(list(spare.iterdir())) == 10
    assert reclaim_space(NO_SPACE)
    assert len(list(spare.iterdir())) < 10, "the caller may make a file or two now"
    while reclaim_space(NO_SPACE):
        pass
    assert list(spare.iterdir()) == []


MIB = 1024 * 1024
NO_SPACE = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


async def test_spare_space_is_released_on_a_full_disk_and_allocated_again_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "_spares", {})
    disk = Disk(free=100 * MIB)
    host: Any = mock.Mock()
    watch = DiskWatch(
        space=DiskReserve(
            tmp_path, 16 * MIB, statvfs=disk.statvfs, monotonic=lambda: disk.now
        ),
        host=host,
        metrics=ClusterMetrics(CollectorRegistry()),
        monotonic=lambda: disk.now,
    )  # fmt: skip

    def spare_bytes() -> int:
        files = [path.stat() for path in tmp_path.iterdir()]
        # The blocks may include one that lists the file's extents.
        return sum(min(file.st_blocks * 512, file.st_size) for file in files)

    await watch.check()
    assert spare_bytes() == 0, "only a core keeps any"
    assert not reclaim_space(NO_SPACE)
    register_spare_space(tmp_path)
    await watch.check()
    assert spare_bytes() == 4 * MIB
    assert not reclaim_space(OSError(errno.EIO, "a broken disk")), "that is no matter of room"
    assert spare_bytes() == 4 * MIB

    assert not host.space_changed.called
    disk.becomes(0)
    full = sqlite3.OperationalError("database or disk is full")
    full.sqlite_errorcode = sqlite3.SQLITE_FULL
    assert reclaim_space(full)
    assert 3 * MIB < spare_bytes() < 4 * MIB, "whoever filled the disk takes what is given up, too"
    while reclaim_space(NO_SPACE):
        pass
    assert spare_bytes() == 0
    for free_bytes, spare in ((0, 0), (11 * MIB, 0), (13 * MIB, 4 * MIB)):
        disk.becomes(free_bytes)
        disk.now += 10.0
        await watch.check()
        assert spare_bytes() == spare
    assert host.space_changed.call_count == 2, "of the engine's groups, which rest"

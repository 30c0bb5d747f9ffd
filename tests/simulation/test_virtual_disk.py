"""The virtual disk forgets exactly what a disk may forget."""

import errno
import os
import random

import pytest

from simulation.disk import VirtualDisk, VirtualPath
from simulation.events import SimulatedCrash
from simulation.virtual_os import VirtualOs


class Files:
    """A disk and the calls on it."""

    def __init__(self, seed: int = 0) -> None:
        self.disk = VirtualDisk(random.Random(seed))
        self.os = VirtualOs()
        self.folder = self.disk.root / "journal"

    def create(self, name: str, data: bytes, *, sync: bool, sync_folder: bool) -> VirtualPath:
        path = self.folder / name
        descriptor = self.os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        self.os.write(descriptor, data)
        if sync:
            self.os.fsync(descriptor)
        self.os.close(descriptor)
        if sync_folder:
            self.sync_folder()
        return path

    def sync_folder(self) -> None:
        descriptor = self.os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
        self.os.fsync(descriptor)
        self.os.close(descriptor)


@pytest.mark.parametrize("seed", range(20))
def test_what_was_synced_survives_a_power_cut(seed: int) -> None:
    files = Files(seed)
    path = files.create("a", b"data" * 500, sync=True, sync_folder=True)
    descriptor = files.os.open(path, os.O_WRONLY | os.O_APPEND)
    files.os.write(descriptor, b"more" * 500)
    files.disk.lose_power()
    assert path.read_bytes().startswith(b"data" * 500)


def test_power_cut_leaves_unsynced_data_whole_empty_truncated_or_with_holes() -> None:
    seen = set()
    for seed in range(200):
        files = Files(seed)
        path = files.create("a", b"x" * 2000, sync=False, sync_folder=True)
        files.disk.lose_power()
        data = path.read_bytes()
        assert set(data) <= {0, ord("x")}
        kind = "holes" if b"\0" in data else len(data) if len(data) in (0, 2000) else "prefix"
        seen.add(kind)
    assert seen == {0, 2000, "prefix", "holes"}


def test_a_rename_may_be_lost_until_its_folder_is_synced() -> None:
    outcomes = set()
    for seed in range(50):
        files = Files(seed)
        files.create("a", b"old", sync=True, sync_folder=True)
        new = files.create("b", b"new", sync=True, sync_folder=False)
        files.os.rename(new, files.folder / "a")
        files.disk.lose_power()
        outcomes.add((files.folder / "a").read_bytes())
    assert outcomes == {b"old", b"new"}


def test_rename_across_folders_is_atomic_and_durable_once_either_is_synced() -> None:
    outcomes = set()
    for seed in range(60):
        files = Files(seed)
        path = files.create("a", b"moved", sync=True, sync_folder=True)
        target = files.disk.root / "other" / "a"
        files.os.rename(path, target)
        if seed % 3 == 1:
            files.sync_folder()
        elif seed % 3 == 2:
            files.disk.sync_folder("/data/other")
        files.disk.lose_power()
        assert path.exists() != target.exists()
        outcomes.add((seed % 3 > 0, target.exists()))
    assert outcomes == {(False, False), (False, True), (True, True)}


def test_fsync_through_a_hard_link_makes_the_data_durable() -> None:
    files = Files()
    path = files.create("a", b"data", sync=False, sync_folder=True)
    files.os.link(path, files.folder / "b")
    with pytest.raises(FileExistsError):
        files.os.link(path, files.folder / "b")
    files.os.fsync(files.os.open(files.folder / "b", os.O_RDONLY))
    files.disk.lose_power()
    assert path.read_bytes() == b"data"


def test_a_kill_keeps_the_page_cache() -> None:
    files = Files()
    path = files.create("a", b"unsynced", sync=False, sync_folder=False)
    files.os.forget_all()
    assert path.read_bytes() == b"unsynced"


def test_data_of_a_failed_fsync_stays_readable_until_a_power_cut() -> None:
    files = Files(3)
    path = files.create("a", b"kept", sync=True, sync_folder=True)
    descriptor = files.os.open(path, os.O_WRONLY | os.O_APPEND)
    files.os.write(descriptor, b" lost")
    files.disk.fail_syncs = True
    with pytest.raises(OSError) as failure:
        files.os.fdatasync(descriptor)
    assert failure.value.errno == errno.EIO
    files.disk.repair()
    files.os.fdatasync(descriptor)  # succeeds, and has written nothing
    assert path.read_bytes() == b"kept lost"
    assert not files.disk.all_synced("/data/journal")
    files.disk.lose_power()
    assert path.read_bytes() == b"kept"


def test_full_disk_gives_a_short_write_and_then_enospc() -> None:
    files = Files()
    path = files.create("a", b"", sync=True, sync_folder=True)
    files.disk.space_bytes = 3
    descriptor = files.os.open(path, os.O_WRONLY | os.O_APPEND)
    assert files.os.write(descriptor, b"12345") == 3
    with pytest.raises(OSError) as failure:
        files.os.write(descriptor, b"45")
    assert failure.value.errno == errno.ENOSPC


def test_simulated_crash_occurs_at_the_chosen_operation() -> None:
    files = Files()
    path = files.create("a", b"", sync=False, sync_folder=False)
    descriptor = files.os.open(path, os.O_WRONLY | os.O_APPEND)
    files.disk.crash_soon(2, power=True)
    files.os.fsync(descriptor)
    with pytest.raises(SimulatedCrash) as crash:
        files.os.fsync(descriptor)
    assert crash.value.power


def test_synced_rename_onto_a_just_unlinked_name_survives_a_power_cut() -> None:
    disk = VirtualDisk(random.Random(1))
    disk.put("/to/file", b"old")
    disk.put("/from/file", b"new")
    disk.unlink("/to/file")
    disk.rename("/from/file", "/to/file")
    disk.sync_folder("/from")
    disk.sync_folder("/to")
    disk.lose_power()
    assert disk.inode("/to/file").data == b"new"

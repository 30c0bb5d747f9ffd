"""Many files are synced in turn on a fast disk, and in parallel on a slow one."""

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from support.waiting import PATIENCE_S

from quorepo.storage.disk import syncing


@pytest.fixture
def paths(tmp_path):
    paths = [tmp_path / str(number) for number in range(150)]
    for path in paths:
        path.touch()
    return paths


@pytest.fixture
def disk(monkeypatch):
    """A disk whose syncs advance a fake clock by `sync_s`."""
    disk = SimpleNamespace(now=1.0, sync_s=0.005, synced=[], threads=set())

    def fsync(descriptor):
        disk.now += disk.sync_s
        disk.synced.append(os.fstat(descriptor).st_ino)
        disk.threads.add(threading.current_thread())

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(syncing, "time", SimpleNamespace(monotonic=lambda: disk.now))
    monkeypatch.setattr(syncing, "_speed", syncing._DiskSpeed())
    with ThreadPoolExecutor(16) as threads:  # a simulation in this process replaces the pool
        monkeypatch.setattr(syncing, "_threads", threads)
        yield disk


def test_each_file_is_synced_once_and_threads_are_used_only_on_a_slow_disk(disk, paths):
    for sync_s, uses_threads in ((0.0002, False), (0.005, True), (0.0002, False)):
        disk.now += 60
        disk.sync_s, disk.synced, disk.threads = sync_s, [], set()
        syncing.fsync_paths(paths)
        assert sorted(disk.synced) == sorted(path.stat().st_ino for path in paths)
        assert (len(disk.threads) > 1) == uses_threads


def test_sixteen_slow_syncs_overlap_and_any_failure_is_raised(disk, paths, monkeypatch):
    syncing.fsync_paths(paths)
    together = threading.Barrier(16, timeout=PATIENCE_S)

    def fsync(descriptor):
        together.wait()
        if os.fstat(descriptor).st_ino == paths[9].stat().st_ino:
            raise OSError(errno.EIO, "the disk failed")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match="the disk failed"):
        syncing.fsync_paths(paths[:16])


def test_each_file_is_synced_once_even_if_no_thread_can_start(disk, paths, monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as limited:
        limited.setattr(threading.Thread, "start", refuse)
        syncing.fsync_paths(paths)
    syncing._threads.submit(lambda: None).result()  # after all that the pool had queued

    assert sorted(disk.synced) == sorted(path.stat().st_ino for path in paths)

"""Forks and deletions of one batch share their syncs, and a fork's folder is whole or absent."""

from __future__ import annotations

import os

import pytest
from support.repositories.packing import git_bytes
from support.state.state_log import REPOSITORY, Log, pack, transaction, update
from support.state.swept_replica import stage_pack

from quorepo.cluster.apply import DiskActions
from quorepo.internal.v1 import log_pb2
from quorepo.storage import failpoints
from quorepo.storage.errors import FatalError

PACK = pack(1)
FORKS = [f"fork{number}" for number in range(10)]


@pytest.fixture
def log(layout, store):
    log = Log()
    stage_pack(layout, PACK.digest, b"pack", b"index")
    push = log.command(transaction(update("refs/heads/main", 1), packs=[PACK]))
    store.apply_batch([push], DiskActions(layout))
    return log


@pytest.fixture
def synced(log, layout, monkeypatch):
    """The paths that are synced, in their order."""
    paths, fsync = [], os.fsync

    def note(descriptor):
        paths.append(os.path.relpath(os.readlink(f"/proc/self/fd/{descriptor}"), layout.state_dir))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    return paths


def forks(log):
    commands = (log_pb2.ForkRepository(repository_id=name, source_id=REPOSITORY) for name in FORKS)
    return [log.command(command) for command in commands]


def test_a_batch_of_forks_syncs_each_path_once_and_the_parent_folder_last(
    layout, store, log, synced
):
    store.apply_batch(forks(log), DiskActions(layout))
    shared = layout.pack_paths(REPOSITORY, PACK.digest)
    own = ("", "/objects", "/objects/pack")
    assert sorted(synced[:-1]) == sorted(
        [str(path.relative_to(layout.state_dir)) for path in shared]
        + [f"repositories/{name}.tmp{folder}" for name in FORKS for folder in own]
    )
    assert synced[-1] == "repositories"


def test_a_fork_takes_five_inodes_and_git_opens_it(layout, store, log):
    def inodes():
        return len({path.stat().st_ino for path in layout.repositories.rglob("*")})

    before = inodes()
    store.apply_batch(forks(log), DiskActions(layout))
    assert inodes() - before == 5 * len(FORKS)
    folder = layout.repository(FORKS[0])
    assert git_bytes("rev-parse", "--is-bare-repository", cwd=folder) == b"true\n"


def test_forks_that_were_half_made_are_finished_by_the_replay(layout, store, log):
    entries = forks(log)
    with (
        failpoints.enabled("layout.repository.before_rename", "error", first_hit=4),
        pytest.raises(FatalError),
    ):
        store.apply_batch(entries, DiskActions(layout))
    store.close()
    again = type(store).open(layout)
    again.apply_batch(entries, DiskActions(layout))
    again.close()
    assert not list(layout.repositories.glob("*.tmp"))
    for name in FORKS:
        paths = layout.pack_paths(name, PACK.digest)
        assert [path.read_bytes() for path in paths] == [b"pack", b"index"]


def test_deletions_share_two_syncs(layout, store, log, synced):
    store.apply_batch(forks(log), DiskActions(layout))
    synced.clear()
    deletions = [log.command(log_pb2.DeleteRepository(repository_id=name)) for name in FORKS]
    store.apply_batch(deletions, DiskActions(layout))
    assert synced == ["retired", "repositories"]
    assert all(layout.deleted_pack_paths(name, PACK.digest)[0].exists() for name in FORKS)

"""An LFS file stays on disk exactly as long as a repository, an entry or an upload may need it."""

import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from support.state.lfs_files import adding, oid_of
from support.state.state_log import REPOSITORY
from support.state.swept_replica import GROUP, QUARANTINE_S, RETIRED_S, SweptReplica

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.packs import sweep
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.raft.entries import COMMAND, NO_OP
from quorepo.cluster.state.machine import purging
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.lfs_files import lfs_name, store_lfs_files

FORK = "f" * 32
FILE = b"content"
NAME = lfs_name(oid_of(FILE))


class Replica(SweptReplica):
    def upload(self, content: bytes = FILE) -> None:
        store_lfs_files(self.layout, {oid_of(content): content})
        self.held = DurablePacks.scan({GROUP: self.layout})

    def commit(self, *bodies) -> None:
        """Applies the commands, and cuts the log behind them."""
        for body in bodies:
            self.write(COMMAND, self.log.command(body))
        self.write(NO_OP, last := self.log.noop())
        self.store.apply_batch(
            self.log.entries[self.store.applied_index :], DiskActions(self.layout)
        )
        self.replica_log.drop_prefix(last.index, last.index)

    def keeps(self, content: bytes = FILE) -> bool:
        self.sweep()
        there = self.layout.lfs_path(oid_of(content)).exists()
        assert self.held.has(GROUP, lfs_name(oid_of(content))) == there
        return there


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path / "node")
    replica.commit(log_pb2.CreateRepository(repository_id=REPOSITORY, object_format=1))
    replica.upload()
    yield replica
    replica.close()


def test_unreferenced_file_is_deleted_after_quarantine_unless_a_snapshot_needs_it(
    replica: Replica,
) -> None:
    assert replica.keeps()
    replica.wait(2 * QUARANTINE_S)
    replica.wanted = frozenset({NAME})
    assert replica.keeps(), "a snapshot waits for the file"
    replica.wanted = frozenset()
    assert not replica.keeps()


def test_file_is_kept_if_its_log_entry_arrives_during_the_sweep(replica: Replica) -> None:
    replica.wait(2 * QUARANTINE_S)
    replica.before_last_look = lambda: replica.write(COMMAND, replica.log.command(adding(FILE)))
    assert replica.keeps()


def test_lfs_file_is_kept_while_a_fork_has_it_and_for_the_retention_period_afterwards(
    replica: Replica,
) -> None:
    replica.commit(
        adding(FILE),
        log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY),
        log_pb2.DeleteRepository(repository_id=REPOSITORY),
        log_pb2.PurgeRepository(repository_id=REPOSITORY),
    )
    replica.wait(2 * RETIRED_S)
    replica.commit(log_pb2.DeleteRepository(repository_id=FORK))
    assert replica.keeps()
    replica.wait(2 * RETIRED_S)
    replica.commit()
    assert not replica.keeps()


def test_lfs_file_is_kept_while_its_repository_can_be_undeleted(replica: Replica) -> None:
    retention_ms = int(3000 * RETIRED_S)
    deletion = log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=retention_ms)
    replica.commit(adding(FILE), deletion)
    for kept in (True, False):
        replica.wait(2 * RETIRED_S)
        replica.commit()
        assert replica.keeps() == kept


@pytest.mark.parametrize("uploaded_again", [False, True])
def test_purge_deletes_a_file_at_once_unless_it_was_uploaded_again(
    replica: Replica, uploaded_again: bool
) -> None:
    replica.log.now_ms = int(1000 * (time.time() + (-10 if uploaded_again else 10)))
    replica.commit(
        adding(FILE),
        log_pb2.DeleteRepository(repository_id=REPOSITORY),
        log_pb2.PurgeRepository(repository_id=REPOSITORY),
    )
    assert replica.keeps() == uploaded_again


def test_multi_entry_purge_deletes_all_its_files_at_once(replica, monkeypatch):
    monkeypatch.setattr(purging, "_ROWS_MAX", 1)
    replica.upload(b"second")
    replica.log.now_ms = int(1000 * (time.time() + 10))
    replica.commit(
        adding(FILE, b"second"),
        log_pb2.DeleteRepository(repository_id=REPOSITORY),
        log_pb2.PurgeRepository(repository_id=REPOSITORY, part=log_pb2.PURGE_PART_FIRST),
    )

    later = log_pb2.PurgeRepository(repository_id=REPOSITORY, part=log_pb2.PURGE_PART_NEXT)
    for _ in range(3):  # these stay in the log
        replica.write(COMMAND, entry := replica.log.command(later))
        replica.store.apply_batch([entry], DiskActions(replica.layout))
    assert (replica.keeps(), replica.keeps(b"second")) == (False, False)


async def test_sweep_runs_again_after_a_long_purge_if_disk_space_is_low(replica, monkeypatch):
    monkeypatch.setattr(purging, "_ROWS_MAX", 1)
    monkeypatch.setattr(sweep, "_PURGE_POLL_S", 0)
    first, later = (
        log_pb2.PurgeRepository(repository_id=REPOSITORY, part=part)
        for part in (log_pb2.PURGE_PART_FIRST, log_pb2.PURGE_PART_NEXT)
    )
    replica.commit(adding(FILE), log_pb2.DeleteRepository(repository_id=REPOSITORY), first)
    sweeper, polls = replica.new_sweeper(), iter(range(10))
    sweeper.sweep = mock.AsyncMock()

    def is_disk_low():
        if (poll := next(polls, None)) is None:
            raise EOFError
        if poll == 5:
            replica.commit(later)
        return True

    with pytest.raises(EOFError):
        await sweeper.run_after_purges(is_disk_low)
    assert sweeper.sweep.await_count == 2


async def test_a_purge_starts_no_sweep_while_the_disk_has_space(replica, monkeypatch):
    monkeypatch.setattr(sweep, "_PURGE_POLL_S", 0)
    replica.commit(
        adding(FILE),
        log_pb2.DeleteRepository(repository_id=REPOSITORY),
        log_pb2.PurgeRepository(repository_id=REPOSITORY),
    )
    sweeper = replica.new_sweeper()
    sweeper.sweep = mock.AsyncMock()

    with pytest.raises(EOFError):
        await sweeper.run_after_purges(mock.Mock(side_effect=[False, False, False, EOFError]))
    sweeper.sweep.assert_not_awaited()


def test_clearing_a_deleted_repositorys_rows_frees_its_lfs_files_unless_a_fork_has_them(replica):
    replica.upload(b"later")
    replica.commit(
        adding(FILE),
        log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY),
        adding(b"later"),
        log_pb2.DeleteRepository(repository_id=REPOSITORY),
    )
    replica.wait(2 * RETIRED_S)
    replica.commit(log_pb2.EmptyTombstones(repository_ids=[REPOSITORY, FORK]))
    assert (replica.keeps(), replica.keeps(b"later")) == (True, False)


def test_unreferenced_file_is_kept_while_a_base_backup_runs(replica: Replica) -> None:
    replica.wait(2 * QUARANTINE_S)
    replica.writes_base = lambda group: True
    assert replica.keeps()


@pytest.mark.parametrize("need", [None, "a fork", "a deleted fork", "a new upload"])
def test_evicting_a_repository_frees_its_lfs_file_unless_a_fork_or_new_upload_needs_it(
    replica: Replica, need
) -> None:
    replica.log.now_ms = int(1000 * time.time()) + (-600_000 if need == "a new upload" else 5000)
    replica.commit(adding(FILE))
    if need in ("a fork", "a deleted fork"):
        replica.commit(log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY))
    if need == "a deleted fork":
        replica.commit(log_pb2.DeleteRepository(repository_id=FORK, retention_ms=10**9))
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=True))
    assert replica.keeps() == bool(need)

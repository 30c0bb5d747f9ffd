"""What the sweep removes, and above all what it never does."""

import asyncio
import contextlib
import copy
import itertools
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from support.state.state_log import (
    REPOSITORY,
    RecordingFiles,
    pack,
    pruning,
    replacement,
    transaction,
    update,
)
from support.state.swept_replica import GROUP, QUARANTINE_S, RETIRED_S, SweptReplica, stage_pack
from support.state.wrong_rows import change_rows

import quorepo.cluster.packs.sweep
import quorepo.storage.disk.inventory
import quorepo.storage.disk.layout
from quorepo.cluster.apply import DiskActions
from quorepo.cluster.deletion_pause import DeletionPause
from quorepo.cluster.packs import sweep
from quorepo.cluster.packs.sweep import Sweeper, sweep_uploads
from quorepo.cluster.raft.entries import COMMAND, NO_OP
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state import tombstone_watch
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.storage.disk.layout import retire_repository
from quorepo.storage.errors import DamagedState


class Replica(SweptReplica):
    """With pretended packs."""

    def stage(self, number: int) -> bytes:
        """A pack arrives in quarantine."""
        digest = pack(number).digest
        stage_pack(self.layout, digest)
        self.held.add(GROUP, digest)
        return digest

    def append(self, body: log_pb2.Transaction | Any) -> Entry:
        """An entry comes into the journal; not applied yet."""
        entry = self.log.command(body)
        self.write(COMMAND, entry)
        return entry

    def commit(self, body: log_pb2.Transaction | Any) -> None:
        self.append(body)
        self.apply()

    def apply(self) -> None:
        done = self.store.applied_index
        self.store.apply_batch(
            [e for e in self.log.entries if e.index > done], DiskActions(self.layout)
        )

    def cut(self) -> None:
        """The log is cut behind everything so far; one entry stays."""
        entry = self.log.noop()
        self.write(NO_OP, entry)
        self.apply()
        self.replica_log.drop_prefix(entry.index, entry.index)

    def staged(self, digest: bytes) -> bool:
        return all(path.exists() for path in self.layout.quarantine_paths(digest))

    def stored(self, digest: bytes, repository_id: str = REPOSITORY) -> bool:
        return all(path.exists() for path in self.layout.pack_paths(repository_id, digest))

    def kept_aside(self, digest: bytes) -> bool:
        return all(path.exists() for path in self.layout.retired_pack_paths(digest))


def pause_of(folder, log_time_ms):
    """Returns the pause of a sound node. It follows a `time.time` that is patched later."""
    return DeletionPause(
        folder, lambda: log_time_ms, lambda: time.time(), is_state_in_doubt=lambda: False
    )


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path / "node")
    yield replica
    replica.close()


def push(replica: Replica, number: int, *, old: int = 0) -> bytes:
    """A pack that comes with a move of refs/heads/main."""
    digest = replica.stage(number)
    replica.commit(transaction(update("refs/heads/main", number, old), packs=[pack(number)]))
    return digest


def test_staged_pack_without_a_transaction_is_deleted_after_its_retention(
    replica: Replica,
) -> None:
    digest = replica.stage(1)
    replica.wait(QUARANTINE_S / 2)
    assert replica.sweep() == 0
    replica.wait(QUARANTINE_S)
    assert replica.sweep() == 2
    assert not replica.staged(digest)
    assert not replica.held.has(GROUP, digest)
    assert list(replica.layout.quarantine.iterdir()) == []


@pytest.mark.parametrize("kind", ["upload", "staged pack", "LFS file"])
def test_a_new_file_stays_if_the_clock_is_set_back_during_a_sweep(replica, monkeypatch, kind):
    path = {
        "upload": replica.layout.quarantine / "upload.tmp",
        "staged pack": replica.layout.quarantine_paths(bytes(32))[0],
        "LFS file": replica.layout.lfs_path(bytes(32)),
    }[kind]
    find = Sweeper._find

    def after_the_correction(*arguments):
        replica.later_s = 0
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"new")
        return find(*arguments)

    replica.later_s = 86_400
    monkeypatch.setattr(Sweeper, "_find", after_the_correction)
    replica.sweep()
    assert path.exists()


def test_clock_jump_does_not_delete_a_copy_in_progress(replica, tmp_path, monkeypatch):
    replica.layout.copies.mkdir(exist_ok=True)
    (copy := replica.layout.copies / "new.tmp").touch()
    replica.pause = pause_of(tmp_path, 0)
    tomorrow = time.time() + 2 * 86_400
    monkeypatch.setattr(time, "time", lambda: tomorrow)
    replica.sweep()
    assert copy.exists()
    replica.pause = None
    replica.sweep()
    assert not copy.exists()


def test_deletion_pause_keeps_all_files_except_purged_ones(
    replica: Replica, tmp_path: Path
) -> None:
    push(replica, 1)
    staged = replica.stage(2)
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    replica.wait(2 * max(RETIRED_S, QUARANTINE_S))
    replica.cut()
    replica.pause = pause_of(tmp_path, log_time_ms=2**50)
    assert replica.sweep() == 0
    replica.commit(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    replica.cut()
    assert replica.sweep() == 1
    assert replica.staged(staged)


def test_sweep_deletes_again_after_a_deletion_pause_ends(replica: Replica, tmp_path: Path) -> None:
    replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    replica.pause = pause_of(tmp_path, log_time_ms=0)
    assert replica.sweep() == 2


def test_sweep_does_not_refresh_the_mtime_of_a_kept_file(replica: Replica) -> None:
    path, _ = replica.layout.quarantine_paths(replica.stage(1))
    os.utime(path, (1, 1))
    assert replica.sweep() == 0
    assert path.stat().st_mtime == 1


def test_file_with_a_future_mtime_still_expires(replica: Replica) -> None:
    for path in replica.layout.quarantine_paths(replica.stage(1)):
        os.utime(path, (2**32, 2**32))
    assert replica.sweep() == 0
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 2


def test_staged_pack_without_its_index_is_deleted(replica: Replica) -> None:
    digest = replica.stage(1)
    replica.layout.quarantine_paths(digest)[1].unlink()
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 1


def test_files_with_unknown_names_are_kept(replica: Replica) -> None:
    layout = replica.layout
    layout.damaged.mkdir(exist_ok=True)
    names = "notes.pack", "abcd.pack", f"{pack(1).digest.hex()}.txt"
    paths = [layout.quarantine / name for name in names]
    paths.append(layout.damaged / f"{REPOSITORY}-pack-notes")
    for path in paths:
        path.touch()

    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 0
    assert all(path.exists() for path in paths)


def test_removals_are_synced_also_on_a_disk_without_a_folder_for_replaced_packs(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    replica.layout.retired_pack_folder.rmdir()
    monkeypatch.setattr(sweep, "fsync_dir", synced := mock.Mock(wraps=sweep.fsync_dir))
    assert replica.sweep() == 2
    synced.assert_any_call(replica.layout.quarantine)


def test_disabled_sweep_deletes_nothing(replica: Replica) -> None:
    digest = replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep(on=False) == 0
    assert replica.staged(digest)


def test_pack_referenced_by_a_journal_entry_is_kept(replica: Replica) -> None:
    digest = replica.stage(1)
    replica.append(transaction(update("refs/heads/main", 1), packs=[pack(1)]))
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 0
    replica.apply()
    assert replica.stored(digest)


def test_pack_of_a_refused_push_is_kept_while_its_entry_is_in_the_journal(replica: Replica) -> None:
    push(replica, 1)
    refused = replica.stage(2)
    replica.commit(transaction(update("refs/heads/main", 2, old=9), packs=[pack(2)]))
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 0, "a follower may ask for the entry, and with it for the pack"
    replica.cut()
    assert replica.sweep() == 2
    assert not replica.staged(refused)


def test_pack_needed_by_a_snapshot_is_kept(replica: Replica) -> None:
    digest = replica.stage(1)
    replica.wanted = frozenset({digest})
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 0
    assert replica.staged(digest)


def test_pack_is_kept_if_its_entry_arrives_before_the_final_check(replica: Replica) -> None:
    digest = replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    body = transaction(update("refs/heads/main", 1), packs=[pack(1)])

    def append_once() -> None:
        if len(replica.log.entries) == 1:
            replica.append(body)

    replica.before_last_look = append_once
    assert replica.sweep() == 0
    assert replica.staged(digest)
    assert replica.held.has(GROUP, digest)


def test_unrelated_entries_at_the_final_check_do_not_stop_the_sweep(replica: Replica) -> None:
    replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    replica.before_last_look = lambda: replica.append(transaction(update("refs/heads/main", 1)))
    assert replica.sweep() == 2


def test_inline_pack_that_arrives_at_the_final_check_still_counts_as_present(
    replica: Replica,
) -> None:
    """An old copy of it was about to go, with the knowledge that it is here."""
    body = pack(1)
    body.pack, body.index = b"pack 1", b"index 1"
    body.pack_bytes, body.index_bytes = len(body.pack), len(body.index)
    body.encoding = log_pb2.PACK_ENCODING_INLINE
    digest = replica.stage(1)
    replica.wait(2 * QUARANTINE_S)

    looks = iter((False, True))  # at how long the log is, then at its end

    def push_at_last() -> None:
        if next(looks):
            replica.commit(transaction(update("refs/heads/main", 1), packs=[body]))

    replica.before_last_look = push_at_last
    replica.sweep()
    assert replica.stored(digest)
    assert replica.held.has(GROUP, digest)


def test_pack_that_is_staged_again_during_the_sweep_is_kept(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    remove = quorepo.cluster.packs.sweep.remove_files

    def staged_again(files: Sequence[tuple[Path, int]]) -> int:
        replica.stage(1)
        return remove(files)

    monkeypatch.setattr(quorepo.cluster.packs.sweep, "remove_files", staged_again)
    assert replica.sweep() == 0
    assert replica.staged(digest)
    assert replica.held.has(GROUP, digest)


def test_live_packs_are_never_deleted(replica: Replica) -> None:
    first, second = push(replica, 1), push(replica, 2, old=1)
    replica.wait(10 * RETIRED_S)
    replica.cut()
    assert replica.sweep() == 0
    assert replica.stored(first)
    assert replica.stored(second)


def test_duplicate_in_quarantine_is_deleted_and_the_live_pack_is_kept(replica: Replica) -> None:
    digest = push(replica, 1)
    replica.stage(1)
    replica.cut()
    replica.wait(2 * QUARANTINE_S)
    assert replica.sweep() == 2
    assert replica.stored(digest)
    assert replica.held.has(GROUP, digest)


@pytest.mark.parametrize("place", ["quarantine", "retired"])
def test_the_last_copy_of_a_pack_that_a_repository_has_lost_stays(replica: Replica, place) -> None:
    digest = push(replica, 1)
    if place == "quarantine":
        replica.stage(1)
    else:
        replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
        replica.stage(2)
        replica.commit(replacement([1], [2], repository_id="fork"))
    for path in replica.layout.pack_paths(REPOSITORY, digest):
        path.unlink()

    replica.wait(2 * RETIRED_S)
    replica.cut()
    assert replica.sweep() == 0
    assert replica.staged(digest) or replica.kept_aside(digest)


def test_replaced_pack_is_deleted_after_retention_and_log_compaction(replica: Replica) -> None:
    first, second = push(replica, 1), push(replica, 2, old=1)
    replica.stage(3)
    replica.commit(replacement([1, 2], [3]))
    assert replica.kept_aside(first)
    replica.cut()
    replica.wait(RETIRED_S / 2)
    replica.commit(transaction(update("refs/heads/b", 1)))
    assert replica.sweep() == 0, "retention is not over"
    replica.wait(RETIRED_S)
    replica.commit(transaction(update("refs/heads/c", 1)))
    assert replica.sweep() == 4
    for digest in (first, second):
        assert not replica.kept_aside(digest)
        assert not replica.held.has(GROUP, digest)
    assert replica.stored(pack(3).digest)


def test_sweep_compacts_the_log_to_delete_a_replaced_pack_unless_the_log_is_pinned(
    replica: Replica,
) -> None:
    push(replica, 1)
    push(replica, 2, old=1)
    replica.stage(3)
    replica.commit(replacement([1, 2], [3]))
    replica.wait(2 * RETIRED_S)
    replica.commit(transaction(update("refs/heads/b", 1)))
    recent = replica.replica_log.last_index
    replica.commit(transaction(update("refs/heads/c", 1)))
    replica.is_pinned = True
    assert replica.sweep() == 0
    assert replica.kept_aside(pack(1).digest)
    replica.is_pinned = False
    assert (replica.sweep(on=False), replica.replica_log.first_index) == (0, 1)
    assert (replica.sweep(), replica.replica_log.first_index) == (4, recent)


def test_sweep_does_not_compact_the_log_if_that_frees_no_file(replica: Replica) -> None:
    push(replica, 1)
    replica.wait(2 * RETIRED_S)
    push(replica, 2, old=1)
    assert (replica.sweep(), replica.replica_log.first_index) == (0, 1)


def test_sweep_keeps_a_replaced_pack_in_another_repository_that_still_uses_it(
    replica: Replica,
) -> None:
    other = "s" * 32
    push(replica, 1)
    replica.stage(1)
    replica.commit(transaction(update("refs/heads/main", 1), packs=[pack(1)], repository_id=other))
    push(replica, 2, old=1)
    replica.stage(3)
    replica.commit(replacement([1, 2], [3]))
    replica.cut()
    replica.wait(2 * RETIRED_S)
    replica.commit(transaction(update("refs/heads/b", 1)))
    replica.sweep()
    assert replica.stored(pack(1).digest, other)
    assert replica.held.has(GROUP, pack(1).digest)


def test_deleted_repository_is_removed_after_retention_and_log_compaction(
    replica: Replica,
) -> None:
    digest = push(replica, 1)
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    folder = replica.layout.retired / f"{REPOSITORY}.git"
    assert folder.is_dir()
    replica.wait(2 * RETIRED_S)
    replica.commit(transaction(update("refs/heads/main", 5), repository_id="t" * 32))
    replica.is_pinned = True
    assert replica.sweep() == 0, "the journal still has the deletion"
    replica.is_pinned = False
    assert replica.sweep() == 1
    assert not folder.exists()
    assert not replica.held.has(GROUP, digest)


def test_a_deleted_repository_stays_for_a_snapshot_although_a_fork_has_its_pack(replica) -> None:
    digest = push(replica, 1)
    replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    replica.wait(2 * RETIRED_S)
    replica.cut()

    replica.wanted = frozenset({digest})
    assert replica.sweep() == 0
    replica.wanted = frozenset()
    assert replica.sweep() == 1


@pytest.fixture
def among_many_tombstones(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """After this first sweep, the next ones check only the repositories that become due."""
    monkeypatch.setattr(tombstone_watch, "_FEW", 0)
    push(replica, 1)
    replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    replica.commit(log_pb2.DeleteRepository(repository_id="fork"))
    replica.cut()
    assert replica.sweep() == 0


@pytest.mark.usefixtures("among_many_tombstones")
def test_sweep_considers_a_deleted_repository_only_from_its_expiry_until_its_removal(
    replica,
) -> None:
    def candidates_after_a_sweep():
        with mock.patch.object(replica.tombstones, "end", wraps=replica.tombstones.end) as end:
            replica.sweep()
        return end.call_args.args[0]

    assert candidates_after_a_sweep() == set()
    replica.wait(2 * RETIRED_S)
    replica.cut()
    assert replica.sweep() == 1
    assert candidates_after_a_sweep() == set()


@pytest.mark.usefixtures("among_many_tombstones")
def test_purged_folder_retired_after_a_sweep_is_removed_by_the_next_sweep(replica) -> None:
    replica.append(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    replica.append(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    replica.store.apply_batch(replica.log.entries[-2:], RecordingFiles())
    assert replica.sweep() == 0

    retire_repository(replica.layout, REPOSITORY)
    assert replica.sweep() == 1


def test_repository_deleted_during_a_sweep_does_not_crash_the_node(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    push(replica, 1)
    abandoned = replica.stage(2)
    replica.wait(2 * QUARANTINE_S)
    look = quorepo.storage.disk.inventory._named_packs

    def just_retired(folder: Path) -> set[bytes]:
        retire_repository(replica.layout, REPOSITORY)  # apply asks for no lock
        return look(folder)

    monkeypatch.setattr(quorepo.storage.disk.inventory, "_named_packs", just_retired)
    replica.sweep()
    assert not replica.staged(abandoned)
    assert not replica.layout.repository(REPOSITORY).exists()


def test_leftovers_of_a_killed_sweep_are_removed_by_the_next_sweep(replica: Replica) -> None:
    (replica.layout.retired / "abandoned.git.swept.tmp" / "objects").mkdir(parents=True)
    half = replica.layout.retired_pack_folder / "pack-00.pack.swept.tmp"
    half.write_bytes(b"half")
    replica.sweep()
    assert not half.exists()
    assert not (replica.layout.retired / "abandoned.git.swept.tmp").exists()


def test_old_uploads_are_deleted_and_recent_ones_are_kept(replica: Replica) -> None:
    old, young = (replica.layout.quarantine / f"upload-{name}.tmp" for name in ("old", "young"))
    for path in (old, young):
        path.write_bytes(b"half")
    replica.wait(7200)
    os.utime(young, (time.time() + 7200,) * 2)
    replica.sweep()
    assert not old.exists()
    assert young.exists()


def test_temporary_hard_link_of_a_running_fork_is_not_swept_as_an_old_upload(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has the time of the old file; apply then failed to rename it, and the node ended."""
    digest = push(replica, 1)
    for path in replica.layout.pack_paths(REPOSITORY, digest):
        os.utime(path, (1, 1))
    sync, swept = quorepo.storage.disk.layout.fsync_file, []

    def sweep_between_link_and_rename(file: Path) -> None:
        sync(file)
        swept.append(sweep_uploads(replica.layout, GROUP, 3600.0))

    monkeypatch.setattr("quorepo.cluster.apply.make_forks", lambda *_: [])  # so pack by pack
    monkeypatch.setattr(quorepo.storage.disk.layout, "fsync_file", sweep_between_link_and_rename)
    replica.commit(log_pb2.ForkRepository(repository_id="f" * 32, source_id=REPOSITORY))
    assert swept == [0, 0]
    assert replica.stored(digest, "f" * 32)


def delete_and_purge(replica: Replica) -> None:
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=10**9))
    replica.commit(log_pb2.PurgeRepository(repository_id=REPOSITORY))


def merge(replica: Replica, removed: list[int], added: int) -> None:
    replica.stage(added)
    replica.commit(replacement(removed, [added]))


def test_purge_deletes_all_files_once_the_log_can_be_compacted(replica: Replica) -> None:
    replaced = push(replica, 1)
    merge(replica, [1], 2)
    replica.layout.damaged.mkdir(exist_ok=True)
    (replica.layout.damaged / f"{REPOSITORY}-pack-{replaced.hex()}.pack").touch()
    delete_and_purge(replica)
    replica.is_pinned = True
    assert replica.sweep() == 0
    replica.is_pinned = False
    replica.sweep()
    assert not list(replica.folder.rglob("*pack-*"))
    assert not replica.held.has(GROUP, replaced)


def test_purged_repositorys_folder_is_kept_while_the_log_cannot_be_compacted_past_the_purge(
    replica,
) -> None:
    push(replica, 1)
    replica.cut()
    delete_and_purge(replica)
    replica.is_pinned = True
    assert replica.sweep() == 0


async def test_sweep_erases_journal_entries_only_after_a_repository_purge_and_only_up_to_it(
    replica: Replica,
) -> None:
    sweeper = replica.new_sweeper(wipe_log=(wipe := mock.AsyncMock()))
    push(replica, 1)
    await sweeper.sweep(GROUP)
    wipe.assert_not_awaited()

    delete_and_purge(replica)
    await sweeper.sweep(GROUP)
    wipe.assert_awaited_once_with(GROUP, replica.store.applied_index)


def test_a_deleted_fork_outlives_the_purge_of_its_source(replica: Replica) -> None:
    shared = push(replica, 1)
    replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    replica.commit(log_pb2.DeleteRepository(repository_id="fork", retention_ms=10**9))
    delete_and_purge(replica)
    assert replica.sweep() == 1
    assert replica.held.has(GROUP, shared)
    replica.commit(log_pb2.UndeleteRepository(repository_id="fork"))
    assert replica.stored(shared, "fork")


def test_sweep_of_several_purged_forks_searches_only_once_for_other_users_of_their_pack(
    replica: Replica,
) -> None:
    push(replica, 1)
    for name in ("one", "two", "three"):
        replica.commit(log_pb2.ForkRepository(repository_id=name, source_id=REPOSITORY))
        replica.commit(log_pb2.DeleteRepository(repository_id=name))
        replica.commit(log_pb2.PurgeRepository(repository_id=name))
    replica.cut()

    with mock.patch.object(sweep, "pack_holders", wraps=sweep.pack_holders) as search:
        assert replica.sweep() == 3
    assert search.call_count == 1


def test_purged_pack_is_kept_while_an_unapplied_entry_needs_it(replica: Replica) -> None:
    digest = push(replica, 1)
    delete_and_purge(replica)
    replica.append(transaction(update("refs/heads/main", 1), packs=[pack(1)], repository_id="twin"))
    assert replica.sweep() == 0
    replica.apply()
    assert replica.sweep() == 1
    assert replica.stored(digest, "twin")


def test_cluster_restore_restarts_the_retention_period_of_a_deleted_repository(
    replica: Replica,
) -> None:
    push(replica, 1)
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    replica.wait(2 * RETIRED_S)
    replica.commit(log_pb2.BeginTimeline(number=2, cause="restore"))
    replica.cut()
    assert replica.sweep() == 0
    replica.wait(2 * RETIRED_S)
    replica.cut()
    assert replica.sweep() == 1


def test_retired_files_are_deleted_even_after_their_history_was_truncated(replica: Replica) -> None:
    replaced = push(replica, 1)
    merge(replica, [1], 2)
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    replica.wait(10**6)
    replica.commit(log_pb2.CutHistory(before_ms=replica.log.now_ms))
    assert replica.store.removed_among([(REPOSITORY, replaced)]) == [(REPOSITORY, replaced)]
    replica.cut()
    replica.sweep()
    assert not list(replica.folder.rglob("pack-*"))


def merge_and_prune(replica: Replica) -> None:
    """Revision 2 merges pack 1 into 2, and revision 3 prunes that into 3."""
    push(replica, 1)
    merge(replica, [1], 2)
    replica.wait(1)
    replica.stage(3)
    replica.commit(pruning([2], [3], computed_from=2, before_ms=replica.log.now_ms))


def test_low_disk_space_frees_merged_packs_but_not_pruned_packs(replica: Replica) -> None:
    merge_and_prune(replica)
    replica.cut()
    assert replica.sweep(merged=(99, {})) == 2
    assert [replica.kept_aside(pack(number).digest) for number in (1, 2)] == [False, True]
    assert not replica.held.has(GROUP, pack(1).digest)


def test_replaced_pack_is_not_freed_early_if_the_history_no_longer_shows_it_was_merged(
    replica: Replica,
) -> None:
    merge_and_prune(replica)
    replica.wait(10**6)
    replica.commit(log_pb2.CutHistory(before_ms=replica.log.now_ms, files_kept_ms=10**10))
    assert replica.sweep(merged=(99, {})) == 0


def test_merged_pack_is_kept_while_a_replica_or_reader_is_behind_the_merge(
    replica: Replica,
) -> None:
    push(replica, 1)
    replica.cut()
    merge(replica, [1], 2)
    index = replica.store.applied_index
    assert replica.sweep(merged=(index - 1, {})) == 0
    assert replica.sweep(merged=(index, {REPOSITORY: 1})) == 0
    assert replica.replica_log.first_index < index
    replica.is_pinned = True
    assert replica.sweep(merged=(index, {})) == 0
    replica.is_pinned = False
    assert replica.sweep(merged=(index, {REPOSITORY: 2, "other": 1})) == 2


async def test_sweep_reports_whether_merged_packs_remain_to_be_freed(replica: Replica) -> None:
    sweeper = replica.new_sweeper()
    push(replica, 1)
    assert await sweeper.sweep_merged(GROUP, 0, {}) == (0, False)
    merge(replica, [1], 2)
    assert await sweeper.sweep_merged(GROUP, 0, {}) == (0, True)


def test_merged_pack_that_a_fork_uses_is_kept_despite_low_disk_space(replica: Replica) -> None:
    push(replica, 1)
    replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    merge(replica, [1], 2)
    assert replica.sweep(merged=(99, {})) == 0


def test_erasure_deletes_merged_pruned_and_damaged_packs_but_not_later_ones(
    replica: Replica,
) -> None:
    merge_and_prune(replica)
    replica.layout.damaged.mkdir(exist_ok=True)
    for number in (2, 3):
        (replica.layout.damaged / f"{REPOSITORY}-pack-{pack(number).digest.hex()}.pack").touch()
    replica.commit(log_pb2.EndRetention(repository_id=REPOSITORY, only_time=True))
    assert replica.sweep() == 0
    replica.commit(log_pb2.EndRetention(repository_id=REPOSITORY))
    replica.stage(4)
    replica.commit(replacement([3], [4], prune_epoch=1))
    replica.commit(log_pb2.CutHistory(before_ms=replica.log.now_ms))
    assert replica.store.removed_among([(REPOSITORY, pack(2).digest)]), "for a node that was down"
    replica.is_pinned = True
    assert replica.sweep() == 1
    replica.is_pinned = False
    assert replica.sweep() == 4
    assert replica.kept_aside(pack(3).digest)


def test_erasure_does_not_end_the_retention_of_a_forks_packs(replica: Replica) -> None:
    shared = push(replica, 1)
    replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    merge(replica, [1], 2)
    replica.stage(3)
    replica.commit(replacement([1], [3], repository_id="fork"))
    for repository_id in (REPOSITORY, "fork"):
        assert replica.kept_aside(shared)
        replica.commit(log_pb2.EndRetention(repository_id=repository_id))
        replica.sweep()
    assert not replica.kept_aside(shared)


def test_evicted_repository_is_deleted_as_soon_as_no_member_needs_its_earlier_log_entries(
    replica: Replica,
) -> None:
    digest = replica.stage(1)
    replica.commit(transaction(update("refs/heads/main", 1), packs=[pack(1)]))
    later = replica.append(transaction(update("refs/heads/other", 1)))
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=True))
    file, _ = replica.layout.deleted_pack_paths(REPOSITORY, digest)
    replica.is_pinned = True
    assert (replica.sweep(), file.exists()) == (0, True)
    replica.is_pinned, replica.member_needs = False, later.index - 1
    assert (replica.sweep(), file.exists()) == (0, True)
    replica.member_needs = later.index
    assert (replica.sweep(), file.exists()) == (1, False)
    assert replica.replica_log.first_index == later.index


@pytest.mark.parametrize("settled_index", [mock.AsyncMock(return_value=2), None])
async def test_evicted_folder_is_kept_while_a_restart_snapshot_or_backup_may_need_it(
    replica, settled_index
):
    """A restart, a snapshot or the backup may still use a state that has the repository."""
    push(replica, 1)
    replica.cut()
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=True))
    assert await replica.new_sweeper(settled_index=settled_index).sweep(GROUP) == 0
    assert await replica.new_sweeper().sweep(GROUP) == 1


def test_evicted_folder_is_deleted_despite_a_lagging_member_if_a_fork_has_its_packs(
    replica: Replica,
) -> None:
    digest = push(replica, 1)
    replica.commit(log_pb2.ForkRepository(repository_id="fork", source_id=REPOSITORY))
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=True))
    replica.member_needs = 1
    assert (replica.sweep(), replica.replica_log.first_index) == (1, 1)
    assert replica.stored(digest, "fork")
    assert replica.held.has(GROUP, digest)


def test_wrong_row_in_the_eviction_index_does_not_shorten_a_retention(
    replica: Replica, monkeypatch
) -> None:
    push(replica, 1)
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=10**9))
    row = REPOSITORY, replica.log.now_ms, replica.store.applied_index
    monkeypatch.setattr(sweep, "evicted", lambda connection: [row])
    assert replica.sweep() == 0


async def test_a_finished_eviction_costs_later_sweeps_no_sync_of_the_state(replica: Replica):
    make_due(replica, "evicted")
    settle = mock.AsyncMock(wraps=replica._settled_index)
    sweeper = replica.new_sweeper(settled_index=settle)
    assert [await sweeper.sweep(GROUP) for _ in range(2)] == [1, 0]

    settle.reset_mock()
    await sweeper.sweep(GROUP)
    settle.assert_not_awaited()


async def test_compacting_the_log_past_a_pack_reports_a_pin_only_if_it_covers_the_packs_entry(
    replica: Replica,
):
    digest = push(replica, 1)
    index = replica.store.applied_index
    replica.commit(transaction(update("refs/heads/other", 1)))
    sweeper = replica.new_sweeper()
    assert await sweeper.compact_log_past(GROUP, {digest}, pin=index)
    assert not await sweeper.compact_log_past(GROUP, {digest}, pin=index + 1)


def test_sweep_of_an_eviction_survives_a_snapshot_that_replaces_the_state(replica: Replica) -> None:
    replica.stage(1)
    replica.commit(transaction(update("refs/heads/main", 1), packs=[pack(1)]))
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=True))
    replica.stores[GROUP] = former = copy.copy(replica.store)

    async def install(_group):
        former.read, replica.stores[GROUP] = None, replica.store
        return replica.store.sync()

    replica._settled_index = install
    assert replica.sweep() == 1


def make_due(replica: Replica, kind: str) -> dict[str, Any]:
    """Leaves files of a kind that only a hold could keep. Returns the arguments of their sweep."""
    push(replica, 1)
    if kind in ("deleted", "evicted"):
        replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=kind == "evicted"))
    elif kind == "purged":
        delete_and_purge(replica)
    elif kind == "staged":
        replica.stage(2)
    else:
        merge(replica, [1], 2)
    if kind == "erased":
        replica.commit(log_pb2.EndRetention(repository_id=REPOSITORY))
    replica.wait(2 * RETIRED_S if kind in ("deleted", "replaced", "staged") else 20)
    replica.commit(log_pb2.CreateRepository(repository_id="other", object_format=1))
    return {"merged": {"merged": (99, {})}, "short tier": {"replaced_s_max": 10}}.get(kind, {})


@pytest.mark.parametrize("hold", ["pause", "base", "member"])
@pytest.mark.parametrize(
    ("kind", "holds"),
    [
        ("deleted", "pause base"),
        ("replaced", "pause base"),
        ("staged", "pause"),
        ("merged", "base"),
        ("short tier", "base"),
        ("evicted", "base member"),
        ("purged", ""),
        ("erased", ""),
    ],
)
def test_deletion_pause_base_backup_and_lagging_member_each_keep_only_certain_kinds_of_files(
    replica: Replica, tmp_path: Path, kind, holds, hold
):
    arguments = make_due(replica, kind)
    replica.pause = pause_of(tmp_path, 2**50) if hold == "pause" else None
    replica.writes_base = lambda group: hold == "base"
    replica.member_needs = 1 if hold == "member" else None
    is_held = hold in holds
    assert (replica.sweep(**arguments) == 0) == is_held
    replica.pause, replica.writes_base, replica.member_needs = None, lambda group: False, None
    assert (replica.sweep(**arguments) > 0) == is_held


@pytest.mark.parametrize("member", [{"never_sweeps": True}, {"retired_retention_s": 1e9}])
def test_files_are_kept_for_the_longest_retention_of_any_member(replica: Replica, member):
    make_due(replica, "deleted")
    replica.safeguards = Safeguards(**member)
    assert replica.sweep() == 0
    replica.safeguards = Safeguards()
    assert replica.sweep() > 0


@pytest.mark.parametrize("kind", ["deleted", "evicted", "merged"])
def test_base_backup_that_begins_during_the_sweep_keeps_its_files(replica: Replica, kind):
    arguments, cut_log = make_due(replica, kind), replica._cut_log

    async def begin_base(group, index):
        replica.writes_base = lambda group: True
        await cut_log(group, index)

    replica._cut_log = begin_base
    assert replica.sweep(**arguments) == 0


@pytest.mark.parametrize("hold", ["base", "member"])
def test_long_delayed_deletion_is_logged_periodically_until_it_happens(
    replica: Replica, monkeypatch, caplog, hold
):
    make_due(replica, "evicted")
    replica.writes_base = lambda group: hold == "base"
    replica.member_needs = 1 if hold == "member" else None
    clock = SimpleNamespace(monotonic=lambda: now_s, time=time.time)
    monkeypatch.setattr(quorepo.cluster.packs.sweep, "time", clock)
    for now_s, warnings in (0, 0), (3000, 0), (4000, 1), (5000, 1), (8000, 2):
        replica.sweep()
        assert [record.levelname for record in caplog.records].count("WARNING") == warnings
        assert replica.sweeper.held_by_base_s() == now_s * (hold == "base")
    replica.writes_base, replica.member_needs, now_s = lambda group: False, None, 9000
    assert (replica.sweep(), replica.sweeper.held_by_base_s()) == (1, 0)


@pytest.fixture
def ticking_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=itertools.count().__next__, time=time.time)
    monkeypatch.setattr(sweep, "time", clock)


@pytest.mark.usefixtures("ticking_clock")
@pytest.mark.parametrize(
    ("kind", "is_blamed"), [("deleted", True), ("staged", False), ("evicted", False)]
)
def test_base_backup_counts_as_blocking_only_files_that_nothing_else_keeps(
    replica, kind, is_blamed
):
    make_due(replica, kind)
    replica.is_pinned = True  # so no eviction is settled
    replica.wanted = frozenset({pack(2).digest})  # so the staged pack is found twice
    replica.writes_base = lambda group: True
    for _ in range(2):
        replica.sweep()
    assert bool(replica.sweeper.held_by_base_s()) == is_blamed


@pytest.mark.usefixtures("ticking_clock")
async def test_sweep_of_another_group_does_not_reset_the_time_blocked_by_a_backup(
    replica: Replica, tmp_path: Path
):
    make_due(replica, "deleted")
    replica.writes_base = lambda group: True
    with contextlib.closing(Replica(tmp_path / "other")) as other:
        groups = {GROUP: replica, 0: other}
        extents = {group: one.extents().result()[GROUP] for group, one in groups.items()}
        sweeper = replica.new_sweeper(
            host=SimpleNamespace(
                extents=lambda: replica.run_on(GROUP, lambda _: extents),
                run_on=lambda group, action: groups[group].run_on(group, action),
            ),
            layouts={group: one.layout for group, one in groups.items()},
            stores={group: one.store for group, one in groups.items()},
            locks={group: asyncio.Lock() for group in groups},
        )
        for group in GROUP, 0, GROUP, 0:
            await sweeper.sweep(group)
    assert sweeper.held_by_base_s() > 0


@pytest.mark.parametrize("is_shared", [False, True])
def test_evicting_a_repository_frees_its_merged_packs_unless_a_fork_shared_them(replica, is_shared):
    digest = push(replica, 1)
    if is_shared:
        replica.commit(log_pb2.ForkRepository(repository_id="f" * 32, source_id=REPOSITORY))
    merge(replica, [1], 2)
    assert replica.kept_aside(digest)
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, evict=True))
    replica.sweep()
    assert replica.kept_aside(digest) == is_shared


def test_nothing_is_deleted_if_the_final_check_cannot_read_all_new_entries(replica, monkeypatch):
    digest = replica.stage(1)
    replica.wait(2 * QUARANTINE_S)
    release = Sweeper._release_found

    def after_new_entries(*arguments):
        for packs in [], [], [pack(1)]:
            replica.append(transaction(update("refs/heads/main", 1), packs=packs))
        return release(*arguments)

    monkeypatch.setattr(quorepo.cluster.packs.sweep, "_READ_BYTES", 1)
    monkeypatch.setattr(Sweeper, "_release_found", after_new_entries)
    assert replica.sweep() == 0
    assert replica.staged(digest)


def test_sweep_neither_renames_nor_deletes_a_file_that_was_staged_again_after_its_scan(
    tmp_path, monkeypatch
):
    (path := tmp_path / "pack").write_text("old")
    found = sweep.with_inodes(path)
    (new := tmp_path / "new").write_text("new")
    new.replace(path)

    monkeypatch.setattr(os, "rename", lambda *_: pytest.fail("apply would miss the file"))
    assert sweep.remove_files(found) == 0


def test_a_file_that_is_staged_again_just_before_its_removal_is_put_back(tmp_path, monkeypatch):
    (path := tmp_path / "pack").write_text("old")
    (new := tmp_path / "new").write_text("new")

    def staged_first(source, target):
        if new.exists():
            os.replace(new, path)
        os.replace(source, target)

    monkeypatch.setattr(os, "rename", staged_first)
    assert quorepo.cluster.packs.sweep.remove_files([(path, path.stat().st_ino)]) == 0
    assert path.read_text() == "new"


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE removed_packs SET removed_ms = 1",
        "UPDATE repositories SET deleted_ms = 1, purge_ms = 2",
    ],
)
def test_damaged_row_fails_the_sweep_and_retained_packs_are_kept(
    replica: Replica, damage: str
) -> None:
    old = replica.stage(1)
    replica.commit(transaction(update("refs/heads/main", 1), packs=[pack(1)]))
    new = replica.stage(2)
    replica.commit(replacement([1], [2]))
    replica.commit(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=10**9))
    replica.cut()

    change_rows(replica.store.path, damage)
    with pytest.raises(DamagedState):
        replica.sweep()
    assert replica.kept_aside(old)
    assert all(path.exists() for path in replica.layout.deleted_pack_paths(REPOSITORY, new))

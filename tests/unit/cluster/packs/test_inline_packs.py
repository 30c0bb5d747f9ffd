"""Small packs in their log entries: applied like others, whole again after a power cut, and taken
out where a member would not know them."""

import asyncio
import contextlib
import errno
import hashlib
import queue
import sqlite3
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
from support.core_parts import apply_thread, pack_gate, proposal_driver, replacement_checks
from support.state.state_log import Log, transaction, update
from support.waiting import PATIENCE_S

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.packs import durable_packs as held_module
from quorepo.cluster.packs import inline_packs
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.gate import pack_needs
from quorepo.cluster.packs.inline_packs import restore_packs, split_inline_packs, sync_packs_now
from quorepo.cluster.raft.entries import COMMAND, encode_entry
from quorepo.cluster.raft.interface import GroupStatus, Outcome, Proposal
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.member_levels import Levels
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage import failpoints
from quorepo.storage.disk import layout as layout_module
from quorepo.storage.disk.layout import GroupLayout, promote_pack
from quorepo.storage.disk.unsynced_packs import sync_packs
from quorepo.storage.errors import FatalError, Unavailable
from quorepo.storage.limits import StorageLimits

GROUP = 1
REPOSITORY = transaction().repository_id
MAIN = "refs/heads/main"


def inline(number: int) -> log_pb2.PackAddition:
    pack, index = b"pack %d" % number * 500, b"index %d" % number * 200
    return log_pb2.PackAddition(
        digest=hashlib.sha256(pack).digest(),
        index_digest=hashlib.sha256(index).digest(),
        pack_bytes=len(pack),
        index_bytes=len(index),
        object_count=1,
        encoding=log_pb2.PACK_ENCODING_INLINE,
        pack=pack,
        index=index,
    )


def push(number: int) -> log_pb2.Transaction:
    return transaction(update(MAIN, number, number - 1), packs=[inline(number)])


def command(body: log_pb2.Transaction) -> log_pb2.Command:
    return log_pb2.Command(version=1, request_id=b"r" * 16, transaction=body)


class Disk:
    """A replica's journal, state and folders; the journal has more than the state."""

    def __init__(self, data_dir: Path) -> None:
        self.layout = GroupLayout(data_dir, GROUP)
        self.layout.create()
        self.log = Log()
        for number in (1, 2, 3):
            self.log.command(push(number))
        self.journal = Journal.open(data_dir / "journal")
        for entry in self.log.entries:
            data = encode_entry(COMMAND, entry.time_ms, entry.data)
            if entry.kind != "command":
                data = b"\1"
            self.journal.append(GROUP, entry.index, max(entry.term, 0), data)
        self.journal.sync()
        self.store = StateStore.open(self.layout)
        self.stored: list[bytes] = []
        self.actions = DiskActions(self.layout, lambda pack: self.stored.append(pack.digest))
        self.store.apply_batch(self.log.entries[:-1], self.actions)

    def close(self) -> None:
        self.store.close()
        self.journal.close()

    def paths(self, number: int) -> tuple[Path, Path]:
        return self.layout.pack_paths(REPOSITORY, inline(number).digest)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path / "data")
    yield disk
    disk.close()


def test_applying_an_entry_writes_its_inline_pack_and_index_to_the_repository(disk: Disk) -> None:
    for number in (1, 2):
        pack, index = disk.paths(number)
        assert (pack.read_bytes(), index.read_bytes()) == (
            inline(number).pack, inline(number).index,
        )  # fmt: skip
    assert disk.stored == [inline(1).digest, inline(2).digest]
    assert list(disk.layout.quarantine.iterdir()) == []
    assert not disk.paths(3)[0].exists()


def test_start_restores_inline_packs_from_the_journal_although_the_packs_table_lost_rows(
    disk: Disk,
) -> None:
    disk.paths(1)[0].unlink()
    disk.paths(1)[1].unlink()
    with contextlib.closing(sqlite3.connect(disk.store.path, isolation_level=None)) as state:
        state.execute("DELETE FROM packs")

    assert restore_packs(disk.layout, disk.store, disk.journal) == {inline(3).digest}
    assert disk.paths(1)[0].read_bytes() == inline(1).pack
    assert not disk.paths(3)[0].exists()


def test_torn_packs_are_restored_from_the_journal_without_the_state_database(disk: Disk) -> None:
    disk.paths(2)[0].unlink()
    disk.paths(2)[0].write_bytes(b"torn")

    inline_packs.restore_written_packs(disk.layout, disk.journal)

    assert disk.paths(2)[0].read_bytes() == inline(2).pack
    assert not disk.paths(3)[0].exists()


def test_inline_pack_with_a_wrong_digest_is_rejected(disk: Disk) -> None:
    body = push(3)
    body.packs_added[0].pack += b"x"
    disk.log.entries.pop()
    wrong = disk.log.command(body)
    (result,) = disk.store.apply_batch([wrong], disk.actions)
    assert result is not None
    assert result.rejection.reason == log_pb2.REJECTION_REASON_INVALID
    assert "other bytes" in result.rejection.message
    assert not disk.paths(3)[0].exists()


def test_inline_pack_in_a_replace_packs_command_is_rejected(disk: Disk) -> None:
    body = log_pb2.ReplacePacks(
        repository_id=REPOSITORY, removed=[inline(1).digest], added=[inline(9)],
        object_format=log_pb2.OBJECT_FORMAT_SHA1,
    )  # fmt: skip
    disk.log.entries.pop()
    (result,) = disk.store.apply_batch([disk.log.command(body)], disk.actions)
    assert result is not None
    assert result.rejection.reason == log_pb2.REJECTION_REASON_INVALID


def test_packs_torn_by_a_power_cut_are_restored_from_the_journal(disk: Disk) -> None:
    """The state may have reached the disk before the files that it names."""
    disk.paths(1)[0].write_bytes(b"")
    disk.paths(1)[1].write_bytes(bytes(len(inline(1).index)))
    for path in disk.paths(2):
        path.unlink()
    coming = restore_packs(disk.layout, disk.store, disk.journal)
    assert coming == {inline(3).digest}
    for number in (1, 2):
        pack, index = disk.paths(number)
        assert (pack.read_bytes(), index.read_bytes()) == (
            inline(number).pack, inline(number).index,
        )  # fmt: skip
    assert restore_packs(disk.layout, disk.store, disk.journal) == coming
    disk.store.apply_batch(disk.log.entries, disk.actions)  # the replay of the rest
    assert disk.paths(3)[0].read_bytes() == inline(3).pack


def whole(disk: Disk, number: int) -> bool:
    bytes_there = [path.read_bytes() for path in disk.paths(number)]
    return bytes_there == [inline(number).pack, inline(number).index]


def tear(disk: Disk, number: int) -> None:
    """What a power cut may leave of files that were not synced."""
    for path in disk.paths(number):
        path.write_bytes(b"")


def test_all_inline_packs_of_a_batched_entry_are_restored_from_the_journal_after_a_power_cut(
    disk: Disk,
) -> None:
    own = transaction(update("refs/tags/own", 5), packs=[inline(5)])
    stale, good = transaction(update(MAIN, 4, 9)), transaction(update(MAIN, 4, 3))
    entry = disk.log.shared(stale, good, own, packs=[inline(4)])
    data = encode_entry(COMMAND, entry.time_ms, entry.data)
    disk.journal.append(GROUP, entry.index, entry.term, data)
    disk.journal.sync()
    disk.store.apply_batch(disk.log.entries, disk.actions)
    tear(disk, 4)
    disk.paths(5)[0].unlink()
    restore_packs(disk.layout, disk.store, disk.journal)
    assert whole(disk, 4)
    assert whole(disk, 5)


def test_inline_packs_of_an_oversized_shared_entry_are_sent_as_files() -> None:
    entry = Log().shared(transaction(update(MAIN, 1)), push(2), packs=[inline(1)])
    plain, taken = split_inline_packs(log_pb2.Command.FromString(entry.data))
    needs = [(need.repository_id, need.digest) for need in pack_needs(plain)]
    assert needs == [(REPOSITORY, inline(number).digest) for number in (1, 2)]
    assert list(taken) == [digest for _, digest in needs]
    assert plain.ByteSize() < len(inline(1).pack)


def keep(disk: Disk) -> list[tuple[Path, Path]]:
    """The files as they are, each with a second name for it."""
    paths = [path for number in (1, 2) for path in disk.paths(number)]
    kept = [(path, disk.layout.data_dir / path.name) for path in paths]
    for path, second in kept:
        second.hardlink_to(path)
    return kept


def test_start_rewrites_unsynced_packs_even_if_they_read_correctly(disk: Disk) -> None:
    """After a failed sync a lost page reads well until the power goes, and the next sync says
    nothing of it."""
    kept = keep(disk)
    restore_packs(disk.layout, disk.store, disk.journal)
    assert not any(path.samefile(second) for path, second in kept)


def test_start_does_not_rewrite_packs_that_are_known_to_be_synced(disk: Disk) -> None:
    sync_packs_now(disk.layout, disk.store)
    kept = keep(disk)
    assert restore_packs(disk.layout, disk.store, disk.journal) == {inline(3).digest}
    assert all(path.samefile(second) for path, second in kept)


def test_synced_packs_marker_ahead_of_the_state_is_reset(disk: Disk) -> None:
    """What is applied a second time is written a second time, and not synced by that."""
    (disk.layout.state_dir / "synced-packs").write_text(f"{disk.store.applied_index + 100}")
    restore_packs(disk.layout, disk.store, disk.journal)
    disk.store.apply_batch(disk.log.entries, disk.actions)
    tear(disk, 3)
    restore_packs(disk.layout, disk.store, disk.journal)
    assert whole(disk, 3)


def test_torn_pack_of_an_unapplied_entry_is_restored(disk: Disk) -> None:
    """It is not named yet, but a snapshot that comes in place of the entry would take it as it is:
    it is there."""
    tear(disk, 3)
    assert restore_packs(disk.layout, disk.store, disk.journal) == {inline(3).digest}
    assert whole(disk, 3)


def test_torn_pack_is_restored_even_if_it_was_replaced_since(disk: Disk) -> None:
    """It is about to go to the retired ones, from where the next push of the same pack links it."""
    disk.log.entries.pop()
    added = inline(9)
    added.encoding = log_pb2.PACK_ENCODING_FILE
    added.ClearField("pack")
    added.ClearField("index")
    body = log_pb2.ReplacePacks(
        repository_id=REPOSITORY, removed=[inline(1).digest], added=[added],
        object_format=log_pb2.OBJECT_FORMAT_SHA1,
    )  # fmt: skip

    class Killed(DiskActions):
        def promote(self, *_: Any) -> None:
            pass

        def retire_packs(self, *_: Any) -> None:
            pass

    (result,) = disk.store.apply_batch([disk.log.command(body)], Killed(disk.layout))
    assert result is not None
    assert result.WhichOneof("kind") == "repository"
    tear(disk, 1)
    restore_packs(disk.layout, disk.store, disk.journal)
    assert whole(disk, 1)


def test_rejected_inline_pack_does_not_overwrite_a_good_pack(disk: Disk) -> None:
    wrong = push(3)
    wrong.packs_added[0].CopyFrom(inline(2))
    wrong.packs_added[0].pack = b"something else" * 100
    entry = disk.log.command(wrong)
    data = encode_entry(COMMAND, entry.time_ms, entry.data)
    disk.journal.append(GROUP, entry.index, max(entry.term, 0), data)
    disk.journal.sync()
    restore_packs(disk.layout, disk.store, disk.journal)
    assert whole(disk, 2)


def test_after_a_failed_pack_sync_later_syncs_fail_too(disk: Disk) -> None:
    """The first has lost the pages, and a second would find nothing to write."""
    with (
        failpoints.enabled("layout.store.before_dir_fsync", "error"),
        pytest.raises(FatalError, match="syncing packs of group 1") as caught,
    ):
        sync_packs_now(disk.layout, disk.store)
    assert caught.value.exit_code == FatalError.EXIT_IO_ERROR
    with pytest.raises(FatalError, match="syncing the state"):
        disk.store.sync()
    assert not (disk.layout.state_dir / "synced-packs").exists()


def test_enospc_on_the_synced_packs_marker_is_not_fatal(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(inline_packs, "write_durably", fail)
    sync_packs_now(disk.layout, disk.store)
    kept = keep(disk)
    monkeypatch.undo()
    restore_packs(disk.layout, disk.store, disk.journal)
    assert not any(path.samefile(second) for path, second in kept)


def test_packs_are_synced_before_a_snapshot_replaces_the_log(disk: Disk) -> None:
    nobody: Any = None
    observer: Any = type("Observer", (), {"pack_stored": lambda *_: None})()
    stores, layouts = {GROUP: disk.store}, {GROUP: disk.layout}
    apply = apply_thread(stores, layouts, nobody, observer, DurablePacks())
    apply.resume(GROUP)
    (last,) = disk.log.entries[-1:]
    disk.store.apply_batch([last], apply._actions[GROUP])
    with failpoints.enabled("layout.store.before_dir_fsync", "count"):
        apply.pause(GROUP)
        assert failpoints.hit_count("layout.store.before_dir_fsync") == 1


def test_apply_announces_a_state_change_before_it_reports_the_entry_as_applied_to_raft(
    disk: Disk,
) -> None:
    """And with it whoever waits for it, so that nobody finds the state as it was."""
    nobody: Any = None
    told = {"applied": lambda *_: None, "pack_stored": lambda *_: None}
    observer: Any = type("Observer", (), told)()
    happened: queue.Queue[str] = queue.Queue()
    apply = apply_thread(
        {GROUP: disk.store}, {GROUP: disk.layout}, nobody, observer, DurablePacks(),
        on_change=lambda: happened.put("changed"),
    )  # fmt: skip
    apply.start(lambda *_: happened.put("applied"))
    assert happened.get(timeout=PATIENCE_S) == "changed"  # by what came before
    apply.submit(GROUP, disk.log.entries[-1:])
    assert [happened.get(timeout=PATIENCE_S) for _ in range(2)] == ["changed", "applied"]
    apply.stop()


def test_empty_journal_restores_no_packs(tmp_path: Path) -> None:
    layout = GroupLayout(tmp_path, GROUP)
    layout.create()
    store = StateStore.open(layout)
    with Journal.open(tmp_path / "journal") as journal:
        assert restore_packs(layout, store, journal) == set()
    store.close()


def test_packs_are_synced_before_the_state_sync_that_allows_compaction(
    disk: Disk,
) -> None:
    with failpoints.enabled("layout.store.before_dir_fsync", "count"):
        with (
            failpoints.enabled("state.sync.before_commit", "error"),
            pytest.raises(FatalError, match="syncing"),
        ):
            disk.store.sync()
        assert failpoints.hit_count("layout.store.before_dir_fsync") == 1


def test_syncing_inline_packs_succeeds_if_a_pack_file_is_already_gone(disk: Disk) -> None:
    for path in disk.paths(1):
        path.unlink()
    sync_packs(disk.layout, [(REPOSITORY, inline(n).digest) for n in (1, 2)])


def test_the_same_pack_for_another_repository_is_linked_durably(disk: Disk) -> None:
    (disk.layout.repository("other") / "objects" / "pack").mkdir(parents=True)
    promote_pack(disk.layout, "other", inline(1).digest)
    pack, _ = disk.layout.pack_paths("other", inline(1).digest)
    assert pack.samefile(disk.paths(1)[0])


def test_hard_link_gets_its_final_name_only_after_fsync(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What stands under its final name is taken for whole after a restart."""
    (disk.layout.repository("other") / "objects" / "pack").mkdir(parents=True)

    def fail(path: Path) -> None:
        raise OSError(errno.EIO, "no sync")

    monkeypatch.setattr(layout_module, "fsync_file", fail)
    with pytest.raises(OSError, match="no sync"):
        promote_pack(disk.layout, "other", inline(1).digest)
    pack, _ = disk.layout.pack_paths("other", inline(1).digest)
    assert not pack.exists()
    assert list(disk.layout.quarantine.iterdir()) == []


async def test_entry_with_an_inline_pack_is_appended_at_once_but_a_repack_of_it_waits_for_apply(
    disk: Disk,
) -> None:
    held = DurablePacks()
    fetcher: Any = None
    gate = pack_gate(held, fetcher, asyncio.get_running_loop(), lambda *_: [])
    assert gate.missing(GROUP, command(push(3)).SerializeToString()) == []
    assert held.is_expected(GROUP, inline(3).digest)
    assert not held.has(GROUP, inline(3).digest)
    observer: Any = None
    observer = type("Observer", (), {"replacement_checked": lambda *_: None})()
    checks = replacement_checks({GROUP: disk.layout}, held, StorageLimits(), observer)
    body = log_pb2.ReplacePacks(
        repository_id=REPOSITORY, removed=[inline(3).digest],
        object_format=log_pb2.OBJECT_FORMAT_SHA1,
    )  # fmt: skip
    with pytest.raises(Unavailable, match="not applied here yet"):
        await checks.check(GROUP, body)
    held.add(GROUP, inline(3).digest)
    assert not held.is_expected(GROUP, inline(3).digest)
    await checks.close()
    await gate.close()


def test_command_needs_a_pack_file_only_once_its_inline_pack_is_moved_out_of_it() -> None:
    plain, taken = split_inline_packs(command(push(1)))
    assert pack_needs(command(push(1))) == []
    (need,) = pack_needs(plain)
    assert taken == {need.digest: inline(1).pack + inline(1).index}


class Host:
    """Takes everything; the leader is this replica, alone."""

    def __init__(self) -> None:
        self.proposed: list[log_pb2.Command] = []

    def propose(self, group: int, payload: bytes, timeout_s: float) -> Future[Proposal]:
        self.proposed.append(log_pb2.Command.FromString(payload))
        future: Future[Proposal] = Future()
        future.set_result(Proposal(Outcome.APPLIED, 1, 1, log_pb2.Result()))
        return future

    def status(self, group: int) -> GroupStatus:
        replica = log_pb2.Replica(replica_id="n1@a", node="n1", votes=True, stores_packs=True)
        configuration = log_pb2.Configuration(replicas=[replica])
        return GroupStatus(group, "leader", "n1@a", 1, 1, 1, 1, configuration, ())


class Stager:
    def __init__(self, error: Unavailable | None = None) -> None:
        self.kept: list[bytes] = []
        self._error = error

    async def keep(self, header: Any, data: bytes) -> None:
        if self._error is not None:
            raise self._error
        self.kept.append(data)

    def fetched_at(self, group):
        return float("-inf")

    async def stage(self, *_: Any) -> None:
        raise AssertionError("there is nobody else")


class Ignored:
    def proposed(self, group: int, outcome: str, seconds: float) -> None:
        pass


@pytest.mark.parametrize(("bytes_max", "stays_inside"), [(1 << 20, True), (1000, False)])
async def test_inline_pack_is_split_from_an_oversized_command(
    bytes_max: int, stays_inside: bool
) -> None:
    host: Any = Host()
    stager = Stager()
    levels = Levels()
    levels.cluster = LEVEL
    driver = proposal_driver(
        host, stager, stager, "n1@a", Ignored(), levels=levels, command_bytes_max=bytes_max
    )
    answer = await driver.propose(GROUP, command(push(1)), 10.0)
    assert answer.outcome is Outcome.APPLIED
    (proposed,) = host.proposed
    (pack,) = proposed.transaction.packs_added
    assert pack.digest == inline(1).digest
    assert bool(pack.pack) is stays_inside
    assert stager.kept == ([] if stays_inside else [inline(1).pack + inline(1).index])


async def test_proposal_is_not_applied_if_its_inline_pack_cannot_be_written_to_a_file() -> None:
    host: Any = Host()
    stager = Stager(Unavailable("disk"))
    driver = proposal_driver(
        host, stager, stager, "n1@a", Ignored(), levels=Levels(), command_bytes_max=1000
    )
    answer = await driver.propose(GROUP, command(push(1)), 10.0)
    assert (answer.outcome, answer.reason, host.proposed) == (Outcome.NOT_APPLIED, "disk", [])


def test_tracking_of_unapplied_inline_packs_forgets_the_oldest_at_its_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nobody tells of them; each refused commit of the API left its digest in memory."""
    monkeypatch.setattr(held_module, "_COMING_MAX", 2)
    held = DurablePacks()
    for number in (1, 2, 1, 3):
        held.expect(GROUP, inline(number).digest)
    expected = [held.is_expected(GROUP, inline(number).digest) for number in (1, 2, 3)]
    assert expected == [True, False, True]

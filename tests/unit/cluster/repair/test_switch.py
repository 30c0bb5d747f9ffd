"""The switch to a sound snapshot keeps every promise of the journal and the vote."""

import contextlib
import hashlib
import shutil
import sqlite3
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry
from support.state.state_log import REPOSITORY, Log, RecordingFiles, oid, transaction, update

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.opening import UnusableState, open_disk
from quorepo.cluster.raft.entries import NO_OP, encode_entry
from quorepo.cluster.raft.group_log import GroupLog
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.repair import watch
from quorepo.cluster.repair.record import (
    Damage,
    DamageRecord,
    kept_folder,
    read_record,
    save_record,
)
from quorepo.cluster.repair.switch import finish_repair
from quorepo.cluster.snapshot.staging import StagedSnapshot
from quorepo.cluster.state.generations import Origin, current_generation, install, state_path
from quorepo.cluster.state.machine import purging
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage import failpoints
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError


def history(second_term_at):
    """Returns 12 entries. Entry N sets `main` to N, except for the one that begins term 2."""
    log = Log()
    log.command(transaction(update("refs/heads/main", 1), update("refs/heads/quiet", 1)))
    for index in range(2, 13):
        if index == second_term_at:
            log.noop(term=2)
        else:
            log.command(transaction(update("refs/heads/main", index, any_old=True)))
    return log.entries


def replica(folder, entries):
    layout = GroupLayout(folder, 1)
    layout.create()
    store = StateStore.open(layout)
    store.apply_batch(entries, RecordingFiles())
    return layout, store


def votes_of(layout):
    return VoteFile(layout.data_dir / "votes" / "group-1.vote")


def damaged(tmp_path, snapshot_index, second_term_at=10):
    """A replica that has applied 5 entries, has 3 to 8 in term 1, and has staged a snapshot."""
    entries = history(second_term_at)
    layout, store = replica(tmp_path / "own", entries[:5])
    store.close()
    (layout.data_dir / "votes").mkdir()
    votes_of(layout).store(1, "n2@disk")
    with Journal.open(layout.data_dir / "journal") as journal:
        for index in range(1, 9):
            journal.append(1, index, 1, encode_entry(NO_OP, 0, b""))
        journal.sync()
        journal.drop_prefix(1, 3)

    _, sound = replica(tmp_path / "peer", entries[:snapshot_index])
    position = sound.copy_to(tmp_path / "copy")
    sound.close()
    content = (tmp_path / "copy").read_bytes()
    manifest = peer_pb2.SnapshotManifest(
        group=1, index=snapshot_index, term=position.applied_term,
        database_bytes=len(content), database_digest=hashlib.sha256(content).digest(),
    )  # fmt: skip
    staged = StagedSnapshot.begin(layout, manifest)
    staged.write([content])
    staged.verify()
    save_record(layout, DamageRecord(Damage(1, "rows", is_staged=True)))
    return layout


async def start(layout):
    """Starts as the core does. Returns the applied index, the log's extent, and the vote."""
    finish_repair(layout)
    space, metrics = DiskReserve(layout.data_dir, 0), ClusterMetrics(CollectorRegistry())
    async with contextlib.AsyncExitStack() as stack:
        disk = await open_disk(layout.data_dir, [1], space, metrics, stack)
        log = GroupLog(disk.journal, 1, votes := votes_of(layout))
        extent = log.first_index, log.last_index
        return disk.stores[1].applied_index, extent, (votes.term, votes.voted_for)


@pytest.mark.parametrize(
    ("index", "second_term_at", "extent", "vote"),
    [
        (3, 10, (3, 8), (1, "n2@disk")),
        (5, 10, (3, 8), (1, "n2@disk")),
        (7, 10, (3, 8), (1, "n2@disk")),
        (9, 10, (9, 9), (1, "n2@disk")),
        (11, 10, (11, 11), (2, None)),
        (7, 6, (7, 7), (2, None)),  # its own entries from 6 on were never committed
    ],
)
async def test_installing_a_repair_snapshot_keeps_the_journal_if_it_has_the_snapshots_last_entry(
    tmp_path, index, second_term_at, extent, vote
):
    layout = damaged(tmp_path, index, second_term_at)
    assert await start(layout) == (index, extent, vote)
    assert current_generation(layout) == 2
    assert read_record(layout).damage is None


@pytest.mark.parametrize("fault", ["before the journal", "damaged"])
async def test_an_unusable_snapshot_replaces_nothing(tmp_path, fault):
    layout = damaged(tmp_path, 2 if fault == "before the journal" else 7)
    if fault == "damaged":
        with (layout.state_dir / "snapshot.tmp" / "database.sqlite3").open("ab") as file:
            file.write(b"x")

    assert await start(layout) == (5, (3, 8), (1, "n2@disk"))
    assert read_record(layout) == DamageRecord(Damage(1, "rows"))


def test_snapshot_not_staged_by_a_repair_is_not_installed(tmp_path):
    """It may be left from catching up, and so come from an unconfirmed state."""
    layout = damaged(tmp_path, 7)
    save_record(layout, DamageRecord(Damage(1, "rows")))

    finish_repair(layout)

    assert current_generation(layout) == 1
    assert read_record(layout) == DamageRecord(Damage(1, "rows"))


def test_damage_record_is_cleared_if_the_state_was_replaced_outside_a_repair(tmp_path):
    layout, store = replica(tmp_path, history(10)[:1])
    with contextlib.closing(store):
        store.copy_to(tmp_path / "restored")
    save_record(layout, DamageRecord(Damage(1, "rows")))
    install(layout, 1, tmp_path / "restored")

    finish_repair(layout)

    assert read_record(layout) == DamageRecord()


def test_installing_a_repair_snapshot_is_fatal_if_the_journal_is_missing(tmp_path):
    layout = damaged(tmp_path, 7)
    shutil.rmtree(layout.data_dir / "journal")
    with pytest.raises(FatalError, match="lost the log"):
        finish_repair(layout)


def test_installing_a_repair_snapshot_is_fatal_if_the_vote_file_is_missing(tmp_path):
    layout = damaged(tmp_path, 11)
    votes_of(layout).path.unlink()
    with pytest.raises(FatalError, match="could vote twice"):
        finish_repair(layout)


@pytest.mark.parametrize(
    "point",
    [
        "repair.switch.before_keep",
        "snapshot.switch.before_install",
        "snapshot.switch.after_install",
        "repair.switch.before_done",
        "snapshot.recover.before_restart",
    ],
)
async def test_interrupted_installation_of_a_repair_snapshot_is_finished_by_the_next_start(
    tmp_path, point
):
    layout = damaged(tmp_path, 11)
    with failpoints.enabled(point, "error"), pytest.raises(OSError):
        await start(layout)

    assert await start(layout) == (11, (11, 11), (2, None))
    assert (kept_folder(layout) / "state.sqlite3").exists()
    assert read_record(layout).repair.damage.finding == "rows"


async def test_replica_that_the_majority_contradicted_refuses_to_start(tmp_path):
    layout = damaged(tmp_path, 7)
    save_record(layout, DamageRecord(Damage(1, "rows", outvoted_by=["n2", "n3"])))
    with pytest.raises(UnusableState):
        await start(layout)


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("SELECT 1", []),  # `main` has only moved on
        ("DELETE FROM refs WHERE name = CAST('refs/heads/quiet' AS BLOB)", [("quiet", "", 1)]),
        ("UPDATE refs SET oid = x'ab'", [("main", "ab", 5), ("quiet", "ab", 1)]),
    ],
)
def test_repair_logs_the_refs_that_differ_between_the_damaged_state_and_the_snapshot(
    tmp_path, caplog, statement, expected
):
    layout = damaged(tmp_path, 7)
    with contextlib.closing(sqlite3.connect(state_path(layout, 1), isolation_level=None)) as state:
        state.execute(statement)

    finish_repair(layout)

    logged = [one.fields for one in caplog.records if "a ref differed" in one.message]
    assert [(one["ref"], one["damaged_value"], one["sound_value"]) for one in logged] == [
        (f"refs/heads/{name}", own, oid(sound).hex()) for name, own, sound in expected
    ]


async def test_the_replaced_state_is_kept_for_a_week(tmp_path, monkeypatch):
    layout = damaged(tmp_path, 7)
    finish_repair(layout)
    record, days = read_record(layout), []

    async def a_day_without_purges(_):
        days.append(kept_folder(layout).exists())
        record.repair.time_ms -= 24 * 3600 * 1000
        return 0

    monkeypatch.setattr(watch, "_KEPT_STATE_POLL_S", 0)
    await watch._expire_kept_state(
        SimpleNamespace(layout=layout, record=record, use_store=a_day_without_purges)
    )
    assert (days, kept_folder(layout).exists()) == ([True] * 7, False)


@pytest.mark.parametrize("erasure", [log_pb2.PurgeRepository, log_pb2.EndRetention])
async def test_replaced_state_is_deleted_at_the_next_purge_or_erasure(
    tmp_path, monkeypatch, erasure
):
    layout, log = damaged(tmp_path, 7), Log()
    finish_repair(layout)
    log.entries = history(10)[:7]
    log.now_ms = log.entries[-1].time_ms
    bodies = [kind(repository_id=REPOSITORY) for kind in (log_pb2.DeleteRepository, erasure)]

    async def after_the_next_entry(action):
        assert bodies, "the replaced state has outlasted the erasure"
        store.apply_batch([log.command(bodies.pop(0), request=len(bodies))], RecordingFiles())
        return action(store)

    monkeypatch.setattr(watch, "_KEPT_STATE_POLL_S", 0)
    with contextlib.closing(StateStore.open(layout)) as store:
        record = read_record(layout)
        await watch._expire_kept_state(
            SimpleNamespace(layout=layout, record=record, use_store=after_the_next_entry)
        )
    assert (bodies, kept_folder(layout).exists()) == ([], False)


async def test_copy_of_the_damaged_state_is_deleted_once_a_purge_running_at_the_damage_finishes(
    tmp_path, monkeypatch
):
    layout, log = damaged(tmp_path, 7), Log()
    finish_repair(layout)
    log.entries = history(10)[:7]
    log.now_ms = log.entries[-1].time_ms
    monkeypatch.setattr(purging, "_ROWS_MAX", 1)
    record, reads = read_record(layout), []

    async def use_store(action):
        assert not reads, "the replaced state has outlasted the purge"
        reads.append(action)
        return action(store)

    with contextlib.closing(StateStore.open(layout)) as store:
        parts = [log_pb2.PURGE_PART_FIRST] + [log_pb2.PURGE_PART_NEXT] * 30
        bodies = [log_pb2.DeleteRepository(repository_id=REPOSITORY)]
        bodies += [log_pb2.PurgeRepository(repository_id=REPOSITORY, part=one) for one in parts]
        entries = [log.command(body, request=500 + n) for n, body in enumerate(bodies)]
        assert not store.apply_batch(entries, RecordingFiles())[-1].repository.more

        record.repair.damage.applied_index = entries[2].index
        monkeypatch.setattr(watch, "_KEPT_STATE_POLL_S", 0)
        await watch._expire_kept_state(
            SimpleNamespace(layout=layout, record=record, use_store=use_store)
        )
    assert not kept_folder(layout).exists()


def test_bit_flip_in_the_damage_record_gives_the_same_or_an_empty_record(tmp_path):
    layout = damaged(tmp_path, 7)
    file, saved = layout.state_dir / "damage.json", read_record(layout)
    content = file.read_bytes()
    assert saved.damage

    for at, byte in enumerate(content):
        file.write_bytes(content[:at] + bytes([byte ^ 1]) + content[at + 1 :])
        assert read_record(layout) in (saved, DamageRecord())


def test_installed_snapshot_is_marked_as_copied_until_confirmed_even_across_restarts(tmp_path):
    layout = damaged(tmp_path, 6)
    finish_repair(layout)

    origins = []
    for trust in (Trust.UNCONFIRMED, Trust.CONFIRMED, Trust.UNCONFIRMED):
        with contextlib.closing(StateStore.open(layout)) as store:
            origins.append(store.origin)
            store.set_trust(trust)

    assert origins == [Origin.COPIED, Origin.COPIED, None]

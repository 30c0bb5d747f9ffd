"""State format 4: its migrations, its snapshots, and cuts of the history."""

import contextlib
import json

import pytest
from support.state.lfs_files import adding, oid_of
from support.state.state_log import (
    REPOSITORY,
    Machine,
    RecordingFiles,
    command,
    pack,
    pruning,
    replacement,
    request_id,
    result_of,
    transaction,
    update,
)

from quorepo.cluster.state.generations import install
from quorepo.cluster.state.lookups import callers
from quorepo.cluster.state.machine import erasure, packs
from quorepo.cluster.state.machine.actor_labels import token_at
from quorepo.cluster.state.machine.apply import (
    FIRST_SEEN_AHEAD_MS_MAX,
    REQUEST_WINDOW_MS,
    apply_entries,
)
from quorepo.cluster.state.machine.schema.recovery import uses_access
from quorepo.cluster.state.machine.schema.special_values import IS_ERASED
from quorepo.cluster.state.machine.shared_entries import share_entry
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.storage.disk.layout import GroupLayout

DAY_MS = 86_400_000
MAIN = "refs/heads/main"
GRANT = ChangeAccess(set_grant={"subject": "@devs", "scope": "/", "role": "read"})
TIMELINE = log_pb2.BeginTimeline(number=2, cause="recover")
CUT = log_pb2.CutHistory(before_ms=2**62)
TABLES = ("transactions", "ref_changes", "removed_packs", "refs", "packs")


def counts(machine, *tables):
    rows = [json.loads(line)[0] for line in machine.export().splitlines()]
    return [rows.count(table) for table in tables]


def cut(machine, **fields):
    return result_of(machine.apply(log_pb2.CutHistory(**{"before_ms": 2**62, **fields}))).cut


@pytest.fixture
def machine():
    """A push of four refs and a consolidation, ten days ago."""
    with Machine(1) as machine:
        tags = [update(f"refs/tags/{name}", 1) for name in "abcd"]
        machine.apply(transaction(*tags, packs=[pack(1)]))
        machine.apply(replacement([1], [2]))
        machine.log.now_ms += 10 * DAY_MS
        yield machine


@pytest.mark.parametrize("body", [TIMELINE, CUT], ids=["timeline", "cut"])
@pytest.mark.parametrize("old_format", [2, 3])
def test_first_command_of_level_6_migrates_the_state_to_format_4(old_format, body):
    with Machine(0) as directory:
        connection = directory.connection
        if old_format == 3:
            directory.apply(GRANT)
        before, entry = directory.export(), directory.log.command(body)
        connection.execute("BEGIN")
        apply_entries(connection, [entry])
        connection.execute("ROLLBACK")  # as a crash does
        assert connection.execute("PRAGMA user_version").fetchone() == (old_format,)
        assert directory.export() == before
        directory.apply_entry(entry)
        assert connection.execute("PRAGMA user_version").fetchone() == (4,)
        assert uses_access(connection) == (old_format == 3)
        assert counts(directory, "grants") == [old_format - 2]
        directory.apply(GRANT)
        assert uses_access(connection)
        directory.log.now_ms += 2 * DAY_MS
        cut(directory)
        assert uses_access(connection)
        assert counts(directory, "grants", "access_history") == [1, 0]


def test_state_format_4_stores_the_actor_of_each_request(machine):
    machine.apply(TIMELINE)
    machine.apply(transaction(update(MAIN, 1)), request=7)
    assert [kept.actor for kept in callers.stored_results(machine.connection, [request_id(7)])] == [
        "alice"
    ]


def test_erasure_commands_give_the_same_state_in_one_batch_and_through_a_snapshot(
    machine, store, tmp_path
):
    for body in (
        TIMELINE,
        transaction(update(MAIN, 1)),
        CUT,
        log_pb2.DeleteRepository(repository_id=REPOSITORY),
        log_pb2.PurgeRepository(repository_id=REPOSITORY),
    ):
        machine.apply(body)
    assert all(
        counts(machine, "timelines", "incarnations", "purged", "history_cut", "cut_repositories")
    )
    store.apply_batch(machine.log.entries, RecordingFiles())
    other = GroupLayout(tmp_path / "other", 1)
    other.create()
    store.copy_to(copy := other.state_dir / "copy")
    install(other, 1, copy)
    with contextlib.closing(StateStore.open(other)) as received:
        assert received.export() == machine.export()


def test_history_truncation_respects_the_grace_time_retry_window_and_file_retention(machine):
    assert erasure.HISTORY_KEPT_MS_MIN >= REQUEST_WINDOW_MS + FIRST_SEEN_AHEAD_MS_MAX
    machine.apply(transaction(update(MAIN, 1)))
    machine.log.now_ms += DAY_MS
    assert cut(machine, kept_ms=14 * DAY_MS).rows == 0
    assert cut(machine, before_ms=1).rows == 0
    cut(machine, files_kept_ms=14 * DAY_MS)
    assert counts(machine, *TABLES) == [1, 1, 1, 5, 1]
    cut(machine)
    assert counts(machine, *TABLES) == [1, 1, 0, 5, 1]


def test_rows_of_a_deleted_repository_are_removed_in_bounded_steps_after_its_retention_ends(
    machine, monkeypatch
):
    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=3 * DAY_MS))
    monkeypatch.setattr(erasure, "_ROWS_MAX", 2)
    machine.log.now_ms += 2 * DAY_MS
    assert [cut(machine).rows for _ in range(4)] == [5, 2, 1, 0]
    assert counts(machine, *TABLES) == [0, 0, 0, 4, 1]
    machine.log.now_ms += 2 * DAY_MS
    assert [cut(machine).more for _ in range(4)] == [True, True, True, False]
    assert counts(machine, *TABLES, "repositories") == [0, 0, 0, 0, 0, 1]


def test_a_prune_that_needs_truncated_history_is_rejected(machine):
    moved_ms = machine.log.now_ms
    machine.apply(transaction(update("refs/tags/a", 0, 1)))
    machine.log.now_ms += 2 * DAY_MS
    cut(machine)
    blind = pruning([2], [3], computed_from=3, before_ms=moved_ms)
    assert machine.rejection(blind) == log_pb2.REJECTION_REASON_PACKS_CHANGED
    later = pruning([2], [3], computed_from=3, before_ms=moved_ms + 1)
    assert not result_of(machine.apply(later)).HasField("rejection")


def test_truncated_history_keeps_the_creator_and_gives_no_partial_ref_changes(
    machine, store, reader
):
    cut(machine)
    store.apply_batch(machine.log.entries, RecordingFiles())
    assert reader.creator(REPOSITORY) == "alice"
    assert reader.changes_since(REPOSITORY, (1, 0), store.generation, 100) is None
    assert reader.changes_since(REPOSITORY, (1, 2), store.generation, 100).refs == {}


def test_history_truncation_never_ends_inside_a_batched_entry(monkeypatch):
    monkeypatch.setattr(erasure, "_ROWS_MAX", 1)
    with Machine(1) as machine:
        for numbers in ((1, 2, 3), (4, 5)):
            pushes = (transaction(update(f"refs/tags/{n}", n)) for n in numbers)
            machine.apply_entry(machine.log.shared(*pushes))
        machine.log.now_ms += 30 * DAY_MS
        for left in (2, 0):
            assert cut(machine).more
            assert counts(machine, "transactions", "ref_changes") == [left, left]


def test_history_truncation_deletes_the_actor_labels_of_its_entries(machine):
    machine.apply(transaction(update(MAIN, 1)), label="former name")
    machine.log.now_ms += 10 * DAY_MS
    machine.apply(transaction(update("refs/heads/new", 1)), label="present name")
    assert counts(machine, "policies") == [2]
    cut(machine)
    kept = machine.connection.execute("SELECT record FROM policies").fetchall()
    assert kept == [(b"present name",)]


def test_each_request_of_a_batched_entry_keeps_its_own_token_id(machine):
    members = []
    for number, token_id in enumerate([b"\1", b"\2", b""], 100):
        body = transaction(update(f"refs/heads/{number}", 1))
        member = command(body, number, first_seen_ms=machine.log.now_ms)
        member.token_id = token_id
        members.append((member, False))
    entry = machine.log.raw(share_entry(members, []).SerializeToString())
    machine.apply_entry(entry)

    found = [token_at(machine.connection, entry.index, request_id(n)) for n in (100, 101, 102)]
    assert found == ["01", "02", ""]


def test_history_truncation_deletes_the_token_ids_of_its_entries(machine):
    machine.apply(transaction(update(MAIN, 1)), token_id=b"former")
    machine.log.now_ms += 10 * DAY_MS
    machine.apply(transaction(update("refs/heads/new", 1)), token_id=b"present")
    assert counts(machine, "policies") == [2]
    cut(machine)
    assert machine.connection.execute("SELECT record FROM policies").fetchall() == [(b"present",)]


@pytest.mark.parametrize("keeps_former", [False, True], ids=["format 4", "format 7"])
def test_history_truncation_deletes_a_head_change_and_its_former_value(machine, keeps_former):
    head = log_pb2.SetHead(repository_id=REPOSITORY, branch=b"refs/heads/other", any_old=True)
    head.keeps_former = keeps_former
    machine.apply(head)
    assert counts(machine, "transactions", "former_heads") == [3, keeps_former]
    machine.log.now_ms += 2 * DAY_MS
    cut(machine)
    assert counts(machine, "transactions", "former_heads") == [0, 0]


def test_purge_needs_a_deleted_repository_and_removes_its_former_heads(machine):
    head = {"branch": b"refs/heads/secret", "any_old": True, "keeps_former": True}
    machine.apply(log_pb2.SetHead(repository_id=REPOSITORY, **head))
    purge = log_pb2.PurgeRepository(repository_id=REPOSITORY)
    assert machine.rejection(purge) == log_pb2.REJECTION_REASON_NOT_DELETED
    assert counts(machine, "refs", "packs", "former_heads") == [4, 1, 1]

    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
    machine.apply(purge)
    assert counts(machine, "refs", "packs", "former_heads") == [0, 0, 0]


@pytest.mark.parametrize("only_time", [False, True])
def test_an_erasure_ends_the_retention_of_packs_and_lfs_files(machine, only_time):
    machine.apply(adding(b"file"))
    prune = pruning([], [], computed_from=2, before_ms=machine.log.now_ms)
    prune.lfs_files.append(oid_of(b"file"))
    machine.apply(prune)
    machine.apply(log_pb2.EndRetention(repository_id=REPOSITORY, only_time=only_time))
    for table in ("removed_packs", "removed_lfs_files"):
        erased = machine.connection.execute(f"SELECT {IS_ERASED} FROM {table}")
        assert erased.fetchall() == [(not only_time,)]


def test_history_truncation_does_not_mark_a_live_repository_for_removal_of_all_its_rows(machine):
    cut(machine)
    assert machine.connection.execute("SELECT to_empty FROM cut_repositories").fetchall() == [(0,)]


def test_prune_of_an_unknown_pack_is_rejected_as_invalid_even_if_earlier_checks_are_skipped(
    machine, monkeypatch
):
    monkeypatch.setattr(packs, "_refuse", lambda *_: None)
    prune = pruning([9], [], computed_from=2, before_ms=machine.log.now_ms)
    assert machine.rejection(prune) == log_pb2.REJECTION_REASON_INVALID

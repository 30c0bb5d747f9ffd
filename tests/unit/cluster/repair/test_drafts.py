"""`--accept-state` replaces only states that need it, and refuses those that it cannot save."""

import contextlib
import dataclasses
import errno
import os
import shutil
import sqlite3
from unittest import mock

import pytest
from support.links import limit_links
from support.state.damage import zero_page
from support.state.stopped_node import DIRECTORY, STORAGE, StoppedNode
from support.state.wrong_rows import change_rows

from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair import acceptance, record
from quorepo.cluster.repair.acceptance import KEPT_FOLDER, salvaged_states
from quorepo.cluster.repair.record import Damage, DamageRecord, save_record
from quorepo.cluster.repair.salvage import ANY_TABLE, Loss
from quorepo.cluster.state.failing_entry import FailingEntry
from quorepo.cluster.state.generations import current_generation
from quorepo.cluster.state.machine import apply
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.internal.v1 import log_pb2 as pb
from quorepo.storage.errors import DamagedState, FatalError

LOSE_REQUESTS = "DELETE FROM requests"
NO_SUMS = "DROP TRIGGER local_sums_expire; DROP TABLE local_sums; DROP TABLE local_sums_head"


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    node = StoppedNode(tmp_path_factory.mktemp("sound"))
    node.directory(pb.ReservePath(path="team/app", repository_id="app", group=STORAGE))
    for number in (1, 2, 3):
        node.push("app", number)
    node.apply()
    node.write_journal()
    return node


@pytest.fixture
def node(sound, tmp_path, monkeypatch):
    """A sound node whose storage group has applied all of its three entries."""
    monkeypatch.setattr(acceptance, "sync_file_system", lambda _: None)  # it waits for other tests
    node = StoppedNode(shutil.copytree(sound.folder, tmp_path / "node"))
    for group, log in node.logs.items():
        vars(log).update(vars(sound.logs[group]), entries=list(sound.logs[group].entries))
    return node


def run(node, script):
    with contextlib.closing(sqlite3.connect(node.path(STORAGE))) as state:
        state.executescript(script)


def drafts_of(node):
    with salvaged_states(node.folder) as drafts:
        return drafts


def rebuild_sums(node, trust):
    with contextlib.closing(StateStore.open(node.layouts[STORAGE])) as store:
        store.rebuild_sums(trust)


def note_damage(node, outvoted_by=()):
    save_record(node.layouts[STORAGE], DamageRecord(Damage(1, "rows", list(outvoted_by))))


def lose_page(node, table):
    [(page,)] = node.rows(STORAGE, f"SELECT pageno FROM dbstat WHERE name = '{table}'")
    zero_page(node.path(STORAGE), page)


def test_group_without_a_state_gets_no_salvaged_copy(node):
    shutil.rmtree(node.layouts[STORAGE].state_dir)
    node.layouts[STORAGE].create()

    assert drafts_of(node) == []


def test_a_missing_state_file_is_reported_as_damage(node):
    node.path(STORAGE).unlink()

    with pytest.raises(DamagedState, match="is missing"):
        drafts_of(node)


def test_a_state_of_a_newer_format_is_refused(node):
    run(node, "PRAGMA user_version=99")

    with pytest.raises(FatalError, match="newer state format"):
        drafts_of(node)


def test_salvage_needs_no_space_for_a_second_copy(node, monkeypatch):
    def copy(*_):
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(shutil, "copy", copy)
    run(node, LOSE_REQUESTS)

    assert drafts_of(node)


def test_inconsistent_state_is_fixed_even_if_its_checksums_pass(node):
    change_rows(node.path(STORAGE), "UPDATE repositories SET counter = 1")
    rebuild_sums(node, Trust.CONFIRMED)

    [draft] = drafts_of(node)

    assert (draft.losses, len(draft.fixes)) == ([], 1)


@pytest.mark.parametrize(
    ("trust", "is_damaged", "tables"),
    [
        (Trust.UNCONFIRMED, False, []),
        (Trust.UNCONFIRMED, True, [ANY_TABLE]),
        (Trust.SUSPENDED, True, []),
        (Trust.CONFIRMED, True, []),
    ],
)
def test_salvage_suspects_all_tables_of_a_damaged_state_whose_valid_checksums_were_rebuilt(
    node, trust, is_damaged, tables
):
    run(node, f"UPDATE local_sums_head SET trust = {trust}")
    if is_damaged:
        note_damage(node)

    [draft] = drafts_of(node)

    assert [loss.table for loss in draft.losses] == tables


def test_salvage_of_an_unconfirmed_state_reports_only_the_table_whose_checksums_fail(node):
    run(node, LOSE_REQUESTS)
    run(node, f"UPDATE local_sums_head SET trust = {Trust.UNCONFIRMED}")
    note_damage(node)

    [draft] = drafts_of(node)

    assert [loss.table for loss in draft.losses] == ["requests"]


def test_state_that_the_majority_contradicted_is_suspect_in_all_tables(node):
    run(node, LOSE_REQUESTS)
    note_damage(node, ["n2", "n3"])

    [draft] = drafts_of(node)

    assert [loss.table for loss in draft.losses] == ["requests", ANY_TABLE]


def test_damaged_storage_group_reports_no_loss_of_paths_or_access_data(node):
    note_damage(node, ["n2", "n3"])

    [draft] = drafts_of(node)

    assert (draft.losses, draft.fixes, draft.outcome.paths) == ([Loss(ANY_TABLE)], [], {})
    assert not draft.loses_access_data


@pytest.mark.parametrize(("table", "is_access"), [("requests", False), ("paths", True)])
def test_only_the_loss_of_access_tables_counts_as_lost_access_data(node, table, is_access):
    change_rows(node.path(DIRECTORY), f"DELETE FROM {table}")

    [draft] = drafts_of(node)

    assert draft.loses_access_data == is_access


@pytest.mark.parametrize(
    "script",
    [
        "DELETE FROM position",
        "UPDATE position SET log_time_ms = 7",
        f"UPDATE local_sums_head SET applied_index = 1; {LOSE_REQUESTS}",
        "UPDATE local_sums_head SET applied_index = 4",
    ],
    ids=["lost", "wrong", "older sums", "wrong index of the sums"],
)
def test_accepted_state_keeps_its_applied_index(node, script):
    position = node.rows(STORAGE, "SELECT * FROM position")
    node.push("app", 4)
    node.write_journal()
    run(node, script)

    with salvaged_states(node.folder) as drafts:
        acceptance.accept(node.folder, drafts)

    assert current_generation(node.layouts[STORAGE]) == 2
    assert node.rows(STORAGE, "SELECT * FROM position") == position


def test_salvage_corrects_an_outdated_applied_index_even_if_its_checksum_is_equally_outdated(node):
    [old_position] = node.rows(STORAGE, "SELECT * FROM position")
    [(old_sum,)] = node.rows(STORAGE, "SELECT sum FROM local_sums WHERE name = 'position'")
    node.push("app", 4)
    node.apply()
    node.write_journal()
    with contextlib.closing(sqlite3.connect(node.path(STORAGE))) as state, state:
        state.execute("REPLACE INTO position VALUES (?, ?, ?, ?, ?, ?, ?)", old_position)
        state.execute("UPDATE local_sums SET sum = ? WHERE name = 'position'", (old_sum,))

    with salvaged_states(node.folder) as drafts:
        acceptance.accept(node.folder, drafts)

    assert node.rows(STORAGE, "SELECT applied_index FROM position") == {(4,)}


def test_state_without_checksums_reports_unreadable_tables_as_losses(node):
    run(node, NO_SUMS)
    lose_page(node, "requests")

    [draft] = drafts_of(node)

    assert draft.losses == [Loss("requests")]


def test_state_without_checksums_and_applied_index_is_refused(node):
    run(node, f"{NO_SUMS}; DELETE FROM position")

    with pytest.raises(DamagedState, match="which log entries"):
        drafts_of(node)


@pytest.mark.parametrize(
    ("script", "finding"),
    [("DELETE FROM position", "which log entries"), (LOSE_REQUESTS, "no longer has")],
)
def test_salvage_is_refused_if_the_journal_lacks_the_entries_that_follow_the_state(
    node, script, finding
):
    node.push("app", 4)
    node.push("app", 5)
    node.write_journal()
    with Journal.open(node.folder / "journal") as journal:
        journal.drop_prefix(STORAGE, 5)
    run(node, script)

    with pytest.raises(DamagedState, match=finding):
        drafts_of(node)


@pytest.mark.parametrize(("is_sound", "blamed"), [(True, FailingEntry), (False, DamagedState)])
def test_apply_error_is_attributed_to_the_entry_only_if_the_state_is_undamaged(
    node, monkeypatch, is_sound, blamed
):
    node.push("app", 4)
    node.write_journal()
    if not is_sound:
        note_damage(node)
    monkeypatch.setattr(apply, "transact", mock.Mock(side_effect=KeyError))

    with pytest.raises(blamed):
        drafts_of(node)


def test_salvage_does_not_replay_journal_entries_that_a_snapshot_has_superseded(node):
    node.push("uncommitted", 4)
    entries = node.logs[STORAGE].entries
    entries[2:] = [dataclasses.replace(one, term=2) for one in entries[2:]]
    with Journal.open(node.folder / "journal") as journal:
        journal.truncate_from(STORAGE, 3)
        journal.sync()
    node.write_journal()
    run(node, LOSE_REQUESTS)

    [draft] = drafts_of(node)

    assert (draft.outcome.last_index, draft.outcome.living) == (3, ["app"])


def test_state_is_not_replaced_if_the_request_for_a_base_backup_cannot_be_saved(node, monkeypatch):
    def write(*_):
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(record, "write_durably", write)
    run(node, LOSE_REQUESTS)

    with pytest.raises(OSError, match="No space"):
        node.accept()

    assert current_generation(node.layouts[STORAGE]) == 1


def test_state_is_not_replaced_if_its_files_cannot_be_set_aside(node, monkeypatch):
    def link(*_):
        raise OSError(errno.EIO, "cannot link")

    monkeypatch.setattr(os, "link", link)
    run(node, LOSE_REQUESTS)

    with pytest.raises(OSError, match="cannot link"):
        node.accept()

    assert current_generation(node.layouts[STORAGE]) == 1
    assert not list((node.folder / KEPT_FOLDER).iterdir())


def test_pack_at_the_hard_link_limit_is_copied_once_for_all_its_forks(node, monkeypatch):
    paths = [node.layouts[STORAGE].pack_paths(key, bytes(32))[0] for key in "abc"]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
    paths[0].write_bytes(b"pack")
    for path in paths[1:]:
        path.hardlink_to(paths[0])
    limit_links(monkeypatch, 3)

    kept = acceptance.accept(node.folder, [])

    copies = [kept / path.relative_to(node.folder) for path in paths]
    assert len({copy.stat().st_ino for copy in copies}) == 1

"""A purge in several entries: its result, its bound, and the state between its entries."""

import contextlib
import json

import pytest
from support.state.lfs_files import adding
from support.state.state_log import (
    REPOSITORY,
    Machine,
    RecordingFiles,
    oid,
    pack,
    replacement,
    result_of,
    transaction,
    update,
)
from support.state.summed_state import opened, with_sums

from quorepo.cluster.state.generations import install
from quorepo.cluster.state.lookups.history import ref_changes
from quorepo.cluster.state.lookups.purges import deleted_at_path, last_erasing_entry
from quorepo.cluster.state.machine import lfs, purging
from quorepo.cluster.state.machine.apply import apply_entry
from quorepo.cluster.state.machine.purging import unfinished_purges
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.internal.v1 import log_pb2 as pb
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState

KEY = {"repository_id": REPOSITORY}
DELETE = pb.DeleteRepository(**KEY, path="app", retention_ms=10**9)
WHOLE = pb.PurgeRepository(**KEY)
FIRST = pb.PurgeRepository(**KEY, part=pb.PURGE_PART_FIRST)
NEXT = pb.PurgeRepository(**KEY, part=pb.PURGE_PART_NEXT)


def fill(machine, key, count):
    """Gives a repository about `count` rows in each table that has some for it."""
    numbers, own = range(1, count + 1), {"repository_id": key}
    bodies = [
        transaction(*(update(f"refs/tags/{n}", n) for n in numbers), **own),
        transaction(update("refs/heads/main", 1), packs=[pack(n) for n in numbers], **own),
        replacement(numbers, range(count + 1, 2 * count + 1), **own),
        transaction(update("refs/heads/again", 1), packs=[pack(1)], **own),
        replacement([1], [2 * count + 1], **own),
        adding(*(b"%d" % n for n in numbers), **own),
        pb.EndRetention(**own),
        pb.SetEnd(**own, end={"in_ms": 10**9}),
        pb.UpdateRepository(**own, description="secret"),
    ]
    for n in numbers:
        landing = transaction(update(f"refs/heads/b{n}", n), create=False, **own)
        landing.landing.commits.add(pushed_oid=oid(100 + n), landed_oid=oid(n))
        waiting = transaction(update(f"refs/heads/b{n}", n), create=False, **own)
        waiting.landing.node, waiting.landing.turn_ms = "n1", 1000
        head = pb.SetHead(**own, detached_oid=oid(n), any_old=True, keeps_former=True)
        bodies += [landing, waiting, head, pb.LockLfsPath(**own, path=f"file{n}")]

    for body in bodies:
        assert not machine.rejection(body), body


@contextlib.contextmanager
def deleted(count=7):
    """A deleted repository between two live ones, in the order of the keys."""
    with Machine() as machine:
        machine.apply(pb.EnableTier(tier_id=b"tier"))
        for key, rows in ("a", 2), (REPOSITORY, count), ("z", 2):
            fill(machine, key, rows)
        machine.apply(DELETE)
        yield machine


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.setattr(purging, "_ROWS_MAX", 3)
    with deleted() as machine:
        yield machine


def has_more(machine, body, **arguments):
    result = result_of(machine.apply(body, **arguments))
    assert result.HasField("repository"), result
    return result.repository.more


def finish(machine):
    while has_more(machine, NEXT):
        pass


def rows(machine):
    """Returns all rows but those that each entry writes."""
    lines = machine.export().splitlines()
    return [line for line in lines if json.loads(line)[0] not in ("position", "requests")]


@pytest.mark.parametrize("rows_max", [1, 2, 3, 7, 20, 2000])
def test_multi_entry_purge_leaves_the_same_rows_as_a_single_entry_purge(rows_max, monkeypatch):
    monkeypatch.setattr(purging, "_ROWS_MAX", rows_max)
    monkeypatch.setattr(lfs, "_BATCH_ROWS", 3)
    monkeypatch.setattr(lfs.drop_some, "__defaults__", (3,))
    with deleted() as whole, deleted() as in_parts:
        assert not has_more(whole, WHOLE)
        assert has_more(in_parts, FIRST) == (rows_max < 2000)
        finish(in_parts)
        assert rows(in_parts) == rows(whole)


def test_the_test_repository_has_rows_in_every_table_that_can_have_some(machine):
    query = (
        "SELECT t.name FROM sqlite_schema AS t JOIN pragma_table_info(t.name) AS c"
        " WHERE t.type = 'table' AND c.name = 'repository_id'"
    )
    tables = {name for (name,) in machine.connection.execute(query)}
    filled = {json.loads(line)[0] for line in rows(machine) if REPOSITORY in str(line)}
    of_the_directory = {"paths", "old_paths", "path_changes", "buried"}
    of_later_commands = {"purged", "removed_lfs_files", "incarnations", "cut_repositories"}
    assert tables - filled == of_the_directory | of_later_commands


def longest_entry(machine, body):
    """Purges, and returns the most steps that SQLite took for one entry."""
    steps = [0]

    def count():
        steps[-1] += 1

    machine.connection.set_progress_handler(count, 10)
    while has_more(machine, body):
        body = NEXT
        steps.append(0)
    return max(steps)


def test_time_of_one_purge_entry_does_not_grow_with_the_repository(monkeypatch):
    monkeypatch.setattr(purging, "_ROWS_MAX", 4)
    with deleted(10) as small, deleted(200) as large:
        assert longest_entry(large, FIRST) < 1.2 * longest_entry(small, FIRST)


def test_half_purged_repository_cannot_be_undeleted_or_forked_and_shows_no_history(machine):
    assert ref_changes(machine.connection, REPOSITORY, 1)
    assert has_more(machine, FIRST)
    assert machine.refs(), "the purge is not over"

    assert ref_changes(machine.connection, REPOSITORY, 1) == []
    assert machine.rejection(pb.UndeleteRepository(**KEY)) == pb.REJECTION_REASON_RETENTION_OVER
    fork = pb.ForkRepository(repository_id="fork", source_id=REPOSITORY)
    assert machine.rejection(fork) == pb.REJECTION_REASON_REPOSITORY_NOT_FOUND


def test_purge_of_a_live_repository_or_continuing_an_unstarted_purge_changes_nothing(machine):
    before = rows(machine)
    assert not has_more(machine, NEXT)
    live = pb.PurgeRepository(repository_id="a", part=pb.PURGE_PART_FIRST)
    assert machine.rejection(live) == pb.REJECTION_REASON_NOT_DELETED
    assert rows(machine) == before


def test_path_lookup_prefers_an_unfinished_purge_to_a_newer_finished_one(machine):
    machine.apply(pb.DeleteRepository(repository_id="z", path="app"))
    machine.apply(pb.PurgeRepository(repository_id="z"))
    machine.apply(FIRST)
    assert deleted_at_path(machine.connection, "app") == [REPOSITORY]
    finish(machine)
    assert deleted_at_path(machine.connection, "app") == ["z"]


@pytest.mark.parametrize("between", [FIRST, pb.BeginTimeline(number=2, cause="restore")])
def test_other_commands_between_purge_entries_do_not_change_the_result(machine, between):
    with deleted() as whole:
        for one, first in (whole, WHOLE), (machine, FIRST):
            one.apply(first)
            one.apply(between)
            finish(one)
        assert rows(machine) == rows(whole)


def test_single_entry_purge_during_a_multi_entry_purge_lets_it_finish_at_once(machine):
    machine.apply(FIRST)
    machine.apply(WHOLE)
    assert not has_more(machine, NEXT)
    assert (unfinished_purges(machine.connection), machine.refs()) == ([], {})


def test_replica_continues_a_purge_from_a_snapshot_taken_between_any_two_entries(machine, tmp_path):
    begun = len(machine.log.entries)
    machine.apply(FIRST)
    finish(machine)

    with contextlib.ExitStack() as stack:
        layout = GroupLayout(tmp_path / "0", 1)
        layout.create()
        store = stack.enter_context(contextlib.closing(StateStore.open(layout)))
        store.apply_batch(machine.log.entries[:begun], RecordingFiles())

        for entry in machine.log.entries[begun:]:
            (result,) = store.apply_batch([entry], RecordingFiles())
            assert store.read("", unfinished_purges) == [REPOSITORY] * result.repository.more
            assert store.read("", last_erasing_entry) >= entry.index

            layout = GroupLayout(tmp_path / str(entry.index), 1)
            layout.create()
            store.copy_to(copy := layout.state_dir / "copy")
            install(layout, 1, copy)
            store = stack.enter_context(contextlib.closing(StateStore.open(layout)))

        store.read("", check_everything)
        assert store.export() == machine.export()


@pytest.mark.parametrize(
    "table", ["policies", "purged", "refs", "ref_changes", "removed_packs", "packs", "lfs_files"]
)
def test_continuing_a_purge_raises_a_damage_error_if_rows_it_should_delete_are_missing(
    machine, table, monkeypatch
):
    machine.apply(FIRST)
    monkeypatch.setattr(purging, "_ROWS_MAX", 2000)
    with opened(with_sums(machine.connection)) as state:
        column = "scope" if table == "policies" else "repository_id"
        assert state.execute(f"DELETE FROM {table} WHERE {column} = ?", (REPOSITORY,)).rowcount
        with pytest.raises(DamagedState):
            apply_entry(state, machine.log.command(NEXT))

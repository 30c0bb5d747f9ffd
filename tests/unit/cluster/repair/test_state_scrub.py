"""The passes find damage that no lookup checks, and notice when it is gone."""

import asyncio
import contextlib
import dataclasses
import itertools
import sqlite3
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles, oid, transaction, update
from support.state.watched_nodes import CLOCK, in_virtual_time, running
from support.state.wrong_rows import change_rows, losing_writes_of_refs

from quorepo.cluster.packs import rate_limit
from quorepo.cluster.repair import scrub
from quorepo.cluster.repair.record import read_record
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.state.generations import Origin
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.connection import SUSPECT_FILE, report_suspect
from quorepo.cluster.state.sums.head import Trust
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import DamagedState, FatalError

DAY_S = 86400
AFTER_START_S = 60  # the first regular pass has ended by then


def spoil_index(store):
    """Gives the state a local index that lacks a row. No sum covers that."""
    store._connection.executescript(
        "CREATE INDEX local_lost ON position (applied_index) WHERE group_id = 9;"
        "PRAGMA writable_schema=ON;"
        f"UPDATE sqlite_schema SET sql = replace(sql, '9', '{store.group}')"
        " WHERE name = 'local_lost'"
    )


async def test_each_scrub_of_the_directory_group_checks_its_local_indexes(tmp_path, monkeypatch):
    layout = GroupLayout(tmp_path, 0)
    layout.create()
    not_due = SimpleNamespace(start_delay_s=0, is_due=lambda: False)
    monkeypatch.setattr(scrub, "Schedule", lambda *_: not_due)

    with contextlib.closing(StateStore.open(layout)) as store:
        spoil_index(store)
        disk = SimpleNamespace(layouts={0: layout}, stores={0: store})
        replica = Replica(0, disk, asyncio.Lock(), mock.Mock(), mock.Mock())

        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            passes = tasks.create_task(scrub.StateScrub(replica, 3600).run())
            while replica.damage is None:
                await asyncio.sleep(0.01)
            passes.cancel()

    assert "local_lost" in replica.damage.finding


async def test_scrub_detects_stale_rows_that_match_their_stale_checksums(tmp_path):
    layout, log = GroupLayout(tmp_path, 1), Log()
    layout.create()
    first, second = (log.command(transaction(update("refs/tags/a", n + 1, n))) for n in (0, 1))
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch([first], RecordingFiles())
        with losing_writes_of_refs(store.path):
            store.apply_batch([second], RecordingFiles())
        disk = SimpleNamespace(layouts={1: layout}, stores={1: store})
        replica = Replica(1, disk, asyncio.Lock(), mock.Mock(), mock.Mock())

        await scrub.StateScrub(replica, 0)._pass(with_structure=False, is_urgent=True)

    assert replica.damage is not None


@pytest.fixture
async def marked(tmp_path):
    """A replica whose pass has found a wrong ref. `heal` makes that row right again."""
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch([Log().command(transaction(update("refs/tags/a", 1)))], RecordingFiles())
        disk = SimpleNamespace(layouts={1: layout}, stores={1: store})
        apply = mock.Mock(**{"failure.return_value": None})
        replica = Replica(1, disk, asyncio.Lock(), mock.Mock(), apply)

        change_rows(store.path, "UPDATE refs SET oid = zeroblob(20)")
        await scrub.StateScrub(replica, 0)._pass(with_structure=False, is_urgent=True)
        assert replica.damage is not None
        yield replica


def heal(replica):
    change_rows(replica.store.path, f"UPDATE refs SET oid = x'{oid(1).hex()}'")


async def start(replica):
    """Runs what the scrub does after a start."""
    passes = scrub.StateScrub(replica, 0)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        task = tasks.create_task(passes.run())
        await asyncio.sleep(0)
        while passes.is_busy:
            await asyncio.sleep(0.01)
        task.cancel()


async def test_damaged_state_that_passes_a_later_scrub_is_unconfirmed_and_keeps_its_warning(marked):
    heal(marked)

    await start(marked)

    report = marked.describe(all_totals=False)
    assert (report.damage, report.confirmed, report.passed_again) == ("", False, True)
    assert "table refs" in report.repaired_damage
    assert read_record(marked.layout) == marked.record


@pytest.mark.parametrize("why", ["still wrong", "new sums", "outvoted", "apply", "behind"])
async def test_scrub_clears_no_damage_if_the_state_is_still_wrong_or_cannot_be_trusted(marked, why):
    if why == "new sums":  # as after a rollback to a release without them
        marked.store.rebuild_sums(Trust.UNCONFIRMED)
    elif why != "still wrong":
        heal(marked)
    if why == "outvoted":
        marked.damage.outvoted_by = ["b", "c"]
    elif why == "apply":
        marked.apply.failure.return_value = DamagedState("rows")
    elif why == "behind":
        marked.store._position = dataclasses.replace(marked.store.position, applied_index=2)

    await start(marked)

    assert marked.damage is not None


async def run_pass(node, *, is_urgent=True):
    """Runs one pass over the rows."""
    await scrub.StateScrub(node.replica, 0)._pass(with_structure=False, is_urgent=is_urgent)


@in_virtual_time
async def test_state_with_valid_rows_but_a_corrupt_sqlite_index_stays_marked_damaged_after_a_scrub(
    node,
):
    spoil_index(node.store)
    await node.mark_damaged()

    await run_pass(node)

    assert node.replica.damage is not None


@in_virtual_time
async def test_scrub_does_not_clear_damage_found_after_it_began(node):
    await asyncio.gather(run_pass(node), node.mark_damaged())
    assert node.replica.damage is not None


@in_virtual_time
async def test_scrub_detects_a_changed_schema(node):
    node.store._connection.execute("CREATE VIEW extra AS SELECT 1")
    await run_pass(node)
    assert "schema" in node.replica.damage.finding


@in_virtual_time
async def test_state_without_checksums_passes_the_scrub(node):
    node.store.drop_sums()
    await run_pass(node)
    assert node.replica.damage is None


@pytest.mark.parametrize("is_urgent", [False, True])
@in_virtual_time
async def test_long_scrub_finds_the_damage_and_is_throttled_unless_urgent(
    node, monkeypatch, is_urgent
):
    cpu_s = itertools.count(step=0.2)
    monkeypatch.setattr(rate_limit, "time", SimpleNamespace(thread_time=lambda: next(cpu_s)))
    monkeypatch.setattr(scrub, "_STEP_S", -1)  # each transaction's time is over at once
    node.spoil_refs()
    began = CLOCK.monotonic()

    await run_pass(node, is_urgent=is_urgent)

    assert "table refs" in node.replica.damage.finding
    assert (CLOCK.monotonic() == began) == is_urgent


@pytest.mark.parametrize(("interval_s", "is_found"), [(DAY_S, True), (0, False)])
@in_virtual_time
async def test_damaged_state_rows_are_found_soon_after_a_start_unless_the_scrub_is_disabled(
    node, interval_s, is_found
):
    node.spoil_refs()

    async with running(scrub.StateScrub(node.replica, interval_s).run()):
        await asyncio.sleep(AFTER_START_S)

    assert (node.replica.damage is not None) == is_found


@pytest.mark.parametrize("is_due", [False, True])
@in_virtual_time
async def test_scrub_finds_a_damaged_sqlite_index_of_a_storage_group_only_when_its_check_is_due(
    node, is_due
):
    def schedule():
        return Schedule(node.layout.data_dir, "state-1", DAY_S, first_s=0 if is_due else DAY_S)

    before = schedule().record
    spoil_index(node.store)

    async with running(scrub.StateScrub(node.replica, DAY_S).run()):
        await asyncio.sleep(AFTER_START_S)

    assert (node.replica.damage is not None) == is_due
    assert (schedule().record == before) != is_due


def fail_first_connection(monkeypatch, error, meanwhile=lambda: None):
    connect = scrub.connect_reader

    def fail(*_):
        monkeypatch.setattr(scrub, "connect_reader", connect)
        meanwhile()
        raise error

    monkeypatch.setattr(scrub, "connect_reader", fail)


def sqlite_error(code):
    error = sqlite3.OperationalError("failed")
    error.sqlite_errorcode = code
    return error


@pytest.mark.parametrize(
    ("error", "is_replaced"),
    [
        (sqlite_error(sqlite3.SQLITE_BUSY), False),
        (sqlite_error(sqlite3.SQLITE_CANTOPEN), True),
        (DamagedState("of the former state"), True),
    ],
)
@in_virtual_time
async def test_scrub_starts_again_if_the_state_was_busy_or_replaced(
    node, monkeypatch, error, is_replaced
):
    def meanwhile():
        if is_replaced:
            node.replace_state(Origin.COPIED)
        node.spoil_refs()

    fail_first_connection(monkeypatch, error, meanwhile)

    await run_pass(node)

    assert "table refs" in node.replica.damage.finding


@in_virtual_time
async def test_state_that_a_scheduled_scrub_cannot_open_is_fatal(node, monkeypatch):
    fail_first_connection(monkeypatch, sqlite_error(sqlite3.SQLITE_CANTOPEN))
    with pytest.raises(FatalError):
        await scrub.StateScrub(node.replica, DAY_S).run()


@pytest.mark.parametrize(
    ("is_suspect", "is_damaged", "is_checked"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
@in_virtual_time
async def test_damage_reported_by_a_reader_starts_a_scrub_unless_the_state_is_marked_damaged(
    node, is_suspect, is_damaged, is_checked
):
    passes = scrub.StateScrub(node.replica, 0)
    if is_damaged:
        await node.mark_damaged()
    if is_suspect:
        report_suspect(node.layout.state_dir)

    async with running(passes.watch_suspects()):
        await asyncio.sleep(2)

    assert passes.is_busy == is_checked
    assert not (node.layout.state_dir / SUSPECT_FILE).exists()


@in_virtual_time
async def test_scrub_is_fatal_if_the_current_file_that_names_the_state_database_is_missing(node):
    node.layout.state_name.unlink()
    with pytest.raises(FatalError, match="CURRENT is missing"):
        await scrub.StateScrub(node.replica, 0).watch_suspects()

"""The passes find damage that no lookup checks, and notice when it is gone."""

import asyncio
import contextlib
import dataclasses
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles, oid, transaction, update
from support.state.wrong_rows import change_rows, losing_writes_of_refs

from quorepo.cluster.repair import scrub
from quorepo.cluster.repair.record import read_record
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState


async def test_each_pass_over_the_directory_checks_its_local_indexes(tmp_path, monkeypatch):
    layout = GroupLayout(tmp_path, 0)
    layout.create()
    not_due = SimpleNamespace(start_delay_s=0, is_due=lambda: False)
    monkeypatch.setattr(scrub, "Schedule", lambda *_: not_due)

    with contextlib.closing(StateStore.open(layout)) as store:
        store._connection.executescript(
            "CREATE INDEX local_lost ON position (applied_index) WHERE group_id = 9;"
            "PRAGMA writable_schema=ON;"
            "UPDATE sqlite_schema SET sql = replace(sql, '9', '0') WHERE name = 'local_lost'"
        )
        disk = SimpleNamespace(layouts={0: layout}, stores={0: store})
        replica = Replica(0, disk, asyncio.Lock(), mock.Mock(), mock.Mock())

        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            passes = tasks.create_task(scrub.StateScrub(replica, 3600).run())
            while replica.damage is None:
                await asyncio.sleep(0.01)
            passes.cancel()

    assert "local_lost" in replica.damage.finding


async def test_a_pass_notices_old_rows_that_match_their_old_sums(tmp_path):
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
        running = tasks.create_task(passes.run())
        await asyncio.sleep(0)
        while passes.is_busy:
            await asyncio.sleep(0.01)
        running.cancel()


async def test_a_state_that_passes_again_is_unconfirmed_and_keeps_its_warning(marked):
    heal(marked)

    await start(marked)

    report = marked.describe(all_totals=False)
    assert (report.damage, report.confirmed, report.passed_again) == ("", False, True)
    assert "table refs" in report.repaired_damage
    assert read_record(marked.layout) == marked.record


@pytest.mark.parametrize("why", ["still wrong", "new sums", "outvoted", "apply", "behind"])
async def test_other_states_stay_damaged(marked, why):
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

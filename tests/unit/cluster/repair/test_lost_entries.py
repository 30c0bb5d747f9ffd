"""A state that goes back in time under a running node is noticed, although its sums are right."""

import asyncio
import contextlib
import sqlite3
from types import SimpleNamespace
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles, transaction, update

from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.repair.scrub import StateScrub
from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.database import begin_reading
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.nonblocking_reader import NonblockingReader
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.connection import SUSPECT_FILE
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState, FatalError


@pytest.fixture
def node(tmp_path):
    """A store that has applied two entries, and a function that takes its file back to one."""
    layout, log = GroupLayout(tmp_path, 1), Log()
    layout.create()
    with (tmp_path / "changes").open("w+b") as file:
        changes = Changes(file.fileno())

    with contextlib.ExitStack() as stack:
        store = stack.enter_context(contextlib.closing(StateStore.open(layout)))
        earlier = stack.enter_context(contextlib.closing(sqlite3.connect(":memory:")))
        other = stack.enter_context(contextlib.closing(sqlite3.connect(store.path)))
        for name in ("refs/heads/a", "refs/heads/b"):
            other.backup(earlier)
            store.apply_batch([log.command(transaction(update(name, 1)))], RecordingFiles())
        changes.note_applied(1, store.generation, store.applied_index)
        yield SimpleNamespace(
            layout=layout,
            log=log,
            store=store,
            changes=changes,
            go_back=lambda: earlier.backup(other),
        )


def test_readers_refuse_a_state_that_lost_applied_entries_and_report_it(node):
    with (
        contextlib.closing(StateReader(node.layout, node.changes)) as reader,
        contextlib.closing(NonblockingReader(node.layout, node.changes)) as nonblocking,
    ):
        assert nonblocking.version()
        assert nonblocking.read(load_position) == reader.read(load_position)

        node.go_back()

        assert nonblocking.read(load_position) is None
        with pytest.raises(DamagedState):
            reader.read(load_position)
    assert (node.layout.state_dir / SUSPECT_FILE).exists()


def test_an_entry_that_is_applied_while_a_read_begins_raises_no_alarm(node, monkeypatch):
    before = node.store.applied_index

    def begin_and_apply(connection):
        begin_reading(connection)  # its first query fixes what the transaction sees
        entry = node.log.command(transaction(update("refs/heads/c", 1)))
        node.store.apply_batch([entry], RecordingFiles())
        node.changes.note_applied(1, node.store.generation, node.store.applied_index)

    monkeypatch.setattr("quorepo.cluster.state.reader.begin_reading", begin_and_apply)
    with contextlib.closing(StateReader(node.layout, node.changes)) as reader:
        assert reader.read(load_position).applied_index == before


def test_applied_index_of_one_state_generation_does_not_carry_over_to_the_next(node):
    assert node.changes.applied_index(1, node.store.generation + 1) == 0


def test_sync_of_a_state_that_lost_applied_entries_is_fatal(node):
    node.go_back()

    with pytest.raises(FatalError, match="lost entries"):
        node.store.sync()


async def test_scrub_marks_a_state_that_lost_applied_entries_as_damaged(node):
    disk = SimpleNamespace(layouts={1: node.layout}, stores={1: node.store})
    replica = Replica(1, disk, asyncio.Lock(), mock.Mock(), mock.Mock())
    node.go_back()

    await StateScrub(replica, 0)._pass(with_structure=True, is_urgent=True)

    assert "lost entries" in replica.damage.finding

"""A command that deletes rows stops at a damaged row, instead of deleting by what that says."""

import contextlib
import sqlite3

import pytest
from support.state.lfs_files import adding
from support.state.state_log import (
    REPOSITORY,
    START_MS,
    Machine,
    pack,
    replacement,
    result_of,
    transaction,
    update,
)

from quorepo.cluster.state.machine import tombstones
from quorepo.cluster.state.machine.apply import apply_entry
from quorepo.cluster.state.machine.schema import local_indexes
from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.tables import tables_in
from quorepo.cluster.state.sums.writer import SumsWriter
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import DamagedState

DAY_MS = 86_400_000
CUT = log_pb2.CutHistory(before_ms=2**62)
EMPTY = log_pb2.EmptyTombstones(repository_ids=["gone"])
PURGE = log_pb2.PurgeRepository(repository_id="gone")
ERASE = log_pb2.EndRetention(repository_id=REPOSITORY)
DELETE = log_pb2.DeleteRepository(repository_id=REPOSITORY)
RELEASE = log_pb2.Release(tier_id=b"tier", names=[pack(1).digest])
PUSH = transaction(update("refs/heads/main", 1), packs=[pack(1)])


def opened(content):
    state = sqlite3.connect(":memory:", isolation_level=None, factory=StateConnection)
    state.deserialize(content)
    return contextlib.closing(state)


def with_sums(machine):
    with opened(machine.connection.serialize()) as state:
        local_indexes.create_missing(state)
        SumsWriter(state).rebuild(Trust.CONFIRMED)
        return state.serialize()


def apply(content, entry, damage=""):
    """Applies the entry to a copy of the state, after a statement that bypasses the sums."""
    with opened(content) as state:
        assert state.execute(damage).rowcount
        sums = SumsWriter(state)
        sums.attach()
        sums.reload()
        state.execute("BEGIN")
        return result_of(apply_entry(state, entry))


def assert_stops_at(damage, content, entry):
    assert not apply(content, entry).HasField("rejection")
    with pytest.raises(DamagedState):
        apply(content, entry, damage)


@pytest.fixture(scope="module")
def old_state():
    """A living repository with ten days of history, and a deleted one whose history was cut.

    Returns the state's file, and a function that makes the next entry.
    """
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1), packs=[pack(3)], repository_id="gone")
        machine.apply(log_pb2.DeleteRepository(repository_id="gone", retention_ms=5 * DAY_MS))
        machine.log.now_ms += 2 * DAY_MS
        for body in (
            CUT,
            log_pb2.EnableTier(tier_id=b"tier"),
            PUSH,
            log_pb2.Stored(tier_id=b"tier", epoch=1, names=[pack(1).digest]),
            ERASE,
            replacement([1], [2]),
            adding(b"file"),
            log_pb2.SetEnd(repository_id=REPOSITORY, end={"in_ms": 99 * DAY_MS}),
        ):
            assert not machine.rejection(body), body
        machine.log.now_ms += 10 * DAY_MS

        def next_entry(body):
            machine.log.command(body)
            return machine.log.entries.pop()

        return with_sums(machine), next_entry


@pytest.mark.parametrize(
    ("body", "damage"),
    [
        (CUT, "UPDATE access_history SET time_ms = 1"),
        (CUT, "UPDATE transactions SET time_ms = 1"),
        (CUT, "DELETE FROM ref_changes"),
        (CUT, "UPDATE repositories SET purge_ms = 1 WHERE repository_id = 'gone'"),
        (CUT, "UPDATE cut_repositories SET creator = 'bob'"),
        (CUT, "DELETE FROM refs WHERE repository_id = 'gone'"),
        (EMPTY, "UPDATE repositories SET purge_ms = 1 WHERE repository_id = 'gone'"),
        (EMPTY, "DELETE FROM refs WHERE repository_id = 'gone'"),
        (PURGE, "DELETE FROM refs WHERE repository_id = 'gone'"),
        (ERASE, "DELETE FROM removed_packs"),
        (DELETE, "UPDATE ends SET end_ms = 1"),
        (RELEASE, "UPDATE stored SET pack_bytes = 1"),
    ],
    ids=lambda one: one if isinstance(one, str) else type(one).__name__,
)
def test_command_that_deletes_state_rows_stops_apply_if_one_of_them_is_damaged(
    old_state, body, damage
):
    content, next_entry = old_state
    assert_stops_at(damage, content, next_entry(body))


def test_emptying_a_tombstone_checks_only_the_rows_that_it_deletes(monkeypatch):
    monkeypatch.setattr(tombstones, "_ROWS_MAX", 2)
    with Machine() as machine:
        for table in tables_in(machine.connection):
            monkeypatch.setitem(vars(table), "range_bytes_max", 1)
        tags = (update(f"refs/tags/{number}", number) for number in range(1, 10))
        machine.push(*tags, repository_id="gone")
        machine.apply(log_pb2.DeleteRepository(repository_id="gone"))
        content, entry = with_sums(machine), machine.log.command(EMPTY)

    damage = "DELETE FROM refs WHERE name = CAST('refs/tags/{}' AS BLOB)"
    assert_stops_at(damage.format(2), content, entry)
    assert apply(content, entry, damage.format(9)).cut.rows == 2


def test_repeated_purge_stops_apply_if_the_row_recording_the_first_purge_was_lost():
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1), repository_id="gone")
        machine.apply(log_pb2.DeleteRepository(repository_id="gone"))
        assert not machine.rejection(PURGE)
        assert_stops_at("DELETE FROM purged", with_sums(machine), machine.log.command(PURGE))


def test_retry_whose_result_row_was_lost_stops_apply_instead_of_running_again():
    with Machine() as machine:
        machine.apply(PUSH, request=7)
        machine.log.now_ms += 60_000
        retry = machine.log.command(PUSH, request=7, first_seen_ms=START_MS)
        assert_stops_at("DELETE FROM requests", with_sums(machine), retry)

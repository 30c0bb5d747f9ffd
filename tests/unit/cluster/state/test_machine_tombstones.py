"""What `EmptyTombstones` deletes, when, and what it keeps."""

import json
from types import SimpleNamespace

import pytest
from support.state.lfs_files import adding
from support.state.state_log import (
    REPOSITORY,
    Machine,
    pack,
    replacement,
    result_of,
    transaction,
    update,
)

from quorepo.cluster.state.machine import tombstones
from quorepo.cluster.state.machine.schema.recovery import retention_horizon_ms
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.events.event_history import imported_refs

DAY_MS = 86_400_000
FORK = "f" * 32


@pytest.fixture
def machine():
    """A deleted repository that can be undeleted for three days, and its living fork."""
    with Machine(1) as machine:
        for body in (
            transaction(*(update(f"refs/tags/{name}", 1) for name in "abcd"), packs=[pack(1)]),
            replacement([1], [2]),
            adding(b"file"),
            log_pb2.LockLfsPath(repository_id=REPOSITORY, path="file"),
            log_pb2.SetEnd(repository_id=REPOSITORY, end={"in_ms": DAY_MS}),
            log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY),
            replacement([2], [3], repository_id=FORK),
            log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=3 * DAY_MS),
        ):
            assert not result_of(machine.apply(body)).rejection.message
        yield machine


def empty(machine, days_later=0, kept_ms=DAY_MS):
    machine.log.now_ms += days_later * DAY_MS
    state, now_ms = machine.connection, machine.log.now_ms
    assert tombstones.tombstones_after(state, "", 9) == [REPOSITORY]
    horizon_ms = retention_horizon_ms(state, now_ms, kept_ms)
    found = tombstones.tombstones_with_rows(state, [FORK, REPOSITORY], now_ms, horizon_ms)
    body = log_pb2.EmptyTombstones(repository_ids=[FORK, "unknown", REPOSITORY], kept_ms=kept_ms)
    cut = result_of(machine.apply(body)).cut
    assert [key for key, is_due in found if is_due] == [REPOSITORY] * (cut.rows > 0)
    return cut


def test_rows_of_a_deleted_repository_are_removed_in_steps_keeping_history_audit_and_forks(
    machine, monkeypatch
):
    monkeypatch.setattr(tombstones, "_ROWS_MAX", 4)
    before = set(machine.export().splitlines())
    steps = [empty(machine, 4) for _ in range(4)]
    assert [(one.rows, one.more) for one in steps] == [(4, True), (4, True), (2, False), (0, False)]
    gone = map(json.loads, before - set(machine.export().splitlines()))
    tables = "repositories refs packs removed_packs lfs_files lfs_totals lfs_locks ends"
    assert {tuple(row[:2]) for row in gone if row[0] not in ("position", "requests")} == {
        (table, REPOSITORY) for table in tables.split()
    }


def test_deleted_repository_keeps_its_rows_until_retention_ends_and_longer_after_a_restore(machine):
    assert not empty(machine, 2).rows
    assert not empty(machine, 2, kept_ms=5 * DAY_MS).rows
    assert not empty(machine, kept_ms=2**63 - 1).rows
    machine.apply(log_pb2.BeginTimeline(number=2, cause="restore"))
    assert not empty(machine).rows
    assert empty(machine, 2).rows


def test_a_half_emptied_repository_stays_deleted_if_log_time_moves_back(machine, monkeypatch):
    monkeypatch.setattr(tombstones, "_ROWS_MAX", 3)
    assert empty(machine, 4).more
    machine.log.now_ms -= 4 * DAY_MS
    machine.connection.execute("UPDATE position SET log_time_ms = ?", (machine.log.now_ms,))
    result = result_of(machine.apply(log_pb2.UndeleteRepository(repository_id=REPOSITORY)))
    assert result.rejection.reason == log_pb2.REJECTION_REASON_RETENTION_OVER


def test_import_event_keeps_its_refs_after_the_tombstone_is_emptied(machine):
    rename = SimpleNamespace(repository_id=REPOSITORY, tombstone=2)
    refs, _ = imported_refs(rename, machine.connection)
    assert empty(machine, 4).rows > len(refs) == 4
    assert imported_refs(rename, machine.connection)[0] == refs


def test_cluster_restore_resets_the_time_from_which_deleted_repositories_expire(machine):
    machine.log.now_ms = restored_ms = machine.log.now_ms + DAY_MS
    machine.apply(log_pb2.BeginTimeline(number=2, cause="restore"))
    assert tombstones.last_change_ms(machine.connection) == restored_ms


def test_cleanup_of_deleted_repositories_stops_at_its_row_limit_and_reports_that_more_remain(
    machine, monkeypatch
):
    monkeypatch.setattr(tombstones, "_ROWS_MAX", 3)
    machine.apply(log_pb2.DeleteRepository(repository_id=FORK, retention_ms=DAY_MS))
    machine.log.now_ms += 4 * DAY_MS
    before = machine.repository(FORK)
    assert result_of(
        machine.apply(log_pb2.EmptyTombstones(repository_ids=[REPOSITORY, FORK]))
    ).cut.more
    assert machine.repository(FORK) == before

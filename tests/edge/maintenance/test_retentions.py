"""The leader's part in freeing deleted data on time. The tests take each step themselves."""

import dataclasses
import time
from unittest import mock

import pytest
from support.edge import wired_again
from support.grpc_api import serving_api
from support.maintenance import push_many
from support.state.state_log import transaction, update

from quorepo.cluster.state import tombstone_watch
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.maintenance import retentions
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.wiring.maintenance import wire_maintenance


@pytest.fixture
def api(tmp_path, monkeypatch):
    with serving_api(tmp_path / "data") as api:
        edge, core = api.under_test.edge, api.under_test.core
        monkeypatch.setattr(
            edge.base.clock, "now_ms", lambda: int(1000 * time.time()) + core.ahead_ms
        )
        core.condition = core_pb2.CoreStatus().condition
        yield api


def propose(server, **body):
    command = Origin.of_node("admin", clock_ms=server.edge.base.clock.now_ms).command()
    command.MergeFrom(log_pb2.Command(**body))
    server.do(server.core.propose(1, command, 10))


def test_idle_cluster_clears_expired_deleted_repositories_and_then_writes_no_log_entries(
    api, work, monkeypatch
):
    monkeypatch.setattr(tombstone_watch, "_FEW", 0)
    server, core = api.under_test, api.under_test.core
    monkeypatch.setattr(retentions, "_PAGE", 2)
    push_many(api, work, "app", 1)
    source = server.do(server.edge.replica.reads.path_row("app")).repository_id
    for fork in "abc":
        propose(server, fork_repository={"repository_id": fork, "source_id": source})
        propose(server, delete_repository={"repository_id": fork})

    def entries_on(day, part=server.edge.maintenance.retentions):
        core.ahead_ms, job = day * 86_400_000, part.job()
        core.commands.clear()
        job.schedule.finish(0)
        server.do(server.edge.base.job_runner._step_if_due(job))
        return [command.WhichOneof("kind") for command in core.commands]

    assert entries_on(0) == []
    assert entries_on(13) == ["update_repository"]
    core.condition.deletion_pause_s = 60
    assert entries_on(15) == []
    core.condition.deletion_pause_s = 0
    off = server.edge.config.storage.model_copy(update={"sweep": False})
    assert (
        entries_on(15, dataclasses.replace(server.edge.maintenance.retentions, settings=off)) == []
    )
    overruled = dataclasses.replace(server.edge.maintenance.retentions)
    overruled.settings = off  # as when another member turns the sweep off
    assert entries_on(15, overruled) == []
    assert entries_on(15) == ["update_repository", "empty_tombstones", "empty_tombstones"]
    propose(server, fork_repository={"repository_id": "d", "source_id": source})
    propose(server, delete_repository={"repository_id": "d", "retention_ms": 20 * 86_400_000})
    assert entries_on(30) == ["update_repository"]
    propose(server, create_repository={"repository_id": "e", "object_format": 1})
    assert entries_on(50) == ["update_repository", "empty_tombstones"]
    assert entries_on(99) == []
    read = server.edge.replica.states.reader(1).read
    assert read(lambda s: s.execute("SELECT repository_id FROM refs").fetchall()) == [(source,)]


def test_cleanup_of_deleted_repositories_resumed_midway_wraps_around_once_and_stops(
    api, monkeypatch
):
    monkeypatch.setattr(tombstone_watch, "_FEW", 0)
    server, job = api.under_test, api.under_test.edge.maintenance.retentions.job()
    for key in "ab":
        propose(server, transaction=transaction(update("refs/heads/main", 1), repository_id=key))
        propose(server, delete_repository={"repository_id": key})
    server.core.ahead_ms = 15 * 86_400_000
    search = mock.Mock(wraps=retentions.tombstones_after)
    monkeypatch.setattr(retentions, "tombstones_after", search)

    def emptied():
        server.core.commands.clear()
        server.do(job.step())
        job.schedule.finish()
        return [key for one in server.core.commands for key in one.empty_tombstones.repository_ids]

    job.schedule.advance("a")
    assert [emptied() for _ in range(3)] == [["b"], ["a"], []]
    assert search.call_count == 2


def test_prune_schedule_survives_restarts_a_deletion_pause_and_a_clock_jump(api, work):
    server, edge, pruned = api.under_test, api.under_test.edge, []
    for path in "ab":
        push_many(api, work, path, 1)
    server.core.ahead_ms = 20 * 86_400_000
    propose(server, create_repository={"repository_id": "new", "object_format": 1})

    async def restart():
        return wired_again(wire_maintenance, edge)

    def start_on(day, prunes_max=9):
        async def prune(path, *_):
            pruned.append(path)
            if len(pruned) == prunes_max:
                edge.base.stopping.set()

        server.core.ahead_ms = day * 86_400_000
        restarted = server.do(restart())
        restarted.pruning._prune = prune
        pruned.clear()
        server.do(restarted.consolidation._search())
        edge.base.stopping.clear()
        return sorted(pruned)

    assert start_on(20) == []
    assert sorted(start_on(21, prunes_max=1) + start_on(21)) == ["a", "b"]
    server.core.condition.deletion_pause_s = 60
    assert start_on(400) == []
    server.core.condition.deletion_pause_s = 0
    assert start_on(400) == ["a", "b"]
    start_on(22)
    assert start_on(23) == ["a", "b"]

"""What a load balancer is told by a node that has a core without Raft."""

import pytest
from support.raw_http import request
from support.waiting import eventually

from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.state.levels import BASE_LEVEL
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.health.services import Service
from quorepo.storage.errors import Unavailable


def ready(server, query=""):
    answer = request(server, "GET", f"/readyz{query}", authorized=False)
    return answer.status, answer.body.decode()


@pytest.fixture(autouse=True)
def looks_each_time(server, monkeypatch):
    monkeypatch.setattr("quorepo.rpc.edge.health.readiness._KEPT_S", -1.0)


def test_a_node_with_a_leader_is_ready_and_one_without_is_not(server):
    assert ready(server) == (200, "ready\n")
    server.core.has_leader = False
    try:
        status, why = ready(server)
        assert (status, why.startswith("not ready: ")) == (503, True)
        assert ready(server, "?service=git-upload-pack")[0] == 503
    finally:
        server.core.has_leader = True
    assert ready(server)[0] == 200


def test_node_in_an_unfinished_cluster_upgrade_is_ready_only_for_clones(server, monkeypatch):
    ask = server.core.status

    async def below_the_base(*args, **kwargs):
        status = await ask(*args, **kwargs)
        status.cluster_level = BASE_LEVEL - 1
        return status

    monkeypatch.setattr(server.core, "status", below_the_base)
    status, why = ready(server)
    assert (status, "finish-upgrade" in why) == (503, True)
    assert ready(server, "?service=best")[0] == 503
    assert ready(server, "?service=git-upload-pack")[0] == 200


@pytest.mark.parametrize(("is_copying", "status"), [(True, 200), (False, 503)])
def test_lagging_node_is_ready_after_an_election_only_if_it_is_copying_packs(
    server, monkeypatch, is_copying, status
):
    assert ready(server)[0] == 200
    lag = core_pb2.GroupLag(repository_ids=["large"], is_copying=is_copying)
    monkeypatch.setattr(server.core, "lag", lag)
    monkeypatch.setattr(server.core, "has_leader", False)
    assert ready(server)[0] == 503
    server.core.has_leader = True
    assert ready(server)[0] == status
    server.core.lag = None
    assert ready(server)[0] == 200


def test_failing_reads_fail_the_http_probe_but_not_the_grpc_check(server, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("too late")

    def reported():
        return server.do(server.core.status(5.0)).access.read_failure

    assert ready(server)[0] == 200
    with monkeypatch.context() as patch:
        patch.setattr(server.core, "read_index", fail)
        assert [ready(server)[0] for _ in range(2)] == [503, 503]
        assert server.do(server.edge.health.readiness.check())
        assert reported() == "too late"

    server.do(server.edge.health.readiness.job().step())
    server.do(server.edge.health.readiness.check())
    assert reported() == ""
    assert ready(server)[0] == 200


def test_slow_node_passes_the_best_probe_only_if_it_served_before_and_no_peer_is_better(
    server, monkeypatch
):
    readiness, name = server.edge.health.readiness, server.edge.config.node.name
    read_index, note_services = server.core.read_index, readiness.note_services
    needs_s = 3

    async def slow(groups, timeout_s, *more):
        if timeout_s < needs_s:
            raise Unavailable("too late")
        return await read_index(groups, timeout_s, *more)

    def probes(*, other_pushes=False):
        ready(server)
        server.do(readiness.check())
        server.do(readiness.slow_reads_job().step())
        note_services([Service(name, False, False), Service("other", True, other_pushes)])
        return [ready(server, f"?service={one}")[0] for one in ("best", "git-upload-pack", "")]

    assert ready(server)[0] == 200
    with monkeypatch.context() as patch:
        patch.setattr(readiness, "note_services", lambda services: None)
        patch.setattr(server.core, "read_index", slow)
        assert probes() == [200, 503, 503]
        assert probes(other_pushes=True) == [503, 503, 503]
        assert probes() == [200, 503, 503]

        with monkeypatch.context() as just_started:
            just_started.setattr(server.edge.health.node_reports, "has_served", False)
            just_started.setattr(readiness, "_caught_up", False)
            assert probes() == [503, 503, 503]

        needs_s = 11
        eventually(lambda: probes() == [503, 503, 503])
    eventually(lambda: ready(server)[0] == 200)


def test_repeated_probes_share_one_cached_readiness_check(server, monkeypatch):
    monkeypatch.setattr("quorepo.rpc.edge.health.readiness._KEPT_S", 60.0)
    ready(server)
    before = server.core.read_indexes
    for _ in range(20):
        assert ready(server)[0] == 200
    assert server.core.read_indexes == before


def test_readiness_check_queries_no_other_node(server, monkeypatch):
    alone, status = [], server.core.status

    async def noted(timeout_s=5.0, *, this_node_only=False):
        alone.append(this_node_only)
        return await status(timeout_s, this_node_only=this_node_only)

    monkeypatch.setattr(server.core, "status", noted)
    assert ready(server)[0] == 200
    assert set(alone) == {True}, "one that hangs would delay the answer"


def test_drained_node_is_not_ready_unless_it_is_the_last_to_accept_pushes(server, monkeypatch):
    readiness, name = server.edge.health.readiness, server.edge.config.node.name
    note_services = readiness.note_services
    serving, starting = Service(name, True, True), Service(name, False, False)
    drained = Service(name, True, False, "it is drained")

    async def service():
        return drained

    def probe_after(own, *, other_pushes):
        note_services([own, Service("other", other_pushes, other_pushes)])
        return ready(server, "?service=best")[0]

    monkeypatch.setattr(readiness, "service", service)
    monkeypatch.setattr(readiness, "note_services", lambda services: None)
    assert probe_after(serving, other_pushes=True) == 503, "the last check was before the drain"
    assert [probe_after(starting, other_pushes=False) for _ in range(2)] == [503, 503]
    assert [probe_after(drained, other_pushes=False) for _ in range(2)] == [503, 200]
    assert probe_after(drained, other_pushes=True) == 503


def test_every_kind_of_problem_has_a_metric_before_it_occurs(server):
    server.do(server.edge.health.health_watch.check())

    value = server.edge.base.metrics.registry.get_sample_value
    assert [kind for kind in Kind if value("quorepo_health_problems", {"kind": kind}) is None] == []

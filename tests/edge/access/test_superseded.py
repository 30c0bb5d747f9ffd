"""The API of a superseded cluster serves only its operator."""

import grpc
import pytest
from support.edge import TOKEN

from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.v1 import cluster_pb2, event_pb2, ref_pb2, repository_pb2


@pytest.fixture
def core(api):
    yield api.under_test.core
    api.under_test.core.condition = None


def report(api, **condition):
    """Lets the core report a condition, and the edge notice it."""
    api.under_test.core.condition = CoreCondition(**condition)
    api.under_test.do(api.under_test.edge.health.readiness.check())


def test_reads_are_refused_and_the_status_is_served(api, core, pushed, path):
    report(api, superseded_by=2)

    for method, request in {
        api.refs.ListRefs: ref_pb2.ListRefsRequest(repository=path, consistency={"local": {}}),
        api.repositories.ListRepositories: repository_pb2.ListRepositoriesRequest(),
    }.items():
        assert "superseded by timeline 2" in api.refused(method, request).text
    status = api.call(api.cluster.GetStatus, cluster_pb2.GetStatusRequest())
    assert status.nodes[0].condition.superseded_by == 2


def test_open_event_watch_fails_when_the_cluster_is_superseded(api, core, pushed, path):
    request = event_pb2.WatchRequest(repository=path, from_beginning=True)
    events = api.events.Watch(request, timeout=20, metadata=[("authorization", f"Bearer {TOKEN}")])
    next(events)

    report(api, superseded_by=2)

    with pytest.raises(grpc.RpcError, match="superseded by timeline 2"):
        list(events)


def test_read_after_startup_waits_for_the_archive_check_and_is_refused_if_superseded(
    api, core, pushed, path, monkeypatch
):
    report(api, awaits_archive=True)
    status, conditions = core.status, iter([CoreCondition(awaits_archive=True)] * 2)

    async def superseded_at_the_third_query(*arguments, **named):
        core.condition = next(conditions, CoreCondition(superseded_by=2))
        return await status(*arguments, **named)

    monkeypatch.setattr(core, "status", superseded_at_the_third_query)
    refusal = api.refused(api.refs.ListRefs, ref_pb2.ListRefsRequest(repository=path))
    assert "superseded by timeline 2" in refusal.text

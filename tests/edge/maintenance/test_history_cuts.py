"""When the history is cut, and what a cut that fails half way reports."""

import time
import uuid

import pytest
from support.edge import edge_config, running_edge

from quorepo.cluster.state.machine.schema.policy_kinds import WEBHOOK_STATE
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.webhook_pb2 import WebhookState
from quorepo.rpc.edge.maintenance.history_cuts import HistoryCuts
from quorepo.storage.errors import OutcomeUnknown, Unavailable

DAY_MS = 86_400_000


def propose(server, group, **body):
    command = server.edge.base.origins.new("admin").command()
    command.MergeFrom(log_pb2.Command(**body))
    server.do(server.core.propose(group, command, 10))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    storage = {"history_retention_s": 20 * 86_400}
    config = edge_config(tmp_path_factory.mktemp("node") / "data", storage=storage)
    with running_edge(config) as server:
        server.edge.base.clock.now_ms = lambda: time.time_ns() // 1_000_000 + server.core.ahead_ms
        yield server


@pytest.fixture
def has_history(server):
    """Creates a repository 30 days ago. The function tells whether that is still recorded."""
    key = uuid.uuid4().hex
    propose(server, 1, create_repository={"repository_id": key, "object_format": 1})
    server.core.ahead_ms += 30 * DAY_MS
    query = "SELECT 1 FROM transactions WHERE repository_id = ?"
    read = server.edge.replica.states.reader(1).read
    return lambda: read(lambda state: bool(state.execute(query, (key,)).fetchall()))


@pytest.mark.parametrize(("retention_s", "is_due"), [(0, False), (86_400, True)])
def test_history_truncation_is_scheduled_only_if_a_retention_is_set(server, retention_s, is_due):
    edge = server.edge
    settings = edge.config.storage.model_copy(update={"history_retention_s": retention_s})
    cuts = HistoryCuts(
        edge.base.core,
        edge.replica.states,
        edge.base.origins,
        edge.base.clock,
        edge.config.node,
        settings,
    )
    [job] = cuts.jobs()
    job.schedule.finish(0)
    assert job.schedule.is_due() == is_due


def test_history_is_not_truncated_while_a_pending_webhook_event_has_a_future_time(
    server, has_history
):
    def cut_with_event(from_now_ms):
        state = WebhookState(waiting_since_ms=server.edge.base.clock.now_ms() + from_now_ms)
        policy = {"kind": WEBHOOK_STATE, "scope": "/", "record": state.SerializeToString()}
        propose(server, 0, change_access={"set_policy": policy})
        server.do(server.edge.maintenance.history_cuts.jobs()[0].step())

    cut_with_event(DAY_MS)
    assert has_history()
    cut_with_event(0)
    assert not has_history()


@pytest.mark.parametrize(("lost_group", "error"), [(1, Unavailable), (0, OutcomeUnknown)])
def test_failed_history_truncation_reports_whether_it_may_have_removed_history(
    server, has_history, monkeypatch, lost_group, error
):
    real = server.core.propose

    async def failing(group, *rest):
        if group == lost_group:
            raise Unavailable("no leader")
        return await real(group, *rest)

    monkeypatch.setattr(server.core, "propose", failing)
    with pytest.raises(error):
        server.do(
            server.edge.maintenance.history_cuts.cut(server.edge.base.origins.new("admin"), 2**50)
        )
    assert has_history() == (error is Unavailable)

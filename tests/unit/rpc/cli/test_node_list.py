"""`quorepo node list` calls a node older only if it knows that node's level."""

import contextlib
from types import SimpleNamespace

import pytest

from quorepo.cluster.state.levels import BASE_LEVEL
from quorepo.v1 import cluster_pb2


@pytest.mark.parametrize(
    ("level", "is_older"), [(0, False), (BASE_LEVEL, True), (BASE_LEVEL + 1, False)]
)
def test_node_that_never_answered_is_not_reported_as_an_older_release(
    run, monkeypatch, level, is_older
):
    answer = cluster_pb2.ListNodesResponse(level=BASE_LEVEL)
    answer.nodes.add(name="n1", member="voter", level=BASE_LEVEL + 1)
    answer.nodes.add(name="n2", member="learner", level=level)
    client = contextlib.nullcontext(SimpleNamespace(call=lambda _request: answer))
    monkeypatch.setattr("quorepo.rpc.cli.node.command.api_client", lambda *_, **__: client)

    result = run("node", "list")
    assert result.exit_code == 0, result.output
    assert ("older" in result.stderr) == is_older

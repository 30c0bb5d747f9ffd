"""`node shrink` blocks no upgrade that lowers nothing, and never gambles with the majority."""

import contextlib
from unittest.mock import Mock

import pytest
from support.cli import runner
from support.kubernetes_api import in_a_pod

from quorepo.cluster.state.levels import BASE_LEVEL, LEVEL, LEVEL_MIN
from quorepo.errors import ApiError
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, EXIT_REFUSED, Failure, NeedsForce
from quorepo.rpc.cli.node import shrink as module
from quorepo.v1 import cluster_pb2

STATEFULSET = "/apis/apps/v1/namespaces/git/statefulsets/git"


@pytest.mark.parametrize(("replicas", "asks"), [(None, False), (0, False), (3, False), (4, True)])
def test_shrink_needs_the_cluster_only_if_the_statefulset_exceeds_the_target(
    tmp_path, monkeypatch, replicas, asks
):
    shrink = ["node", "shrink", "--to=3", "--prefix=git-", "--statefulset=git", "--yes"]
    shrink += [f"--token-file={tmp_path}/no-token", f"--ca-file={tmp_path}/no-ca"]
    with in_a_pod(tmp_path / "account", monkeypatch) as api:
        run = runner(tmp_path, f"127.0.0.1:{api.server_port}")
        if replicas is not None:
            api.put(STATEFULSET, spec={"replicas": replicas})
        done = run(*shrink)
        assert (done.exit_code != 0, "no-token" in done.stderr) == (asks, bool(replicas))
        assert ("level was not checked" in done.stderr) == bool(replicas)
        api.token = "another"
        refused = run(*shrink)
    assert refused.exit_code == 1
    assert "HTTP 401" in refused.stderr


@pytest.mark.parametrize(
    ("level", "code"),
    [(LEVEL_MIN, 0), (BASE_LEVEL - 1, EXIT_REFUSED), (LEVEL, 0), (LEVEL + 1, EXIT_REFUSED)],
)
def test_shrink_hook_refuses_an_image_that_lacks_support_for_the_cluster_level(
    tmp_path, monkeypatch, level, code
):
    client = Mock(**{"cluster.status.return_value.level": level})
    monkeypatch.setattr(module, "api_client", lambda _: contextlib.nullcontext(client))
    with in_a_pod(tmp_path / "account", monkeypatch) as api:
        api.put(STATEFULSET, spec={"replicas": 3})
        run = runner(tmp_path, f"127.0.0.1:{api.server_port}")
        assert (
            run("node", "shrink", "--to=3", "--prefix=git-", "--statefulset=git").exit_code == code
        )


@pytest.fixture
def seven(tmp_path, monkeypatch):
    """Seven voters that serve, and a function that shrinks them to three."""
    nodes = {
        n: cluster_pb2.NodeStatus(name=f"n{n}", member="voter", reachable=True, ready=True)
        for n in range(7)
    }
    client = Mock(call=lambda _: cluster_pb2.ListNodesResponse(nodes=nodes.values()))
    monkeypatch.setattr(module, "api_client", lambda *_, **__: contextlib.nullcontext(client))
    monkeypatch.setattr(module, "_RETRY_INTERVAL_S", 0.01)

    def shrink(remove):
        monkeypatch.setattr(
            module, "run_membership_change", lambda *given, **_: remove(int(given[2].node[1]))
        )
        return runner(tmp_path, "127.0.0.1:1")(
            "node", "shrink", "--to=3", "--prefix=n", "--yes", "--timeout=0.1"
        )

    return nodes, shrink


def test_unreachable_members_are_removed_first(seven):
    """Without n6, three of six voters would answer."""
    nodes, shrink = seven
    for n in (3, 4, 5):
        nodes[n].reachable = nodes[n].ready = False
    assert "done: remove n5, n4, n3, n6" in shrink(nodes.pop).stdout


def test_shrink_warns_which_nodes_would_stay_if_node_names_are_numbered_from_one(seven, tmp_path):
    nodes, _ = seven
    plan = "node", "shrink", "--to=4", "--prefix=n", "--dry-run"
    assert "warning" not in runner(tmp_path, "127.0.0.1:1")(*plan).stderr
    del nodes[0]
    assert "only n1, n2, n3 would stay" in runner(tmp_path, "127.0.0.1:1")(*plan).stderr


def test_shrink_stops_if_a_remaining_voter_stops_serving(seven):
    nodes, shrink = seven

    def remove(n):
        del nodes[n]
        nodes[1].ready = False

    refused = shrink(remove)
    assert (refused.exit_code, len(nodes)) == (EXIT_PARTLY, 6)
    assert "bring back or replace n1;" in refused.stderr


def test_shrink_is_refused_if_a_remaining_voter_is_draining_but_still_ready(seven):
    nodes, shrink = seven
    nodes[1].draining = True
    assert (shrink(nodes.pop).exit_code, len(nodes)) == (EXIT_REFUSED, 7)


def test_a_voter_that_restarts_is_waited_for(seven, monkeypatch):
    nodes, shrink = seven
    nodes[1].ready = False
    clock = Mock(monotonic=lambda: 0, sleep=lambda _: setattr(nodes[1], "ready", True))
    monkeypatch.setattr(module, "time", clock)
    assert "done: remove n6, n5, n4, n3" in shrink(nodes.pop).stdout


@pytest.mark.parametrize(
    "metadata",
    [None, {"override": "force"}],
    ids=["by the command", "by a node"],
)
def test_a_refused_removal_does_not_advise_force(seven, metadata):
    kind = Failure if metadata else NeedsForce
    refusal = kind("refused", next_step="node remove n6 --force", exit_code=EXIT_REFUSED)
    refusal.__cause__ = metadata and ApiError("refused", metadata=metadata)
    refused = seven[1](Mock(side_effect=refusal))
    assert (refused.exit_code, "--force" in refused.stderr) == (EXIT_REFUSED, False)

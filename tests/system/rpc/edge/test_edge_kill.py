"""The edge that serves a call is killed at its proposal; the call is repeated on another node.

Killed before the proposal is sent nothing has happened, killed after its answer everything has:
whoever repeats the request cannot tell, and in both cases it is done once.
"""

import uuid
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from support.api.api_calls import Call, changes, everything_allowed, invoke
from support.api.once import CASES, request_of
from support.demo import Demo
from support.load.operators import prepare
from support.waiting import eventually

import quorepo
from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE

pytestmark = pytest.mark.system

ALWAYS = ("OperationService/CommitFiles", "OperationService/Merge", "OperationService/CreateTag")
SLOW = tuple(name for name in CASES if name not in ALWAYS)


class Cluster:
    """A demo whose third node's edge dies at a failpoint, each time that it comes there."""

    victim = "n3"

    def __init__(self, demo: Demo) -> None:
        self.demo = demo
        self._channels = {
            name: grpc.insecure_channel(node.grpc) for name, node in demo.nodes.items()
        }
        self._log = demo.directory.parent / f"{self.victim}.restart.log"

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def call(self, node: str, call: Call) -> Any:
        return invoke(self._channels[node], self.demo.token, call)

    def deaths(self) -> int:
        """Of the victim's edge."""
        return self._log.read_text().count("killed by SIGKILL") if self._log.exists() else 0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("edge-kill") / "demo"
    with everything_allowed(directory), Demo(directory) as demo:
        cluster = Cluster(demo)
        yield cluster
        cluster.close()


@pytest.mark.parametrize("point", ["edge.propose.before_send", "edge.propose.after_answer"])
@pytest.mark.parametrize(
    "names", [pytest.param(ALWAYS, id="some"), pytest.param(SLOW, id="all", marks=pytest.mark.slow)]
)
def test_call_retried_after_an_edge_kill_is_applied_once(
    cluster: Cluster, point: str, names: tuple[str, ...]
) -> None:
    demo, victim = cluster.demo, cluster.victim
    demo.kill(victim)
    demo.restart(victim, **{ENVIRONMENT_VARIABLE: f"{point}=kill"})
    for name in names:
        case, path = CASES[name], f"edge/{uuid.uuid4().hex[:8]}"
        # n1 alone makes what the call needs, so that its state shows all of it.
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            prepare(client, path)
            call = request_of(name, client, path, demo)
        demo.wait_until_serving(victim)
        before, deaths = changes(demo, "n1"), cluster.deaths()
        with pytest.raises(grpc.RpcError):
            cluster.call(victim, call)
        eventually(lambda: cluster.deaths() > deaths, what="the edge died")  # noqa: B023
        answer = case.told(cluster.call("n1", call))
        assert changes(demo, "n1") - before == case.changes, name
        # And once more, on a third node: nothing but the same answer.
        assert case.told(cluster.call("n2", call)) == answer
        assert case.told(cluster.call("n1", call)) == answer
        assert changes(demo, "n1") - before == case.changes, name

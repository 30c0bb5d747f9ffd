"""Five nodes with one configuration and one secret, as the pods of a StatefulSet have them."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.commands import run_quorepo
from support.demo import free_base_port
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo.v1 import cluster_pb2

pytestmark = pytest.mark.system

SHRINK = ("node", "shrink", "--prefix=n", "--yes")
REFUSED = 5


class Nodes:
    """n0, n1 and n2 are the founders."""

    def __init__(self, root: Path) -> None:
        self.root, self.port = root, free_base_port(5)
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.environment = os.environ | {"KUBERNETES_SERVICE_HOST": ""}
        joins = [f"--join=127.0.0.1:{self.port + 10 * n + 3}" for n in range(3)]
        for n in range(5):
            place = ["--advertise=127.0.0.1", f"--base-port={self.port + 10 * n}"]
            run_quorepo(
                "init", f"{root}/n{n}", f"--name=n{n}", "--bootstrap-expect=3", *joins, *place
            )
            config = root / f"n{n}/quorepo.toml"
            text = config.read_text().replace("[::]:", "127.0.0.1:")
            config.write_text(text.replace('"secrets/', f'"{root}/n0/secrets/'))

    def start(self, *numbers: int) -> None:
        for n in numbers:
            serve = [sys.executable, "-m", "quorepo", "serve", f"--config={self.config(n)}"]
            self.running[n] = subprocess.Popen(serve, env=self.environment)

    def config(self, n: int) -> Path:
        return self.root / f"n{n}/quorepo.toml"

    def stop(self, *numbers: int) -> None:
        for n in numbers:
            self.running[n].terminate()
        for n in numbers:
            self.running.pop(n).wait(PATIENCE_S)

    def lose_volume(self, *numbers: int) -> None:
        self.stop(*numbers)
        for n in numbers:
            shutil.rmtree(self.root / f"n{n}/data")
            shutil.rmtree(self.root / f"n{n}/tls")

    def cli(self, n: int, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run_quorepo(
            f"--endpoint=127.0.0.1:{self.port + 10 * n + 1}",
            f"--token-file={self.root}/n0/secrets/admin-token",
            f"--ca-file={self.root}/n{n}/tls/ca.pem",
            *arguments,
            check=False,
        )

    def wait_for(self, n: int, phase: str) -> None:
        def reached() -> bool:
            nodes = json.loads(self.cli(n, "status", "-o", "json").stdout or "{}").get("nodes", [])
            return any((one["name"], one["phase"]) == (f"n{n}", phase) for one in nodes)

        eventually(reached, timeout_s=90, what=f"n{n} is {phase}")

    def members(self, n: int = 0) -> list[str]:
        nodes = json.loads(self.cli(n, "node", "list", "-o", "json").stdout)["nodes"]
        return sorted(one["name"] for one in nodes if one["member"] in ("voter", "learner"))


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path)
    try:
        nodes.start(*range(5))
        for n in range(5):
            nodes.wait_for(n, "serving")
        yield nodes
    finally:
        nodes.stop(*nodes.running)


def test_five_nodes_bootstrap_at_once_and_shrink_to_three(nodes: Nodes) -> None:
    refused = nodes.cli(0, *SHRINK, "--to=2")
    assert (refused.returncode, "2 voters would stay" in refused.stderr) == (REFUSED, True)
    assert "no member is named 'm'" in nodes.cli(0, *SHRINK, "--to=3", "--prefix=m").stderr
    assert "remove n4, n3" in nodes.cli(0, *SHRINK, "--to=3", "--dry-run").stdout
    assert nodes.cli(0, "node", "drain", "n1").returncode == 0
    refused = nodes.cli(0, *SHRINK, "--to=3", "--timeout=5")
    assert (refused.returncode, "--force" in refused.stderr) == (REFUSED, False)
    assert "next: bring back or replace n1;" in refused.stderr
    assert nodes.members() == ["n0", "n1", "n2", "n3", "n4"]
    assert nodes.cli(0, "node", "undrain", "n1").returncode == 0
    # The node that is asked first leaves first.
    others = [f"--endpoint=127.0.0.1:{nodes.port + 10 * n + 1}" for n in (4, 3, 0)]
    done = nodes.cli(4, *SHRINK, "--to=3", *others)
    assert done.returncode == 0, done.stderr
    assert "done: remove n4, n3" in done.stdout
    assert nodes.members() == ["n0", "n1", "n2"]
    assert "no member has to go" in nodes.cli(0, *SHRINK, "--to=3").stdout


@pytest.mark.slow
def test_non_bootstrap_node_can_be_replaced_removed_and_added_again(nodes: Nodes) -> None:
    nodes.lose_volume(3)
    nodes.start(3)
    nodes.wait_for(3, "waiting to be replaced")
    assert nodes.cli(0, "node", "replace", "n3", "--yes").returncode == 0
    nodes.wait_for(3, "serving")
    nodes.stop(0, 1)
    assert "do not serve: n0, n1;" in nodes.cli(2, *SHRINK, "--to=3", "--timeout=10").stderr
    nodes.start(0, 1)
    nodes.wait_for(0, "serving")
    nodes.wait_for(1, "serving")
    # A change that never ends: the node is gone before it gets its vote.
    assert nodes.cli(0, "node", "demote", "n4", "--yes").returncode == 0
    nodes.stop(4)
    with quorepo.Client(
        f"127.0.0.1:{nodes.port + 1}",
        token=(nodes.root / "n0/secrets/admin-token").read_text().strip(),
        ca_file=nodes.root / "n0/tls/ca.pem",
    ) as client:
        assert not client.call(cluster_pb2.PromoteNodeRequest(node="n4")).change.ended_ms
    done = nodes.cli(0, *SHRINK, "--to=3")
    assert done.returncode == 0, done.stderr
    nodes.stop(3)
    nodes.start(3)
    nodes.wait_for(3, "removed")
    assert nodes.members() == ["n0", "n1", "n2"]
    nodes.lose_volume(3)
    nodes.stop(0)
    nodes.start(3)
    nodes.wait_for(3, "serving")


@pytest.mark.slow
def test_wiped_bootstrap_nodes_wait_and_then_join_a_recovered_non_bootstrap_node(
    nodes: Nodes,
) -> None:
    """No Kubernetes API answers, and no member needs one."""
    assert nodes.cli(3, "repo", "create", "kept").returncode == 0
    cluster_id = json.loads(nodes.cli(3, "status", "-o", "json").stdout)["cluster_id"]
    nodes.stop(3, 4)
    nodes.lose_volume(0, 1, 2)
    nodes.environment["QUOREPO_CLUSTER__KUBERNETES_RECORD"] = "git-cluster"
    nodes.start(0, 1, 2)
    nodes.wait_for(0, "waiting for the record")
    assert "kubernetes_record" in nodes.cli(0, "cluster", "health").stdout
    recover = ["cluster", "recover", "--force", f"--cluster-name={cluster_id}"]
    run_quorepo(*recover, f"--config={nodes.config(3)}")
    nodes.start(3)
    for n in range(3):
        nodes.wait_for(n, "serving")
    assert nodes.members() == ["n0", "n1", "n2", "n3"]
    assert "kept" in nodes.cli(0, "repo", "list").stdout

"""git over SSH on a real cluster: any node, one host key, and a leader that dies."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, git
from support.ssh import make_key, needs_openssh, with_key

pytestmark = [pytest.mark.system, needs_openssh]

STORAGE = 1


def test_every_node_serves_ssh_as_the_same_host(tmp_path: Path, work: WorkTree) -> None:
    key = tmp_path / "key"
    make_key(key)
    # The first answer is remembered for the whole cluster, as behind one name.
    environment = with_key(key, "HostKeyAlias=cluster")
    with Demo(tmp_path / "demo", "--ssh-key", f"{key}.pub") as demo:
        served = {node["name"]: node["ssh"] for node in demo.status()["nodes"]}
        told = json.loads(demo.cli("node", "info", "n2", "-o", "json").stdout)
        assert told["ssh"] == served["n2"]

        def url(name: str) -> str:
            return f"ssh://git@{served[name]}/team/repo"

        first = work.commit("first")
        work.git("push", "--quiet", url("n1"), "main", environment=environment)
        for name in demo.nodes:
            told = git("ls-remote", url(name), "refs/heads/main", environment=environment).stdout
            assert told.split()[0] == first
        assert len(key.with_suffix(".hosts").read_text().splitlines()) == 1
        leader = demo.leader(STORAGE)
        demo.kill(leader)
        second = work.commit("second")
        left = [name for name in demo.nodes if name != leader]
        work.git("push", "--quiet", url(left[0]), "main", environment=environment)
        told = git("ls-remote", url(left[1]), "refs/heads/main", environment=environment).stdout
        assert told.split()[0] == second

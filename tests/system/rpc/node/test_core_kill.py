"""One process of a node is killed and started again; the other goes on with it."""

from __future__ import annotations

import os
import signal

import pytest
from support.demo import Demo
from support.git import WorkTree
from support.waiting import eventually

import quorepo
from quorepo.rpc.client.errors import ApiError

pytestmark = pytest.mark.system

PATH, MAIN = "core/kill", b"refs/heads/main"


@pytest.mark.parametrize("name", ["core", "edge"])
def test_a_node_shows_what_others_write_after_one_of_its_processes_died(
    own_cluster: Demo, work: WorkTree, name: str
) -> None:
    """The edge is told by the core that something changed: by the one that is there now."""
    demo = own_cluster

    def write(text: str) -> str:
        oid = work.commit(text)
        work.git("push", "--quiet", demo.url("n1", PATH), "main")
        return oid

    with quorepo.Client(demo.nodes["n3"].grpc, token=demo.token) as client:

        def shown(consistency: str) -> str:
            try:
                return client.refs.get(PATH, MAIN, consistency=consistency).oid
            except ApiError:
                return ""

        oid = write("first")
        eventually(lambda: shown("local") == oid, what="the first commit on n3")
        killed = demo.child_pid("n3", name)
        os.kill(killed, signal.SIGKILL)
        oid = write("second")
        eventually(lambda: demo.child_pid("n3", name) not in (0, killed), what=f"another {name}")
        eventually(lambda: shown("local") == oid, timeout_s=60, what="the second commit on n3")
        for number in range(5):
            oid = write(f"commit {number}")
            assert shown("linearizable") == oid

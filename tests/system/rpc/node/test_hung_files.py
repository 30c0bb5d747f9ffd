"""No event loop of a running node waits for DNS, or for a file outside the data directory."""

import os
import shutil
import signal
from pathlib import Path

import pytest
import urllib3
from support import fronts
from support.demo import Demo
from support.git import refs_of
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo.rpc.common.tokens import LOGIN_PATH

pytestmark = pytest.mark.system

CHECKOUT = Path(__file__).parents[4]


@pytest.mark.parametrize("front_count", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_node_serves_warns_and_stops_while_its_files_and_dns_hang(tmp_path, work, front_count):
    (site := tmp_path / "site").mkdir()
    shutil.copy(CHECKOUT / "tests/support/nodes/hung_calls_site.py", site / "sitecustomize.py")
    (on_loop := site / "on-loop").touch()

    with Demo(tmp_path / "demo", nodes=1) as demo:
        node, secrets = demo.nodes["n1"], demo.directory / "secrets"
        demo.kill("n1")
        demo.restart(
            "n1",
            PYTHONPATH=str(site),
            LOCAL_FOLDERS=f"{node.data_dir}/{os.pathsep}{CHECKOUT}",
            QUOREPO_CLUSTER__TLS__CA_KEY_FILE=str(secrets / "ca.key"),
            QUOREPO_GRPC__TLS__NAMES='["localhost"]',
            QUOREPO_ADVERTISE__HTTP_URL=node.http.replace("127.0.0.1", "localhost"),
            **{fronts.VARIABLE: str(front_count)},
        )
        log = tmp_path / "n1.restart.log"
        eventually(lambda: "edge is serving" in log.read_text())
        eventually(lambda: log.read_text().count("front is serving") == front_count)
        eventually(lambda: urllib3.request("GET", f"{node.http}/readyz").status == 200)

        def cli(*words):
            return demo.cli(*words, "--ca-file", str(secrets / "ca.pem"), check=False)

        (site / "watch").touch()
        assert cli("node", "token").returncode == 0
        (site / "hang").touch()
        try:
            os.kill(node.pid, signal.SIGHUP)
            expected = {"DNS", node.argv[-1], str(secrets / "ca.pem"), str(secrets / "tokens")}
            with quorepo.Client(node.grpc, token=demo.token, ca_file=secrets / "ca.pem") as client:
                eventually(
                    lambda: (
                        on_loop.read_text()
                        or expected <= set(client.cluster.status().nodes[0].stalled_on)
                    ),
                )

            head = work.commit("first")
            work.git("push", demo.url("n1", "app"), "main")
            assert refs_of(demo.url("n1", "app"))["HEAD"] == head
            login = urllib3.request("GET", node.http + LOGIN_PATH, timeout=PATIENCE_S).json()
            assert login["ca_pem"] == (secrets / "ca.pem").read_text()
            assert not on_loop.read_text(), on_loop.read_text()

            health = " ".join(cli("cluster", "health").stdout.split())
            assert "hangs on n1: it uses what it last read" in health
            assert "DNS lookups hang on n1" in health

            children = [demo.child_pid("n1", kind) for kind in ("core", "edge")]
            os.kill(node.pid, signal.SIGTERM)
            eventually(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in children))
            assert "kill" not in log.read_text()
        finally:
            (site / "hang").unlink()

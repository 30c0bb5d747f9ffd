"""A node that listens at `[::]` is reached by IPv4 too, by every one of its listeners."""

import re
import sys
from pathlib import Path

import pytest
from support.nodes.machines import QUOREPO, STATE, Machines, can_make_machines

pytestmark = pytest.mark.skipif(not can_make_machines(), reason="needs root and namespaces")

# Runs on the node's machine; prints whoever did not answer.
_REACH = """
import socket, sys
for host in ("127.0.0.1", "::1"):
    for port in sys.argv[1:]:
        try:
            socket.create_connection((host, int(port)), 5).close()
        except OSError as error:
            print(host, port, error)
"""


def test_every_listener_accepts_ipv4_and_ipv6(tmp_path: Path) -> None:
    with Machines(tmp_path / "m", ["n1"]) as machines, machines.told_on_failure():
        machines.run_on("n1", [str(QUOREPO), "init", STATE, "--bootstrap"])
        config = machines.folder("n1") / "quorepo.toml"
        text = config.read_text().replace("# ssh = ", "ssh = ")
        config.write_text(text)
        ports = re.findall(r'(?m)^\w+ = "\[::\]:(\d+)"', text)
        assert len(ports) == 6
        machines.serve("n1")
        machines.wait_ready("n1")
        reached = machines.run_on("n1", [sys.executable, "-c", _REACH, *ports])
        assert reached.stdout == ""

"""A node as process 1 of a container: the kernel treats that one differently."""

import datetime
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

import pytest
from support import node_logs
from support.nodes.small_disks import can_mount, namespace
from support.peer_certificates import authority, now
from support.waiting import PATIENCE_S, eventually

from quorepo.cluster.peer.join_token import make_join_token

pytestmark = pytest.mark.skipif(not can_mount(), reason="no namespaces here")


class Container:
    """A command that is process 1 of a process namespace."""

    def __init__(self, argv: Sequence[str], log: Path) -> None:
        inside = [*namespace(), "--pid", "--fork", "--kill-child", "--mount-proc"]
        with log.open("wb") as file:
            self._unshare = subprocess.Popen([*inside, *argv], stdout=file, stderr=file)
        self._log = log
        node_logs.watch(log.parent, log.name)

    def __enter__(self) -> Container:
        return self

    def __exit__(self, *_: object) -> None:
        self._unshare.kill()
        self._unshare.wait()

    def said(self) -> str:
        return self._log.read_text()

    def stop(self) -> int:
        """What `docker stop` does first; the exit code."""
        pid = self._unshare.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGTERM)
        return self._unshare.wait(timeout=PATIENCE_S)


def test_sigterm_ends_a_node_that_waits_to_join(tmp_path: Path) -> None:
    node = tmp_path / "node"
    quorepo = [sys.executable, "-m", "quorepo"]
    options = ["--join", "127.0.0.1:1", "--name", "n4", "--advertise", "localhost"]
    subprocess.run([*quorepo, "init", str(node), *options], check=True, capture_output=True)
    token = node / "secrets" / "join-token"
    token.write_text(make_join_token(authority(), now(), datetime.timedelta(hours=1)).text)
    token.chmod(0o600)
    serve = [*quorepo, "serve", "--config", str(node / "quorepo.toml")]
    with Container(serve, tmp_path / "log") as container:
        eventually(lambda: "no member has answered yet" in container.said(), what="it waits")
        assert container.stop() == 0, container.said()


def test_node_as_pid_1_reaps_orphaned_processes(tmp_path: Path) -> None:
    """As the workers of an edge that was killed: whoever is orphaned falls to process 1."""
    edge = """
    import pathlib, subprocess, sys, time
    orphans = subprocess.check_output(
        ["sh", "-c", "for _ in 1 2 3; do sleep 0.1 >/dev/null & echo $!; done"], text=True
    ).split()
    while any(pathlib.Path("/proc", pid).exists() for pid in orphans):
        time.sleep(0.01)
    print("all are gone", flush=True)
    time.sleep(600)
    """
    node = """
    import asyncio, sys
    from quorepo.rpc.node.supervisor import ChildSpec, Supervisor
    edge = ChildSpec("edge", (sys.executable, "-c", sys.argv[1]))
    sys.exit(asyncio.run(Supervisor([edge]).run()))
    """
    argv = [sys.executable, "-c", textwrap.dedent(node), textwrap.dedent(edge)]
    with Container(argv, tmp_path / "log") as container:
        eventually(lambda: "all are gone" in container.said(), what="nobody is left as a zombie")
        assert container.stop() == 0, container.said()

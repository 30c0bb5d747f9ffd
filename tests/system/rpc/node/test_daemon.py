"""A node behaves as systemd and a terminal expect."""

import contextlib
import os
import re
import resource
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support.demo import free_base_port
from support.waiting import eventually

pytestmark = pytest.mark.system

QUOREPO = (sys.executable, "-m", "quorepo")
OTHER_LISTENERS = ("http", "metrics", "peer", "ssh")  # `raft` is bound once the cluster has formed
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace needs root")


@pytest.fixture
def port():
    return free_base_port(1)


@pytest.fixture
def config(tmp_path, port):
    """The configuration of the first of three founders."""
    founders = [f"--join=localhost:{port + offset}" for offset in (3, 6, 7)]
    options = ("--name", "n1", "--advertise", "localhost", "--base-port", str(port))
    subprocess.run(
        [*QUOREPO, "init", tmp_path / "n", "--bootstrap-expect=3", *founders, *options], check=True
    )
    path = tmp_path / "n" / "quorepo.toml"
    path.write_text(path.read_text().replace("[::]", "127.0.0.1"))
    return path


@contextlib.contextmanager
def unit(config, *wrapper, stdin=subprocess.DEVNULL, **variables):
    """Yields the node's process, the socket of its notifications, and its journal."""
    journal, name = config.with_name("journal"), os.urandom(8).hex()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, journal.open("w") as out:
        manager.bind(f"\0{name}")
        manager.settimeout(60)
        stream = f"{journal.stat().st_dev}:{journal.stat().st_ino}"
        env = os.environ | {"NOTIFY_SOCKET": f"@{name}", "JOURNAL_STREAM": stream} | variables
        argv = ["env", "--default-signal=HUP", *wrapper, *QUOREPO, "serve", "--config", config]
        with subprocess.Popen(
            argv, stdin=stdin, stdout=out, stderr=out, env=env, process_group=0
        ) as node:
            try:
                yield node, manager, journal
            finally:
                node.terminate()


def next_state(manager):
    """Returns the next notification that is not for the watchdog."""
    messages = (manager.recv(100) for _ in range(20))
    return next(one for one in messages if not one.startswith(b"WATCHDOG"))


def test_first_node_reports_ready_without_peers_and_reloads_on_sighup(config, port):
    with unit(config) as (node, manager, journal):
        assert manager.recv(100) == b"WATCHDOG_USEC=120000000\nWATCHDOG=1"
        assert next_state(manager).startswith(b"READY=1\n")
        for offset in range(4):
            socket.create_connection(("127.0.0.1", port + offset)).close()
        eventually(lambda: "waiting for members" in journal.read_text(), timeout_s=60)
        config.write_text("broken")
        node.send_signal(signal.SIGHUP)
        eventually(lambda: "for changes" in journal.read_text())
        error = re.compile(r"(?m)^<3>time=.* configuration file is not usable")
        eventually(lambda: error.search(journal.read_text()))  # the check follows that line
        os.killpg(node.pid, signal.SIGHUP)  # as `systemctl kill` does
        eventually(lambda: journal.read_text().count("for changes") > 1)
        node.terminate()
        assert next_state(manager).startswith(b"STOPPING=1\n")
        assert node.wait(60) == 0
    assert "restarting" not in journal.read_text()


def test_a_hangup_stops_a_node_on_a_terminal(config):
    ours, theirs = os.openpty()
    with unit(config, stdin=theirs, JOURNAL_STREAM="1:1") as (node, manager, journal):
        next_state(manager)
        os.close(ours)
        os.close(theirs)
        node.send_signal(signal.SIGHUP)
        assert node.wait(60) == 0
    assert journal.read_text().startswith("time=")  # the variable named another stream


def test_core_dumps_are_disabled_in_every_process(config):
    """A pipe in `core_pattern` ignores the limit, so the filter must leave out all memory too."""
    allowing = 'ulimit -Sc "$(ulimit -Hc)" && echo 0x33 > /proc/$$/coredump_filter && exec "$@"'
    with unit(config, "sh", "-c", allowing, "sh") as (node, manager, journal):
        assert next_state(manager).startswith(b"READY=1\n")
        # An idle node has no workers. test_processes.py checks that they inherit both settings.
        children = re.findall(r'process started" child=(\w+) pid=(\d+)', journal.read_text())
        assert {name for name, _ in children} >= {"core", "edge", "template"}

        for pid in (node.pid, *(int(pid) for _, pid in children)):
            assert resource.prlimit(pid, resource.RLIMIT_CORE)[0] == 0
            assert int(Path(f"/proc/{pid}/coredump_filter").read_text(), 16) == 0


@as_root
@pytest.mark.parametrize(
    ("address", "code", "cure"),
    [("192.0.2.1:7421", 69, "start the node again"), ("127.0.0.1:443", 78, "CAP_NET_BIND_SERVICE")],
)
def test_only_a_transient_listen_failure_exits_with_a_restartable_code(config, address, code, cure):
    script = 'ip link set lo up && exec setpriv --bounding-set -net_bind_service "$@"'
    wrapper = ("unshare", "--net", "sh", "-c", script, "sh")
    with unit(config, *wrapper, QUOREPO_LISTEN__GRPC=address) as (node, _, journal):
        assert node.wait(60) == code
    assert re.search(rf"(?m)^<3>quorepo serve: listen\.grpc .*{cure}", journal.read_text())


@pytest.mark.parametrize(
    "key", ["grpc", *(pytest.param(key, marks=pytest.mark.slow) for key in OTHER_LISTENERS)]
)
def test_start_on_a_port_in_use_exits_with_an_error_that_says_so(config, key):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with unit(config, **{f"QUOREPO_LISTEN__{key.upper()}": address}) as (node, _, journal):
            assert node.wait(60) == 78

    last_line = journal.read_text().splitlines()[-1]
    assert f"listen.{key} '{address}' cannot be bound: the port is in use" in last_line

"""Finding the supervisor of a node, and never signalling anything else."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.waiting import PATIENCE_S

from quorepo.rpc.node.pid_file import AlreadyRunning, find_running, pid_file

HOLDER = """
import pathlib, signal, sys
from quorepo.rpc.node.pid_file import pid_file
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # so that it can't come before the wait
with pid_file(pathlib.Path(sys.argv[1]), sys.argv[3]):
    print("held", flush=True)
    signal.sigwait([signal.SIGTERM])
"""


def start_holder(path: Path, config: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(path), "--config", config],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "held\n"
    return process


def test_a_running_node_is_found_and_stopped(tmp_path: Path) -> None:
    path = tmp_path / "run" / "n1.pid"
    process = start_holder(path, "/etc/n1.toml")
    running = find_running(path)
    assert running is not None
    assert running.pid == process.pid
    assert running.send(signal.SIGTERM)
    assert process.wait(PATIENCE_S) == 0
    process.communicate()
    assert find_running(path) is None
    assert not running.send(signal.SIGTERM)


def test_folder_created_for_the_pid_file_has_mode_0700(tmp_path: Path) -> None:
    with pid_file(tmp_path / "data" / "node.pid", "quorepo.toml"):
        assert (tmp_path / "data").stat().st_mode & 0o777 == 0o700


def test_second_start_with_the_same_configuration_is_refused_while_the_first_node_runs(
    tmp_path: Path,
) -> None:
    path = tmp_path / "n1.pid"
    process = start_holder(path, "/etc/n1.toml")
    try:
        with (
            pytest.raises(AlreadyRunning, match=f"running already as process {process.pid}"),
            pid_file(path, "/etc/n1.toml", wait_s=0.1),
        ):
            pytest.fail("held twice")
    finally:
        process.kill()
        process.communicate()
    with pid_file(path, "/etc/n1.toml", wait_s=0.1):
        assert json.loads(path.read_text())["pid"] == os.getpid()


def test_a_reused_process_id_is_not_mistaken_for_the_node(tmp_path: Path) -> None:
    path = tmp_path / "n1.pid"
    process = start_holder(path, "/etc/n1.toml")
    try:
        content = json.loads(path.read_text())
        path.write_text(json.dumps({**content, "started": content["started"] - 1}))
        assert find_running(path) is None
        path.write_text(json.dumps({**content, "config": "/etc/n2.toml"}))
        assert find_running(path) is None
    finally:
        process.kill()
        process.communicate()


@pytest.mark.parametrize("content", ["", "garbage", "{}", '{"pid": "x"}', "[]", "7"])
def test_corrupt_pid_file_yields_no_running_process(tmp_path: Path, content: str) -> None:
    path = tmp_path / "n1.pid"
    path.write_text(content)
    assert find_running(path) is None

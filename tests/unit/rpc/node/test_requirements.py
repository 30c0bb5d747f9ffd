"""What a node says of a machine where it can't work, before it writes anything there."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from support.cli import Run
from support.demo import free_base_port
from support.nodes.small_disks import can_mount, namespace

from quorepo.cluster.state.store import StateStore
from quorepo.rpc.cli.demo.demo_folder import prepare
from quorepo.rpc.node import requirements
from quorepo.rpc.node.init import InitPlan, initialize
from quorepo.rpc.node.serve import serve
from quorepo.storage.disk.layout import GroupLayout

PLAN = InitPlan(
    bootstrap=True, expect=None, join=(), name="n1", advertise="localhost", base_port=7420
)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """A node that would found a cluster."""
    return initialize(tmp_path / "node", PLAN).config


def on(kind: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel's list of mounts has one more: `folder`, of this kind."""
    mounts = folder.parent / "mountinfo"
    listed = Path("/proc/self/mountinfo").read_text()
    point = str(folder).replace(" ", "\\040")
    mounts.write_text(f"{listed}99 1 0:99 / {point} rw,relatime shared:1 - {kind} far:/away rw\n")
    monkeypatch.setattr(requirements, "_MOUNTS", mounts)


def refusal(config: Path, capfd: pytest.CaptureFixture[str]) -> str:
    """The one line of a node that did not start; nothing was founded or written."""
    before = sorted(config.parent.rglob("*"))
    assert serve(str(config)) == 78
    assert sorted(config.parent.rglob("*")) == before
    (line,) = capfd.readouterr().err.splitlines()
    assert "nothing was written; " in line
    return line


def test_a_node_needs_linux(
    config: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "runs on Linux only" in refusal(config, capfd)


def test_a_node_needs_a_recent_sqlite(
    config: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], run: Run
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    assert "needs 3.37 or newer" in refusal(config, capfd)
    assert "needs 3.37 or newer" in run("doctor", "--config", str(config)).stdout


def test_no_new_node_begins_on_a_network_file_system(
    config: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    on("nfs4", config.parent, monkeypatch)
    assert "network file system (nfs4)" in refusal(config, capfd)
    data = config.parent / "data"
    data.mkdir()
    (data / "node.json").touch()
    (warning,) = requirements.check_machine(data)
    assert "network file system (nfs4)" in warning.what, "one that is there goes on"


def test_a_data_directory_in_memory_is_warned_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on("tmpfs", tmp_path / "a folder", monkeypatch)
    (warning,) = requirements.check_machine(tmp_path / "a folder" / "data")
    assert "in memory (tmpfs)" in warning.what
    assert requirements.check_machine(tmp_path / "a folder beside") == []


def test_a_file_system_for_few_repositories_is_warned_of(tmp_path, monkeypatch) -> None:
    on("ext3", tmp_path, monkeypatch)
    (warning,) = requirements.check_machine(tmp_path / "data")
    assert "on ext3" in warning.what


@pytest.mark.skipif(not can_mount(), reason="no mount namespaces here")
def test_the_doctor_examines_a_disk_that_became_read_only(tmp_path: Path) -> None:
    demo = prepare(tmp_path / "demo", 3, free_base_port(3))
    directory = GroupLayout(demo.nodes[0].data_dir, 0)
    directory.create()
    StateStore.open(directory).close()
    script = 'mount --bind "$1" "$1"; mount -o remount,ro,bind "$1"; shift; exec "$@"'
    doctor = [sys.executable, "-m", "quorepo", "doctor", "--config", str(demo.nodes[0].config)]
    done = subprocess.run(
        [*namespace(), "sh", "-ec", script, "sh", str(demo.root), *doctor],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "NO_COLOR": "1"},
    )
    assert done.returncode == 6, done.stderr
    assert "Traceback" not in done.stderr
    assert "is read-only" in done.stdout

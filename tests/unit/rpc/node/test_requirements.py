"""What a node says of a machine where it can't work, before it writes anything there."""

import json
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


def test_network_file_system_is_refused_for_a_new_node_and_warned_of_otherwise(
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


def test_ext3_data_directory_gets_a_warning(tmp_path, monkeypatch) -> None:
    on("ext3", tmp_path, monkeypatch)
    (warning,) = requirements.check_machine(tmp_path / "data")
    assert "on ext3" in warning.what


@pytest.mark.skipif(not can_mount(), reason="no mount namespaces here")
def test_doctor_reports_a_read_only_data_disk_without_crashing(tmp_path: Path) -> None:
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


# Prints the problems, and whether a real file can take the ways that a node's files take.
_TRY_A_LAYOUT = """
import json, pathlib
from quorepo.rpc.node.requirements import mount_problems
problems = [one.prevents for one in mount_problems(pathlib.Path("data"))]
pathlib.Path("data/groups/1/retired/packs").mkdir(parents=True, exist_ok=True)  # as a start does
file = pathlib.Path("data/groups/1/quarantine/file")
file.touch()
try:
    for folder in ("repositories/a.git/objects", "retired", "retired/packs", "lfs"):
        file = file.rename(f"data/groups/1/{folder}/file")
except OSError as error:
    assert error.errno == 18, error
    file = None
print(json.dumps([problems, file is not None]))
"""
_LAYOUT_COMMANDS = """
mkdir -p other data/journal data/tmp data/groups/0/repositories && cd data/groups
mkdir -p 1/quarantine 1/repositories/a.git/objects 1/retired/packs 1/lfs && cd ../..
mkdir near && mount -t tmpfs tmpfs other
link() { mv "data/$1" "${2:-other}/" && ln -s "$PWD/${2:-other}/${1##*/}" "data/$1"; }
unmade() { rm -r "data/groups/1/$1"; }
bind() { mount --bind "data/$1" "data/$1"; }
"""
REFUSED, WARNED, GOOD = [True], [False], []


@pytest.mark.skipif(not can_mount(), reason="no mount namespaces here")
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("link groups/1/repositories", REFUSED),
        ("link groups/1/quarantine", REFUSED),
        ("link groups/1/lfs", REFUSED),
        ("link groups/1/retired/packs", REFUSED),
        ("link groups/1/repositories/a.git", REFUSED),
        ("bind groups/1/retired", REFUSED),  # the same file system, and the same st_dev
        ("bind groups/1/repositories/a.git/objects", REFUSED),
        (
            "for one in quarantine repositories lfs; do link groups/1/$one; done; unmade retired",
            REFUSED,
        ),
        ("link groups", WARNED),
        ("bind tmp", WARNED),
        ("for one in quarantine repositories retired lfs; do link groups/1/$one; done", WARNED),
        ("link journal; link groups/0/repositories", GOOD),
        ("link groups/1/repositories near", GOOD),
        ("link groups/1/lfs; cp -aLT data new; rm -r data; mv new data", GOOD),  # as the guide says
        ("mv data other/; ln -s other/data data", GOOD),
    ],
)
def test_only_layouts_that_prevent_renames_between_data_folders_are_refused(
    tmp_path, change, expected
):
    script = f'{_LAYOUT_COMMANDS}{change}\nexec "$@"'
    command = [*namespace(), "sh", "-ec", script, "sh", sys.executable, "-c", _TRY_A_LAYOUT]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, check=True)

    problems, files_move = json.loads(done.stdout)
    assert problems == expected
    assert files_move == (expected != REFUSED)


def test_repositories_folder_on_another_mount_fails_startup_and_config_validation(
    config, capfd, run
):
    layout = GroupLayout(config.parent / "data", 1)
    layout.create()
    layout.repositories.rmdir()
    layout.repositories.symlink_to("/proc/sys")  # another mount on every machine

    assert "move the whole data directory" in refusal(config, capfd)
    for command in (("config", "validate", "--files"), ("doctor",)):
        result = run(*command, "--config", str(config))
        assert result.exit_code == 6
        assert "on different mounts" in " ".join(result.stdout.split())

"""A disk that was given up turns up again: its votes and its state must not count any more."""

import shutil
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, git
from support.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]

STORAGE = 1


def serves(url: str) -> bool:
    return git("ls-remote", url, check=False).returncode == 0


def log_of(demo: Demo, name: str) -> str:
    """A node logs to another file once a test has restarted it."""
    files = demo.directory / f"logs/{name}.log", demo.directory.parent / f"{name}.restart.log"
    return "".join(file.read_text() for file in files if file.exists())


def test_old_disk_of_a_replaced_replica_is_refused(
    reused_cluster: Demo, work: WorkTree, path: str, tmp_path: Path
) -> None:
    demo = reused_cluster
    work.commit("first")
    work.git("push", "--quiet", demo.url("n1", path), "main")
    leader = demo.leader(STORAGE)
    lost = next(name for name in demo.nodes if name != leader)
    data_dir, url = demo.nodes[lost].data_dir, demo.url(lost, path)
    demo.kill(lost)
    shutil.move(data_dir, tmp_path / "old-disk")
    demo.restart(lost)
    eventually(lambda: serves(url), timeout_s=40, what=f"{lost} serves with an empty disk")
    demo.kill(lost)
    shutil.rmtree(data_dir)
    shutil.move(tmp_path / "old-disk", data_dir)
    earlier = {name: len(log_of(demo, name)) for name in demo.nodes}  # other tests' lines
    demo.restart(lost)

    def count(name: str, words: str) -> int:
        return log_of(demo, name)[earlier[name] :].count(words)

    others = [name for name in demo.nodes if name != lost]
    eventually(
        lambda: count(lost, "was removed from this cluster and never comes back") >= 2,
        timeout_s=40, what=f"{lost} is told why by both others",
    )  # fmt: skip
    for name in others:
        assert count(name, "was removed from this cluster")
    assert not serves(url)
    work.commit("without the old disk")
    work.git("push", "--quiet", demo.url(others[0], path), "main")

    demo.kill(lost)  # with an empty disk it can join again, for the next test
    shutil.rmtree(data_dir)

"""The steps of docs/recovery.md for faults that hit all three nodes. The rules have unit tests."""

import os
import shutil
import subprocess
import sys

import pytest
from support.demo import Demo
from support.git import git
from support.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.slow]

PATH = "kept/repo"
BUG = """
from quorepo.cluster.state.machine import apply

def transact(context, command, shared, right=apply.transact):
    if any(update.name == b"refs/heads/bug" for update in command.ref_updates):
        raise KeyError("simulated bug")
    return right(context, command, shared)

apply.transact = transact
"""


def push(demo, work, name, branch):
    work.commit(branch)
    arguments = "push", "--quiet", demo.url(name, PATH), f"main:refs/heads/{branch}"
    eventually(lambda: work.git(*arguments, check=False).returncode == 0, what=f"{branch} is in")


def branches(url):
    listed = eventually(lambda: git("ls-remote", "--heads", url, check=False).stdout, what="refs")
    return {line.rpartition("/")[2] for line in listed.splitlines()}


def offline(demo, name, *words):
    config = str(demo.directory / "config" / f"{name}.toml")
    argv = [sys.executable, "-m", "quorepo", *words, "--config", config]
    environment = os.environ | demo.environment  # with the nodes' bug
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)


def recover(demo, name, cluster_id, *options):
    others = [f"--compare={node.data_dir}" for key, node in demo.nodes.items() if key != name]
    forced = "--force", f"--cluster-name={cluster_id}"
    return offline(demo, name, "cluster", "recover", *forced, *options, *others)


def kill_all(demo):
    for name, node in demo.nodes.items():
        if node.alive():
            demo.kill(name)


@pytest.mark.expects_traceback("simulated bug|cannot be applied")
def test_log_entry_that_crashes_all_nodes_is_skipped_by_export_and_dropped_by_recovery(
    tmp_path, work
):
    (tmp_path / "sitecustomize.py").write_text(BUG)
    python_path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    demo = Demo(tmp_path / "demo")
    demo.environment["PYTHONPATH"] = python_path
    with demo:
        cluster_id = demo.status("n1")["cluster_id"]
        push(demo, work, "n1", "before")
        failed = work.git("push", demo.url("n1", PATH), "main:refs/heads/bug", check=False)
        assert failed.returncode != 0
        kill_all(demo)

        assert "left out:" in offline(demo, "n1", "node", "export", tmp_path / "out").stdout
        assert branches(str(tmp_path / f"out/{PATH}.git")) == {"before"}
        assert "cannot be applied" in recover(demo, "n1", cluster_id).stderr

        # Any node may have the longest log.
        tries = (recover(demo, name, cluster_id, "--drop-failing-entry") for name in demo.nodes)
        name = next(
            name for name, done in zip(demo.nodes, tries, strict=True) if not done.returncode
        )
        demo.restart(name)
        push(demo, work, name, "after")
        assert branches(demo.url(name, PATH)) == {"before", "after"}


def test_restoring_machines_from_snapshots_loses_no_push_of_either_diverged_history(
    own_cluster, work, tmp_path
):
    demo = own_cluster
    cluster_id = demo.status("n1")["cluster_id"]
    push(demo, work, "n1", "first")
    for name in ("n1", "n2"):
        demo.kill(name)
        shutil.copytree(demo.nodes[name].data_dir, tmp_path / name)
    for name in ("n1", "n2"):
        demo.restart(name)
    for name in ("n1", "n2"):
        demo.wait_until_serving(name)
    push(demo, work, "n3", "during")
    kill_all(demo)

    for name in ("n1", "n2"):
        shutil.rmtree(demo.nodes[name].data_dir)
        shutil.copytree(tmp_path / name, demo.nodes[name].data_dir)
        demo.restart(name)
    arguments = "push", "--quiet", demo.url("n1", PATH), "main:refs/heads/restored"
    eventually(lambda: work.git(*arguments, check=False).returncode == 0, what="a push")
    demo.restart("n3")
    eventually((demo.nodes["n1"].data_dir / "wrong-disk").exists, what="n3 refuses n1")
    kill_all(demo)

    refused = recover(demo, "n1", cluster_id)
    assert (refused.returncode, "DIFFERENT HISTORIES" in refused.stderr) == (5, True)
    assert offline(demo, "n3", "node", "export", tmp_path / "out").returncode == 0
    assert recover(demo, "n1", cluster_id, "--exported").returncode == 0

    demo.restart("n1")
    url = demo.url("n1", PATH)
    assert branches(url) == {"first", "restored"}
    git(f"--git-dir={tmp_path}/out/{PATH}.git", "push", url, "during:refs/heads/saved")
    assert "saved" in branches(url)


@pytest.mark.slow
@pytest.mark.expects_traceback("is committed with term")
def test_node_with_pushes_lost_by_a_rolled_back_majority_stops_serving_and_can_export_them(
    own_cluster, work, tmp_path
):
    demo = own_cluster
    push(demo, work, "n1", "first")
    kill_all(demo)
    for name in ("n1", "n2"):
        shutil.copytree(demo.nodes[name].data_dir, tmp_path / name)
    for name in demo.nodes:
        demo.restart(name)
    for name in demo.nodes:
        demo.wait_until_serving(name)
    for _ in range(5):
        push(demo, work, "n3", "during")
    term = demo.status("n3")["groups"][1]["term"]
    kill_all(demo)

    # Like a follower that has not heard of the others' later starts.
    (demo.nodes["n3"].data_dir / "known-disks.json").unlink()
    for name in ("n1", "n2"):
        shutil.rmtree(demo.nodes[name].data_dir)
        shutil.copytree(tmp_path / name, demo.nodes[name].data_dir)
    while True:  # Raft tells two entries apart only by their terms
        for name in ("n1", "n2"):
            demo.restart(name)
        demo.wait_until_serving("n1")
        if demo.status("n1")["groups"][1]["term"] > term:
            break
        kill_all(demo)
    for _ in range(10):
        push(demo, work, "n1", "restored")
    demo.restart("n3")

    eventually((demo.nodes["n3"].data_dir / "wrong-disk").exists, what="n3 goes out of service")
    advice = "keep every disk, and do not replace n3"
    eventually(lambda: advice in demo.cli("cluster", "health", node="n1", check=False).stdout)
    kill_all(demo)
    assert offline(demo, "n3", "node", "export", tmp_path / "out").returncode == 0
    assert branches(str(tmp_path / f"out/{PATH}.git")) == {"first", "during"}

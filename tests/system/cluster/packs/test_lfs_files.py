"""LFS files on real nodes: an acknowledged file is on a majority, and a refused one is nowhere."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone
from support.lfs_http import lfs_at, named
from support.nodes.membership import restart_log, wait_until_killed
from support.nodes.replicas import repository_id_of
from support.waiting import eventually

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE

pytestmark = pytest.mark.system

STORAGE = 1
MIB = 1024 * 1024
CLUSTER_SETTINGS = (
    "raft.compaction_entries_min=16",
    "raft.trailing_entries=8",
    "storage.sweep=true",
    "storage.sweep_interval_s=1.0",
)


def layout_of(demo: Demo, name: str) -> GroupLayout:
    return GroupLayout(demo.nodes[name].data_dir, STORAGE)


def file_on(demo: Demo, name: str, content: bytes) -> Path:
    return layout_of(demo, name).lfs_path(bytes.fromhex(named(content)["oid"]))


def holders(demo: Demo, content: bytes) -> set[str]:
    files = {name: file_on(demo, name, content) for name in demo.nodes}
    return {name for name, file in files.items() if file.exists() and file.read_bytes() == content}


def arriving_bytes(demo: Demo, name: str) -> int:
    size = 0
    for path in layout_of(demo, name).quarantine.glob("*.tmp"):
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size


def wait_until_served(demo: Demo, name: str, path: str, *contents: bytes) -> None:
    lfs = lfs_at(demo, name, path)

    def is_serving() -> bool:
        with contextlib.suppress(ConnectionError):
            return lfs.batch("download", *contents).status == 200
        return False

    eventually(is_serving, what=f"{name} serves")
    assert [lfs.download(content) for content in contents] == list(contents)


def begin_upload(demo: Demo, name: str, path: str, content: bytes) -> http.client.HTTPConnection:
    """Sends all but the last byte."""
    lfs = lfs_at(demo, name, path)
    connection = lfs.begin(lfs.link("upload", content), len(content))
    connection.send(content[:-1])
    return connection


def test_a_file_that_equals_a_pack_is_another_thing_to_verify_fork_and_purge(
    cluster: Demo, work: WorkTree, path: str, tmp_path: Path
) -> None:
    work.commit("first", {"file": os.urandom(200_000)})
    work.git("push", "--quiet", cluster.url("n1", path), "main")
    (pack,) = layout_of(cluster, "n1").repository(repository_id_of(cluster, path)).rglob("*.pack")
    twin, own, source, fork = pack.read_bytes(), os.urandom(10), f"{path}-files", f"{path}-fork"
    for content in (twin, b""):
        lfs_at(cluster, "n2", source).upload(content)
    assert lfs_at(cluster, "n1", path).codes("download", twin) == [404]
    cluster.cli("repo", "fork", source, fork)
    lfs_at(cluster, "n2", source).upload(own)
    for name in cluster.nodes:
        wait_until_served(cluster, name, fork, twin, b"")

    file_on(cluster, "n1", twin).unlink()
    file_on(cluster, "n3", twin).write_bytes(bytes(len(twin)))
    nodes = json.loads(cluster.cli("cluster", "verify", "-o", "json").stdout)["nodes"]
    assert {
        (node["node"], fault["digest"], fault["lfs_file"], fault["kind"], fault["healed"])
        for node in nodes
        for fault in node["faults"]
    } == {
        ("n1", named(twin)["oid"], True, "missing", True),
        ("n3", named(twin)["oid"], True, "damaged", True),
    }

    for gone, content in ((source, own), (fork, twin)):
        assert holders(cluster, twin) == set(cluster.nodes)
        cluster.cli("repo", "delete", gone, "--yes")
        cluster.cli("repo", "purge", gone, "--yes")
        eventually(lambda c=content: not holders(cluster, c), what="the purged file is gone")
    clone(cluster.url("n3", path), tmp_path / "clone")


def test_a_large_file_reaches_the_voters_while_it_arrives_and_holds_nobody_up(
    cluster: Demo, work: WorkTree, path: str
) -> None:
    content = os.urandom(8 * MIB)
    with contextlib.closing(begin_upload(cluster, "n1", path, content)):
        eventually(lambda: all(arriving_bytes(cluster, name) >= 4 * MIB for name in cluster.nodes))
        work.commit("beside")
        work.git("push", "--quiet", cluster.url("n2", path), "main")
        lfs_at(cluster, "n2", path).upload(content)
        wait_until_served(cluster, "n3", path, content)
    eventually(lambda: not any(arriving_bytes(cluster, name) for name in cluster.nodes))


@pytest.mark.parametrize("size", [1000, 5 * MIB])
def test_a_wrong_hash_leaves_nothing_on_any_node(cluster: Demo, path: str, size: int) -> None:
    content, lfs = os.urandom(size), lfs_at(cluster, "n2", path)
    assert lfs.follow(lfs.link("upload", content), content[::-1]).status == 422
    eventually(lambda: not any(arriving_bytes(cluster, name) for name in cluster.nodes))
    assert not any(file_on(cluster, name, content).exists() for name in cluster.nodes)


def test_a_voter_that_hangs_does_not_stop_an_upload(reused_cluster: Demo, path: str) -> None:
    demo, content = reused_cluster, os.urandom(2 * MIB)
    leader, hung = demo.leader(STORAGE), demo.follower(STORAGE)
    with contextlib.closing(begin_upload(demo, leader, path, content)) as connection:
        os.kill(core := demo.child_pid(hung, "core"), signal.SIGSTOP)
        try:
            connection.send(content[-1:])
            assert connection.getresponse().status == 200
            assert holders(demo, content) == set(demo.nodes) - {hung}
        finally:
            os.kill(core, signal.SIGCONT)
    wait_until_served(demo, hung, path, content)


def test_nodes_catch_up_and_the_leader_may_die_between_upload_and_entry(
    reused_cluster: Demo, path: str
) -> None:
    demo = reused_cluster
    leader, away = demo.leader(STORAGE), demo.follower(STORAGE)
    demo.kill(away)
    missed = [os.urandom(size) for size in (0, MIB, *range(1, 40))]
    eventually(lambda: lfs_at(demo, leader, path).batch("upload", b"").status == 200)
    for content in missed:
        lfs_at(demo, leader, path).upload(content)
    cut = 'quorepo_raft_compactions_total{group="1"}'
    eventually(lambda: cut in demo.metrics(leader), what="the log is cut")
    demo.restart(away, **{ENVIRONMENT_VARIABLE: "edge.lfs.before_entry=stop"})
    wait_until_served(demo, away, path, *missed)
    assert "snapshot installed" in restart_log(demo, away)

    content, edge = os.urandom(MIB), demo.child_pid(away, "edge")
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(lfs_at(demo, away, path).upload, content)
        try:
            eventually(lambda: ") T " in Path(f"/proc/{edge}/stat").read_text(), what="the stop")
            demo.kill(leader)
        finally:
            os.kill(edge, signal.SIGCONT)
        upload.result()
    lfs_at(demo, away, path).upload(later := os.urandom(10))
    demo.restart(leader)
    wait_until_served(demo, leader, path, content, later)
    assert "snapshot installed" not in restart_log(demo, leader)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1000, MIB])
@pytest.mark.parametrize("takes_upload", [False, True])
@pytest.mark.parametrize(
    "failpoint", ["lfs.store.before_fsync", "lfs.store.before_rename", "lfs.store.before_dir_fsync"]
)
def test_a_node_that_is_killed_while_it_stores_a_file_has_it_later(
    reused_cluster: Demo, path: str, failpoint: str, takes_upload: bool, size: int
) -> None:
    demo, content = reused_cluster, os.urandom(size)
    other, victim = demo.leader(STORAGE), demo.follower(STORAGE)
    demo.kill(victim)
    demo.restart(victim, **{ENVIRONMENT_VARIABLE: f"{failpoint}=kill"})
    demo.wait_until_serving(victim)
    lfs = lfs_at(demo, victim if takes_upload else other, path)
    with contextlib.suppress(ConnectionError):
        lfs.follow(lfs.link("upload", content), content)
    wait_until_killed(demo, victim)
    demo.kill(victim)
    if takes_upload:
        assert lfs_at(demo, other, path).codes("download", content) == [404]
        lfs_at(demo, other, path).upload(content)
    demo.restart(victim)
    wait_until_served(demo, victim, path, content)

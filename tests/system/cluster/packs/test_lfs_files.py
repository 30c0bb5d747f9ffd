"""LFS files on real nodes: an acknowledged file is on a majority, and a refused one is nowhere."""

import contextlib
import hashlib
import http.client
import json
import os
import re
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone
from support.lfs_http import lfs_at, named
from support.load.pusher import RepeatingPusher, longest_gap_s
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


def stalled_streams(demo: Demo) -> int:
    """How often the stream of an upload to a node has failed."""
    logs = demo.directory.parent.rglob("*.log")
    told = re.compile(b"could not stream an LFS file")
    return sum(len(told.findall(log.read_bytes())) for log in logs)


def peaks_mib(demo: Demo) -> dict[str, int]:
    """The most memory that each core and each edge has had."""
    peaks = {}
    for name in demo.nodes:
        for module in ("core", "edge"):
            status = Path(f"/proc/{demo.child_pid(name, module)}/status").read_text()
            peaks[f"{name} {module}"] = int(status.partition("VmHWM:")[2].split()[0]) // 1024
    return peaks


def test_lfs_file_with_the_same_bytes_as_a_pack_is_repaired_and_purged_independently_of_it(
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


def test_large_upload_streams_to_the_voters_and_blocks_no_other_write(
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
def test_lfs_upload_with_a_wrong_hash_is_refused_and_leaves_no_file_on_any_node(
    cluster: Demo, path: str, size: int
) -> None:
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


def test_no_upload_waits_for_a_learner_that_hangs(reused_cluster: Demo, path: str) -> None:
    demo, contents = reused_cluster, [os.urandom(size) for size in (1000, 2 * MIB)]
    leader, learner, stalled = demo.leader(STORAGE), demo.follower(STORAGE), stalled_streams(demo)
    demo.cli("node", "demote", learner, "--yes", node=leader)
    os.kill(core := demo.child_pid(learner, "core"), signal.SIGSTOP)
    try:
        for content in contents:
            lfs_at(demo, leader, path).upload(content)
            assert holders(demo, content) == set(demo.nodes) - {learner}
    finally:
        os.kill(core, signal.SIGCONT)
    assert stalled_streams(demo) == stalled
    wait_until_served(demo, learner, path, *contents)
    demo.cli("node", "promote", learner, "--yes", node=leader)


def test_lagging_node_catches_up_and_an_upload_survives_a_leader_kill(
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


@pytest.mark.parametrize(
    ("failpoint", "takes_upload", "size"),
    [
        ("edge.lfs.before_entry", True, MIB),
        pytest.param("edge.lfs.before_entry", True, 1000, marks=pytest.mark.slow),
        *(
            pytest.param(name, takes_upload, size, marks=pytest.mark.slow)
            for name in (
                "lfs.store.before_fsync",
                "lfs.store.before_rename",
                "lfs.store.before_dir_fsync",
            )
            for takes_upload in (False, True)
            for size in (1000, MIB)
        ),
    ],
)
def test_node_killed_while_storing_an_lfs_file_gets_it_after_a_restart(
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


@pytest.mark.slow
def test_huge_upload_blocks_no_push_and_uses_bounded_memory(
    own_cluster: Demo, work: WorkTree, path: str, pytestconfig: pytest.Config
) -> None:
    demo, lfs, block = own_cluster, lfs_at(own_cluster, "n1", path), os.urandom(MIB - 8)

    def blocks() -> Iterator[bytes]:
        return (number.to_bytes(8) + block for number in range(pytestconfig.getoption("lfs_mib")))

    digest = hashlib.sha256()
    for piece in blocks():
        digest.update(piece)
    file = {"oid": digest.hexdigest(), "size": pytestconfig.getoption("lfs_mib") * MIB}
    lfs.upload(os.urandom(32 * MIB))  # fills the buffers that every large file needs
    pusher = RepeatingPusher(demo.url("n1", path), work, "p")
    pusher.start()
    try:
        pusher.wait_for_another()
        before, began = peaks_mib(demo), time.monotonic()
        with contextlib.closing(lfs.begin(lfs.link("upload", file), file["size"])) as upload:
            for piece in blocks():
                upload.send(piece)
            assert upload.getresponse().status == 200
        upload_s = time.monotonic() - began
        for name in demo.nodes:  # each has applied the entry, so it has the file
            assert lfs_at(demo, name, path).codes("download", file) == ["link"]
        pusher.wait_for_another()
    finally:
        pusher.finish()
    gap_s = longest_gap_s([pusher])
    grown = {process: peak - before[process] for process, peak in peaks_mib(demo).items()}
    print(f"upload {upload_s:.1f} s, longest gap {gap_s:.2f} s, grown by MiB {grown}")
    assert pusher.failures == []
    assert gap_s < min(upload_s / 2, 5)
    assert max(grown.values()) < 64

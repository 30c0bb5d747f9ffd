"""What an operator and a load balancer are told while something is wrong with a real cluster."""

import itertools
import json
import os
import signal
import urllib.request

import pytest
from support.demo import Demo
from support.git import git, refs_of
from support.nodes.membership import lead, readyz
from support.nodes.small_disks import Ext4Disks, can_mount_ext4
from support.waiting import PATIENCE_S, eventually

import quorepo

pytestmark = pytest.mark.system

STORAGE = 1
MIB = 1024 * 1024
needs_ext4 = pytest.mark.skipif(not can_mount_ext4(), reason="can't mount an image here")


def health(demo, node):
    """(exit code, what `cluster health -o json` says)."""
    process = demo.cli("cluster", "health", "-o", "json", node=node, check=False)
    return process.returncode, json.loads(process.stdout)


def kinds(demo, node):
    return {p["kind"] for p in health(demo, node)[1]["problems"] if p["severity"] != "info"}


@pytest.fixture(scope="module")
def disks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ext4") / "demo"
    options = ("--set", f"storage.reserve_bytes={4 * MIB}", "--set", "storage.reserve_inodes=400")
    with Ext4Disks(folder, *options, size_bytes=96 * MIB) as demo:
        yield demo


@needs_ext4
def test_leader_without_free_inodes_transfers_leadership_and_pushes_continue(disks, work):
    """`df` shows free bytes all the while."""
    path = "health/inodes"
    work.commit("first")
    work.git("push", "-q", disks.url("n1", path), "main")
    lead(disks, "n2", ask="n1")
    disks.take_inodes("n2")
    assert disks.free_bytes("n2") > 16 * MIB
    eventually(lambda: disks.leader(STORAGE, ask="n1") != "n2", what="n2 hands over")
    oid = work.commit("large", {"large": os.urandom(MIB)})
    eventually(
        lambda: work.git("push", "-q", disks.url("n1", path), "main", check=False).returncode == 0,
        timeout_s=20, what="a push through another node",
    )  # fmt: skip
    code, told = health(disks, "n1")
    assert (code, told["verdict"]) == (6, "degraded")
    assert kinds(disks, "n1") == {"disk_full", "next_failure"}
    assert told["next_failure"].startswith("if n1 or n3 fails")
    assert "quorepo_disk_low 1.0" in disks.metrics("n2")
    status, why = readyz(disks, "n2")
    assert (status, "inodes" in why) == (503, True)

    disks.give_inodes_back("n2")
    eventually(lambda: readyz(disks, "n2")[0] == 200, timeout_s=40, what="n2 is ready again")
    eventually(lambda: health(disks, "n3")[0] == 0, timeout_s=40, what="all is well again")
    assert refs_of(disks.url("n2", path))["refs/heads/main"] == oid


@needs_ext4
def test_a_voter_whose_disk_hangs_does_not_count_toward_a_majority(disks, work):
    path = "health/hung"
    work.commit("first")
    work.git("push", "-q", disks.url("n1", path), "main")
    lead(disks, "n3", ask="n1")
    disks.freeze("n3")
    try:
        eventually(lambda: disks.leader(STORAGE, ask="n1") != "n3", timeout_s=30, what="another")
        work.commit("second")
        work.git("push", "-q", disks.url("n1", path), "main")
        eventually(
            lambda: {"disk_stalled", "next_failure"} <= kinds(disks, "n1"),
            timeout_s=30, what="n1 tells of the disk of n3",
        )  # fmt: skip
        assert health(disks, "n1")[0] == 6
        assert readyz(disks, "n3")[0] == 503
    finally:
        disks.thaw("n3")
    eventually(lambda: readyz(disks, "n3")[0] == 200, timeout_s=40, what="n3 is ready again")
    eventually(lambda: health(disks, "n1")[0] == 0, timeout_s=40, what="all is well again")


def test_links_that_keep_breaking_are_reported_until_the_node_restarts(reused_cluster):
    demo = reused_cluster

    def is_connected():
        return 'quorepo_peer_connected{peer="n3"} 1' in demo.metrics("n1")

    def warns_after_a_pause():
        with demo.frozen("n3"):
            eventually(lambda: not is_connected(), what="a broken link")
        eventually(is_connected, what="a new link")
        return "link_unstable" in kinds(demo, "n1")

    assert not warns_after_a_pause()
    assert any(warns_after_a_pause() for _ in range(20))
    eventually(lambda: "keeps breaking" in health(demo, "n1")[1]["next_failure"])
    eventually(lambda: readyz(demo, "n3")[0] == 200, what="n3 is ready all the same")
    demo.kill("n3")
    demo.restart("n3")
    eventually(lambda: health(demo, "n1")[0] == 0, what="all is well again")


def test_a_node_that_was_paused_is_ready_only_once_it_has_caught_up(reused_cluster: Demo, work):
    """Whoever is sent there by a load balancer is served at once."""
    demo, path = reused_cluster, "health/paused"
    work.commit("first")
    work.git("push", "-q", demo.url("n1", path), "main")
    lead(demo, "n1", ask="n1")
    eventually(lambda: readyz(demo, "n3") == (200, "ready\n"), what="n3 is ready")
    processes = [demo.nodes["n3"].pid, demo.child_pid("n3", "core"), demo.child_pid("n3", "edge")]
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    try:
        eventually(lambda: "node_silent" in kinds(demo, "n1"), timeout_s=30, what="n3 is missed")
        oid = work.commit("while it was away")
        work.git("push", "-q", demo.url("n1", path), "main")
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)
    eventually(lambda: readyz(demo, "n3")[0] == 200, timeout_s=40, what="n3 is ready again")
    with quorepo.Client(demo.nodes["n3"].grpc, token=demo.token) as client:
        # A local read does not wait for the node to catch up.
        assert client.refs.get(path, "refs/heads/main", consistency="local").oid == oid
    assert refs_of(demo.url("n3", path))["refs/heads/main"] == oid


def test_a_drained_node_is_left_out_by_load_balancers(reused_cluster: Demo):
    demo = reused_cluster
    demo.cli("node", "drain", "n2", node="n1")
    eventually(lambda: "drained" in readyz(demo, "n2")[1], what="n2 takes no pushes")
    assert readyz(demo, "n2")[0] == 503
    eventually(lambda: readyz(demo, "n2", "?service=git-upload-pack")[0] == 200, what="n2 serves")
    healthz = f"{demo.nodes['n2'].http}/healthz"
    assert urllib.request.urlopen(healthz, timeout=PATIENCE_S).status == 200
    demo.stop()
    demo.start()  # with the node still drained
    eventually(lambda: "drained" in readyz(demo, "n2")[1], what="n2 is still drained")
    demo.cli("node", "undrain", "n2", node="n1")
    eventually(lambda: readyz(demo, "n2")[0] == 200, what="n2 takes pushes again")


def test_a_drained_node_leads_nothing_and_takes_no_pushes(reused_cluster: Demo, work):
    demo = reused_cluster
    work.commit("first")
    lead(demo, "n2", ask="n1")
    demo.cli("node", "drain", "n2")
    eventually(lambda: demo.leader(STORAGE, ask="n1") != "n2", what="n2 handed over")

    names = itertools.count()

    def refused() -> bool:
        # Always something new: what it has already git does not push again.
        ref = f"main:refs/heads/try-{next(names)}"
        push = work.git("push", "-q", demo.url("n2", "team/repo"), ref, check=False)
        return "is drained and accepts no pushes" in push.stderr

    eventually(refused, what="n2 refuses pushes")
    work.git("push", "-q", demo.url("n1", "team/repo"), "main")
    assert git("ls-remote", demo.url("n2", "team/repo")).stdout
    demo.cli("node", "undrain", "n2")
    eventually(
        lambda: (
            not work.git(
                "push", "-q", demo.url("n2", "team/repo"), "main:other", check=False
            ).returncode
        ),
        what="n2 takes pushes again",
    )

"""A replica that lacks more than the logs hold comes back by a snapshot, whoever dies meanwhile."""

import functools
import os
import random
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git, refs_of
from support.nodes.membership import restart_log
from support.waiting import eventually

pytestmark = pytest.mark.system

STORAGE = 1
PUSHES = 14
CLUSTER_SETTINGS = ("raft.compaction_entries_min=8", "raft.trailing_entries=2")


def metric(demo: Demo, node: str, name: str, **labels: str) -> float:
    """The sum of a metric's values that have the labels."""
    total = 0.0
    for line in demo.metrics(node).splitlines():
        found = re.fullmatch(rf"quorepo_{name}(?:\{{(.*)\}})? (\S+)", line)
        if found and all(f'{key}="{value}"' in (found[1] or "") for key, value in labels.items()):
            total += float(found[2])
    return total


def push_some(
    demo: Demo, work: WorkTree, node: str, path: str, count: int, size_bytes: int = 2000
) -> None:
    for _ in range(count):
        content = {f"file{random.randrange(9)}": os.urandom(size_bytes)}
        oid = work.commit("change", content)
        url = demo.url(node, path)
        work.git("push", "--quiet", url, f"{oid}:refs/heads/b{oid[:12]}", f"{oid}:refs/heads/main")


def wait_until_cut(demo: Demo, node: str, behind_index: float) -> None:
    eventually(
        lambda: metric(demo, node, "raft_first_index", group="1") > behind_index + 1,
        timeout_s=20, what=f"the log of {node} is cut",
    )  # fmt: skip


def wait_until_serves(demo: Demo, node: str, path: str, timeout_s: float = 60) -> dict[str, str]:
    def probe() -> dict[str, str]:
        if git("ls-remote", demo.url(node, path), check=False).returncode:
            return {}
        return refs_of(demo.url(node, path))

    return eventually(probe, timeout_s=timeout_s, what=f"{node} serves")


def check_equal(demo: Demo, path: str, tmp_path: Path) -> None:
    """Every node serves the same refs, and a whole repository."""
    refs = [wait_until_serves(demo, name, path) for name in demo.nodes]
    assert all(other == refs[0] for other in refs)
    for name in demo.nodes:
        target = clone(demo.url(name, path), tmp_path / f"check-{name}-{time.monotonic_ns()}")
        git("fsck", "--strict", cwd=target)


@pytest.mark.parametrize("emptied", [False, True], ids=["away", "emptied"])
def test_replica_behind_the_logs_comes_back_by_a_snapshot(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path, path: str, emptied: bool
) -> None:
    demo = reused_cluster
    push_some(demo, work, "n1", path, 2)
    leader = demo.leader(STORAGE)
    away = next(name for name in demo.nodes if name != leader)
    demo.kill(away)
    had = metric(demo, leader, "raft_commit_index", group="1")
    if emptied:
        shutil.rmtree(demo.nodes[away].data_dir)
    push_some(demo, work, leader, path, PUSHES)
    wait_until_cut(demo, leader, had)
    demo.restart(away)
    wait_until_serves(demo, away, path)
    assert metric(demo, away, "snapshots_total", group="1", outcome="installed") == 1
    check_equal(demo, path, tmp_path)
    # It goes on as a replica like any other, and after a restart too.
    push_some(demo, work, away, path, 3)
    demo.kill(away)
    demo.restart(away)
    wait_until_serves(demo, away, path)
    check_equal(demo, path, tmp_path)


@pytest.fixture
def slow_snapshots(tmp_path: Path) -> Iterator[Demo]:
    settings = (*CLUSTER_SETTINGS, "raft.snapshot_bytes_per_s=400000")
    with Demo(tmp_path / "demo", *(f"--set={one}" for one in settings)) as demo:
        yield demo


def test_verify_says_that_a_node_which_installs_a_snapshot_was_not_verified(
    slow_snapshots: Demo, work: WorkTree
) -> None:
    demo = slow_snapshots
    leader = demo.leader(STORAGE)
    away = next(name for name in demo.nodes if name != leader)
    demo.kill(away)
    had = metric(demo, leader, "raft_commit_index", group="1")
    push_some(demo, work, leader, "snap/repo", PUSHES, size_bytes=200_000)
    wait_until_cut(demo, leader, had)
    demo.restart(away, QUOREPO_RAFT__SNAPSHOT_BYTES_PER_S="10000")
    arriving = demo.nodes[away].data_dir / "groups" / str(STORAGE) / "snapshot.tmp"
    eventually(arriving.exists, what=f"a snapshot comes to {away}")
    verified = demo.cli("cluster", "verify", node=leader, check=False)
    assert f"{away}: NOT verified" in verified.stdout
    assert verified.returncode == 3


@pytest.mark.parametrize("kills", [4, pytest.param(16, marks=pytest.mark.slow)])
def test_snapshot_transfer_survives_repeated_kills_of_receiver_and_source(
    slow_snapshots: Demo, work: WorkTree, tmp_path: Path, kills: int
) -> None:
    demo = slow_snapshots
    push_some(demo, work, "n1", "snap/repo", 2)
    leader = demo.leader(STORAGE)
    away = next(name for name in demo.nodes if name != leader)
    demo.kill(away)
    had = metric(demo, leader, "raft_commit_index", group="1")
    push_some(demo, work, leader, "snap/repo", PUSHES, size_bytes=200_000)
    wait_until_cut(demo, leader, had)
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    arriving = demo.nodes[away].data_dir / "groups" / str(STORAGE) / "snapshot.tmp"
    in_the_middle = 0

    def installed() -> int:
        return restart_log(demo, away).count('msg="snapshot installed" group=1 ')

    def comes(before: int) -> bool:
        return arriving.exists() or installed() > before

    def begin_anew() -> int:
        """With an empty disk; gives how many snapshots were installed until then."""
        demo.kill(away)
        shutil.rmtree(demo.nodes[away].data_dir)
        demo.restart(away)
        return installed()

    demo.restart(away)
    before = 0
    for number in range(kills):
        # The death of a source does not undo what was received: it may be through by now.
        eventually(functools.partial(comes, before), what=f"a snapshot comes to {away}")
        if installed() > before:
            before = begin_anew()
            eventually(arriving.exists, what=f"a snapshot arrives at {away}")
        until = time.monotonic() + rng.uniform(0, 1)  # anywhere in it
        while time.monotonic() < until and arriving.exists():
            time.sleep(0.01)
        victim = away if number % 2 == 0 else demo.leader(STORAGE)
        in_the_middle += arriving.exists()
        demo.kill(victim)
        demo.restart(victim)
        if victim == away and not arriving.exists():
            before = begin_anew()
    assert in_the_middle
    check_equal(demo, "snap/repo", tmp_path)
    # The last victim led. Its successor may cut its log while the old snapshot still arrives, and
    # then a second snapshot follows, which brings no pack again.
    count = metric(demo, away, "snapshots_total", group="1", outcome="installed")
    lacking = re.findall(r'"packs of a snapshot" group=1 missing=(\d+)', restart_log(demo, away))
    assert count == 1 or (count, lacking[-1]) == (2, "0")
    push_some(demo, work, away, "snap/repo", 2)
    check_equal(demo, "snap/repo", tmp_path)

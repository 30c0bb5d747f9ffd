"""A pack that a disk lost comes back from another node when the node starts."""

import os
import re
from pathlib import Path
from typing import Any

import pytest
from support.demo import Demo, free_base_port
from support.git import WorkTree, git
from support.nodes.membership import add_node, members
from support.nodes.replicas import folder_of, repository_id_of
from support.waiting import eventually

pytestmark = pytest.mark.system

PATH = "kept/repo"


def packs_of_n3_once_it_has(demo: Demo, path: str, oid: str) -> list[Path]:
    """A push is acknowledged by a majority, which n3 need not be of."""
    eventually(
        lambda: oid in git("ls-remote", demo.url("n3", path), check=False).stdout,
        timeout_s=60, what="n3 has the push",
    )  # fmt: skip
    folder = folder_of(demo.nodes["n3"], repository_id_of(demo, path))
    packs = sorted(folder.glob("objects/pack/*.pack"))
    assert packs
    return packs


def test_a_lost_pack_is_fetched_from_another_node(reused_cluster: Demo, work: WorkTree) -> None:
    demo = reused_cluster
    work.commit("lost")
    work.git("push", "--quiet", demo.url("n1", "lost/repo"), "main")
    lost = packs_of_n3_once_it_has(demo, "lost/repo", work.head())
    demo.kill("n3")
    for path in lost:
        path.unlink()
    demo.restart("n3")
    eventually(lambda: all(p.exists() for p in lost), timeout_s=60, what="the packs are back")
    eventually(
        lambda: 'quorepo_packs_missing{group="1"} 0.0' in demo.metrics("n3"),
        timeout_s=60, what="none missing",
    )  # fmt: skip


def test_forking_a_repository_with_a_lost_pack_repairs_both_without_a_crash(
    reused_cluster: Demo, work: WorkTree
) -> None:
    """Each start ended at the entry of the fork."""
    demo = reused_cluster
    work.commit("first")
    work.git("push", "--quiet", demo.url("n1", PATH), "main")
    lost = packs_of_n3_once_it_has(demo, PATH, work.head())
    for path in lost:
        path.unlink()
        path.with_suffix(".idx").unlink()
    demo.cli("repo", "fork", PATH, "kept/fork", node="n1")

    def healed() -> bool:
        packs = (demo.nodes["n3"].data_dir / "groups").glob(f"*/repositories/*.git/**/{path.name}")
        return len(list(packs)) == 2

    eventually(healed, timeout_s=30, what="both have it, sooner than by the look of each minute")
    listed = git("ls-remote", demo.url("n3", "kept/fork"))
    assert work.head() in listed.stdout


def lacking(demo: Demo) -> dict[str, Any]:
    """n3, as n1 tells it; empty while it says nothing of its packs."""
    node = next(n for n in demo.status("n1")["nodes"] if n["name"] == "n3")
    return node if node["packs_total"] else {}


def test_status_shows_repair_progress_and_the_repair_resumes_after_a_kill(
    own_cluster: Demo, work: WorkTree
) -> None:
    """At a fourth of a pack in three seconds there is time to look, and to kill it in between."""
    demo = own_cluster
    for number in range(4):
        work.commit(f"pack {number}", {f"file{number}": os.urandom(225_000).hex()})
        work.git("push", "--quiet", demo.url("n1", PATH), "main")
    lost = packs_of_n3_once_it_has(demo, PATH, work.head())
    assert len(lost) == 4
    demo.kill("n3")
    for path in lost:
        path.unlink()
    demo.restart("n3", QUOREPO_RAFT__SNAPSHOT_BYTES_PER_S="25000")
    node = eventually(
        lambda: (n := lacking(demo)) and 0 < n["packs_missing"] < 4 and n,
        timeout_s=60, what="status shows that some are back",
    )  # fmt: skip
    assert node["packs_total"] == 4
    assert 200_000 * node["packs_missing"] < node["missing_bytes"] < 4 * 300_000
    shown = demo.cli("status", node="n1")
    health = demo.cli("cluster", "health", node="n1", check=False)
    assert "of 4 packs missing" in shown.stdout
    assert "n3 is missing" in health.stdout
    assert health.returncode == 6
    demo.kill("n3")
    kept = {path: path.stat().st_ino for path in lost if path.exists()}
    assert kept
    demo.restart("n3")
    eventually(lambda: all(p.exists() for p in lost), timeout_s=60, what="the packs are back")
    eventually(lambda: lacking(demo).get("packs_missing") == 0, timeout_s=60, what="it says so")
    assert {path: path.stat().st_ino for path in kept} == kept, "fetched once"


@pytest.mark.parametrize("by", ["the log", "a snapshot"])
def test_pack_lost_on_all_nodes_does_not_block_adding_a_node(
    tmp_path: Path, work: WorkTree, by: str
) -> None:
    """Nobody could be added to a node that had survived alone with one damaged pack."""
    small = ("--set", "raft.compaction_entries_min=8", "--set", "raft.trailing_entries=2")
    options = small if by == "a snapshot" else ()
    with Demo(tmp_path / "demo", *options, nodes=1, base_port=free_base_port(2)) as demo:
        work.commit("lost", {"file": os.urandom(300_000).hex()})
        work.git("push", "--quiet", demo.url("n1", PATH), "main")
        (lost,) = (demo.nodes["n1"].data_dir / "groups").glob("*/repositories/*.git/**/*.pack")
        content = lost.read_bytes()
        lost.write_bytes(bytes(len(content)))
        other = WorkTree(tmp_path / "other")
        for number in range(10 if by == "a snapshot" else 3):
            other.commit(f"number {number}")
            other.git("push", "--quiet", demo.url("n1", "other/repo"), f"main:b{number}")
        if by == "a snapshot":
            cut = re.compile(r'quorepo_raft_first_index\{group="1"\} ([5-9]|\d\d)')
            eventually(lambda: cut.search(demo.metrics("n1")), timeout_s=60, what="the log is cut")
        add_node(demo, "n2", "n1")
        assert members(demo, "n1") == {"n1": "voter", "n2": "voter"}
        assert "refs/heads/b2" in git("ls-remote", demo.url("n2", "other/repo")).stdout
        missing = 'quorepo_packs_missing{group="1"} 1.0'
        eventually(
            lambda: missing in demo.metrics("n2"), timeout_s=60, what="n2 says what it lacks"
        )
        installed = 'snapshots_total{action="received",group="1",outcome="installed"}'
        assert (installed in demo.metrics("n2")) == (by == "a snapshot")
        lost.write_bytes(content)  # from a backup, as the manual says
        demo.cli("cluster", "verify", node="n1")
        cloned = git("clone", "--quiet", demo.url("n2", PATH), str(tmp_path / "clone"), check=False)
        assert cloned.returncode == 0, cloned.stderr

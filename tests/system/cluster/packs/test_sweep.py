"""Files that nobody needs go while a cluster is pushed to, and nothing that is needed does."""

import contextlib
import os
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git, refs_of
from support.load.pusher import Pusher
from support.nodes.replicas import (
    check_replicas,
    packs_of,
    quarantined_of,
    repository_id_of,
    retired_of,
)
from support.waiting import eventually

pytestmark = pytest.mark.system

STORAGE = 1
CLUSTER_SETTINGS = (
    "raft.compaction_entries_min=8",
    "raft.trailing_entries=2",
    "storage.sweep=true",
    "storage.sweep_interval_s=0.3",
    "storage.quarantine_retention_s=3.0",
    "storage.retired_retention_s=1.0",
    "storage.undelete_retention_s=1.0",
    "storage.consolidation_interval_s=1.0",
    "storage.packs_max=5",
)


def files_left(demo: Demo) -> dict[str, set[str]]:
    return {
        node.name: quarantined_of(node)
        | retired_of(node)
        | {p.name for p in (node.data_dir / "groups" / str(STORAGE) / "retired").glob("*.git")}
        for node in demo.nodes.values()
    }


def test_sweep_deletes_only_unneeded_files_while_nodes_are_killed(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path
) -> None:
    demo = reused_cluster
    work.commit("first")
    work.git("push", "--quiet", demo.url("n1", "swept/kept"), "main")
    work.git("push", "--quiet", demo.url("n1", "swept/deleted"), "main")
    leader = demo.leader(STORAGE)
    victim = next(name for name in demo.nodes if name != leader)
    pusher = Pusher(demo, work, "swept/kept", list(demo.nodes))
    pusher.start()
    pusher.wait_for(6)
    demo.cli("repo", "delete", "swept/deleted", "--yes", node=leader)
    pusher.wait_for(6)
    demo.kill(victim)
    pusher.wait_for(12)
    demo.restart(victim)
    eventually(
        lambda: git("ls-remote", demo.url(victim, "swept/kept"), check=False).returncode == 0,
        timeout_s=40, what=f"{victim} serves again",
    )  # fmt: skip
    pusher.wait_for(12)
    pusher.finish()
    for node in demo.nodes:
        pusher.check(refs_of(demo.url(node, "swept/kept")))
        clone(demo.url(node, "swept/kept"), tmp_path / f"clone-{node}", "--mirror")
    # A staged pack may be swept before its entry comes, with a retention that is this short.
    eventually(
        lambda: demo.cli("repo", "optimize", "swept/kept", check=False).returncode == 0,
        timeout_s=60, what="the packs are merged",
    )  # fmt: skip

    # Log time and the logs' cuts go on with writes; then everything that was replaced is gone, and
    # only what these writes leave is there.
    replaced = files_left(demo)
    assert all(replaced.values())

    def swept() -> bool:
        work.commit("time goes on")
        work.git("push", "--quiet", demo.url(leader, "swept/other"), "main")
        left = files_left(demo)
        return not any(left[name] & replaced[name] for name in replaced)

    eventually(swept, timeout_s=60, what="nothing is left that nobody needs")
    check_replicas(demo, "swept/kept", leader)
    # The victim may have swept before it was killed, and has counted anew since.
    for node in demo.nodes.keys() - {victim}:
        text = demo.metrics(node)
        for kind in ("retired pack", "retired repository"):
            assert f'quorepo_swept_files_total{{kind="{kind}"}}' in text, f"{node}: {kind}"


def open_packs(demo: Demo) -> str:
    """What the processes of all nodes have mapped, removed or not."""
    text = ""
    for maps in Path("/proc").glob("[0-9]*/maps"):
        with contextlib.suppress(OSError):  # it ended
            mapped = maps.read_text().splitlines()
            text += "\n".join(line for line in mapped if str(demo.directory) in line)
    return text


def test_disk_space_of_a_deleted_repository_is_freed(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path
) -> None:
    demo = reused_cluster
    work.commit("large", {"data": os.urandom(1 << 20)})
    work.git("push", "--quiet", demo.url("n1", "swept/large"), "main")
    for node in demo.nodes:
        clone(demo.url(node, "swept/large"), tmp_path / node)
    (pack,) = packs_of(demo.nodes["n1"], repository_id_of(demo, "swept/large"))
    assert pack in open_packs(demo)
    demo.cli("repo", "delete", "swept/large", "--yes")

    def free() -> bool:
        work.commit("time goes on")
        work.git("push", "--quiet", demo.url("n1", "swept/clock"), "main")
        on_disk = any(any(node.data_dir.rglob(f"*{pack}*")) for node in demo.nodes.values())
        return not on_disk and pack not in open_packs(demo)

    eventually(free, timeout_s=90, what="the pack takes no room any more")

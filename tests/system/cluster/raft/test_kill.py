"""kill -9 of any node: nothing acknowledged is lost, writes go on, the node comes back."""

import asyncio
import hashlib
import os
import shutil
import threading
import time
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git, refs_of
from support.load.pusher import Pusher
from support.nodes.replicas import repository_id_of
from support.state.state_log import command, statuses, transaction
from support.waiting import PATIENCE_S, eventually

from quorepo.cluster.state.machine.shared_entries import results_in, share_entry
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.client import Core
from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]

STORAGE = 1


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_acknowledged_pushes_survive_kill_of_a_node(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path, path: str, victim: str
) -> None:
    demo = reused_cluster
    leader = demo.leader(STORAGE)
    killed = leader if victim == "leader" else next(n for n in demo.nodes if n != leader)
    survivors = [name for name in demo.nodes if name != killed]
    pusher = Pusher(demo, work, path, survivors)
    pusher.start()
    pusher.wait_for(3)
    demo.kill(killed)
    pusher.wait_for(5)
    pusher.finish()
    for name in survivors:
        pusher.check(refs_of(demo.url(name, path)))
    clone(demo.url(survivors[0], path), tmp_path / "clone", "--mirror")
    # The node, started again, catches up by itself and serves.
    demo.restart(killed)
    demo.wait_until_listening(killed)
    eventually(
        lambda: git("ls-remote", demo.url(killed, path), check=False).returncode == 0,
        what=f"{killed} serves",
    )
    pusher.check(refs_of(demo.url(killed, path)))
    clone(demo.url(killed, path), tmp_path / "again", "--mirror")


def test_pushes_through_the_api_survive_kill_of_the_leader(
    reused_cluster: Demo, work: WorkTree
) -> None:
    """The leader is among those that are pushed to: a push that breaks off is neither acknowledged
    nor refused, and git is told so."""
    demo = reused_cluster
    leader = demo.leader(STORAGE)
    survivors = [name for name in demo.nodes if name != leader]
    pusher = Pusher(demo, work, "chaos/api", [leader, *survivors], api=True)
    pusher.start()
    pusher.wait_for(3)
    demo.kill(leader)
    pusher.wait_for(4)
    pusher.finish()
    for name in survivors:
        pusher.check(refs_of(demo.url(name, "chaos/api")))


def _inline_pack(work: WorkTree, folder: Path) -> log_pb2.PackAddition:
    """All objects of the work tree's repository."""
    work.git("repack", "-a", "-d", "--quiet")
    (path,) = (folder / ".git/objects/pack").glob("*.pack")
    pack, index = path.read_bytes(), path.with_suffix(".idx").read_bytes()
    return log_pb2.PackAddition(
        pack=pack, digest=hashlib.sha256(pack).digest(), pack_bytes=len(pack),
        index=index, index_digest=hashlib.sha256(index).digest(), index_bytes=len(index),
        object_count=int.from_bytes(pack[8:12]), encoding=log_pb2.PACK_ENCODING_INLINE,
    )  # fmt: skip


def _propose(demo: Demo, node: str, proposed: log_pb2.Command) -> log_pb2.Result:
    async def ask() -> log_pb2.Result:
        core = Core(demo.core_socket(node))
        try:
            return await core.propose(STORAGE, proposed, PATIENCE_S)
        finally:
            await core.close()

    return asyncio.run(ask())


def test_log_entry_of_batched_pushes_is_applied_once_despite_a_leader_kill(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path, path: str
) -> None:
    """It dies with the members' rows uncommitted and their pack unwritten."""
    demo, victim = reused_cluster, "n1"
    demo.cli("repo", "create", path)
    repository_id, members = repository_id_of(demo, path), []
    oids = [work.commit(f"change {number}") for number in range(3)]
    for number, (name, oid) in enumerate(zip([b"a", b"a", b"b"], oids, strict=True)):
        change = log_pb2.RefUpdate(name=b"refs/heads/" + name, new_oid=bytes.fromhex(oid))
        body = transaction(change, repository_id=repository_id, create=False)
        members.append((command(body, number, first_seen_ms=time.time_ns() // 10**6), True))
    entry = share_entry(members, [_inline_pack(work, tmp_path / "work")])
    demo.kill(victim)
    demo.restart(victim, **{ENVIRONMENT_VARIABLE: "state.apply.before_store=kill"})
    demo.wait_until_serving(victim)
    if demo.leader(STORAGE) != victim:
        demo.cli("cluster", "transfer-leader", "--group", str(STORAGE), "--to", victim)
    core = demo.child_pid(victim, "core")

    results = results_in(_propose(demo, "n2", entry))
    eventually(lambda: demo.child_pid(victim, "core") != core, what="the leader's core died")
    assert [statuses(one.transaction) for one in results] == [["ok"], ["stale"], ["ok"]]
    assert [_propose(demo, "n3", member) for member, _ in members] == results
    demo.make_whole()
    for name in demo.nodes:
        url = demo.url(name, path)
        assert refs_of(url) == {"HEAD": oids[0], "refs/heads/a": oids[0], "refs/heads/b": oids[2]}
        clone(url, tmp_path / name, "--mirror")


def test_clones_continue_while_the_leader_dies(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path
) -> None:
    demo = reused_cluster
    for number in range(4):
        work.commit(f"change {number}", {f"random{number}": os.urandom(2 * 1024 * 1024)})
    work.git("push", "--quiet", demo.url("n1", "clones/repo"), "main")
    leader = demo.leader(STORAGE)
    survivor = next(name for name in demo.nodes if name != leader)
    stop, failures = threading.Event(), []

    def clone_again_and_again() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            target = tmp_path / f"clone{number}"
            try:
                clone(demo.url(survivor, "clones/repo"), target)
            except AssertionError as error:
                failures.append(str(error))
            shutil.rmtree(target, ignore_errors=True)
            done.set()

    done = threading.Event()
    cloner = threading.Thread(target=clone_again_and_again, daemon=True)
    cloner.start()
    assert done.wait(PATIENCE_S)
    demo.kill(leader)
    done.clear()
    assert done.wait(PATIENCE_S)
    done.clear()
    assert done.wait(PATIENCE_S), "and once more with the new leader"
    stop.set()
    cloner.join(PATIENCE_S)
    assert failures == []


def test_node_with_an_emptied_disk_comes_back(
    reused_cluster: Demo, work: WorkTree, tmp_path: Path
) -> None:
    demo = reused_cluster
    for number in range(5):
        work.commit(f"change {number}")
        work.git("push", "--quiet", demo.url("n1", "kept/repo"), "main")
    killed = demo.leader(STORAGE)
    demo.kill(killed)
    shutil.rmtree(demo.nodes[killed].data_dir)
    demo.restart(killed)
    demo.wait_until_listening(killed)
    eventually(
        lambda: git("ls-remote", demo.url(killed, "kept/repo"), check=False).returncode == 0,
        timeout_s=40, what=f"{killed} serves again",
    )  # fmt: skip
    target = clone(demo.url(killed, "kept/repo"), tmp_path / "clone")
    assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == work.head()
    # It votes again: the cluster survives the loss of another node.

    def all_vote() -> bool:
        groups = demo.status(killed)["groups"]
        return all(
            len(group["replicas"]) == 3
            and all(replica["role"] in ("leader", "voter") for replica in group["replicas"])
            for group in groups
        )

    eventually(all_vote, timeout_s=40, what="three voters in every group")
    other = next(name for name in demo.nodes if name != killed)
    demo.kill(other)
    work.commit("with the newcomer's vote")
    url = demo.url(killed, "kept/repo")
    eventually(
        lambda: work.git("push", url, "main", check=False).returncode == 0,
        timeout_s=40, what="push through the newcomer",
    )  # fmt: skip


def test_minority_refuses_pushes_and_reads_and_changes_nothing(
    reused_cluster: Demo, work: WorkTree
) -> None:
    demo = reused_cluster
    first = work.commit("first")
    work.git("push", "--quiet", demo.url("n1", "minority/repo"), "main")
    demo.kill("n2")
    demo.kill("n3")
    work.commit("never acknowledged")
    started = time.monotonic()
    refused = work.git("push", demo.url("n1", "minority/repo"), "main", check=False)
    assert refused.returncode != 0
    assert "no leader" in refused.stderr
    assert time.monotonic() - started < PATIENCE_S
    read = git("ls-remote", demo.url("n1", "minority/repo"), check=False)
    assert read.returncode != 0
    assert "no leader" in read.stderr
    demo.restart("n2")
    demo.restart("n3")
    demo.wait_until_listening("n2")
    refs = eventually(
        lambda: _refs_or_nothing(demo.url("n2", "minority/repo")), timeout_s=40, what="n2 serves"
    )
    assert refs["refs/heads/main"] == first


def _refs_or_nothing(url: str) -> dict[str, str]:
    process = git("ls-remote", url, check=False)
    return {} if process.returncode else refs_of(url)


def test_children_exit_when_the_supervisor_is_killed(reused_cluster: Demo) -> None:
    demo = reused_cluster
    node = demo.nodes["n2"]
    children = _descendants(node.pid)
    assert len(children) >= 2
    demo.kill("n2")
    eventually(
        lambda: not any(Path(f"/proc/{pid}").exists() for pid in children),
        timeout_s=5, what="children ended",
    )  # fmt: skip
    assert demo.process.poll() is None, "the demo goes on without the node"


def _descendants(pid: int) -> list[int]:
    found = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        for child in (task / "children").read_text().split():
            found += [int(child), *_descendants(int(child))]
    return found


def test_demo_started_again_finds_the_same_repositories(tmp_path: Path, work: WorkTree) -> None:
    oid = work.commit("first")
    with Demo(tmp_path / "demo") as demo:
        work.git("push", "--quiet", demo.url("n1", "again/repo"), "main")
        token = demo.token
    with Demo(tmp_path / "demo", base_port=demo.base_port) as demo:
        assert demo.token == token
        for name in demo.nodes:
            assert refs_of(demo.url(name, "again/repo"))["refs/heads/main"] == oid


def test_ephemeral_demo_leaves_no_data(tmp_path: Path, work: WorkTree) -> None:
    work.commit("first")
    with Demo(tmp_path / "demo", "--ephemeral", nodes=1) as demo:
        work.git("push", "--quiet", demo.url("n1", "gone/repo"), "main")
    assert not (tmp_path / "demo").exists()

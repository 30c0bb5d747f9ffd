"""A real disk that fills: writes stop before anything fails, reads go on, and it recovers alone."""

import contextlib
import http.client
import json
import os
import re
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git, refs_of
from support.lfs_http import lfs_at
from support.nodes.small_disks import SmallDisks, can_mount
from support.waiting import PATIENCE_S, eventually

import quorepo

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(not can_mount(), reason="no mount namespaces here (unshare --mount)"),
]

STORAGE = 1
MIB = 1024 * 1024
DISK = 128 * MIB
RESERVE = 16 * MIB
LOW = RESERVE * 3 // 4  # no new pushes, but what others accepted is still taken over
FULL = RESERVE // 4  # nothing at all


@pytest.fixture(scope="module")
def disks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SmallDisks]:
    options = ("--set", f"storage.reserve_bytes={RESERVE}")
    directory = tmp_path_factory.mktemp("small") / "demo"
    with SmallDisks(directory, *options, size_bytes=DISK) as demo:
        yield demo


@pytest.fixture(autouse=True)
def room(disks: SmallDisks) -> Iterator[None]:
    """Every test begins and ends with room on all disks, and with the processes it began with."""
    before = _processes(disks)
    yield
    for name in disks.nodes:
        disks.reclaim_space(name)
    assert _processes(disks) == before, "a process died of the full disk"


def _processes(demo: Demo) -> dict[str, list[str]]:
    """The core and the edge of every node; workers come and go."""
    return {
        name: Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()
        for name, node in demo.nodes.items()
    }


def _push(demo: Demo, work: WorkTree, node: str, path: str, what: str = "main") -> bool:
    return work.git("push", "--quiet", demo.url(node, path), what, check=False).returncode == 0


def _wait_for_push(demo: Demo, work: WorkTree, node: str, path: str) -> None:
    work.commit("there is room again")
    eventually(
        lambda: _push(demo, work, node, path), timeout_s=40, what=f"{node} takes pushes again"
    )


def _readiness(demo: Demo, name: str) -> list[int]:
    """The answers for pushes, for the best that a member serves, and for clones."""
    codes = []
    for query in ("", "?service=best", "?service=git-upload-pack"):
        address = demo.nodes[name].http.removeprefix("http://")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as asked:
            try:
                asked.request("GET", f"/readyz{query}")
            except ConnectionRefusedError:  # it is starting
                return []
            codes.append(asked.getresponse().status)
    return codes


def _check_equal(disks: SmallDisks, path: str, folder: Path) -> None:
    """Every node serves the same refs, and a whole repository."""
    refs = [refs_of(disks.url(name, path)) for name in disks.nodes]
    assert all(other == refs[0] for other in refs)
    for name in disks.nodes:
        clone(disks.url(name, path), folder / f"equal-{name}", "--mirror")  # also runs git fsck


def test_a_leader_without_space_transfers_leadership_and_pushes_continue(
    disks: SmallDisks, work: WorkTree, tmp_path: Path
) -> None:
    path = "full/leader"
    work.commit("first")
    work.git("push", "--quiet", disks.url("n1", path), "main")
    full = disks.leader(STORAGE)
    other = next(name for name in disks.nodes if name != full)
    disks.fill(full, LOW)
    eventually(
        lambda: disks.leader(STORAGE, ask=other) != full, timeout_s=30, what=f"{full} hands over"
    )
    assert "quorepo_disk_low 1.0" in disks.metrics(full)

    oid = work.commit("taken by the others")
    work.git("push", "--quiet", disks.url(other, path), "main")
    work.commit("not taken here", {"large": os.urandom(MIB)})
    refused = work.git("push", disks.url(full, path), "main", check=False)
    assert refused.returncode != 0
    assert "storage.reserve_bytes" in refused.stderr
    for name in disks.nodes:
        assert refs_of(disks.url(name, path))["refs/heads/main"] == oid
    clone(disks.url(full, path), tmp_path / "clone")
    eventually(lambda: _readiness(disks, full) == [503, 503, 200], what="a better node")

    disks.reclaim_space(full)
    _wait_for_push(disks, work, full, path)
    _check_equal(disks, path, tmp_path)


def test_a_follower_without_any_space_lags_and_catches_up(
    disks: SmallDisks, work: WorkTree, tmp_path: Path
) -> None:
    path = "full/follower"
    work.commit("first")
    work.git("push", "--quiet", disks.url("n1", path), "main")
    leader = disks.leader(STORAGE)
    full = next(name for name in disks.nodes if name != leader)
    disks.fill(full, FULL)
    eventually(
        lambda: "quorepo_disk_full 1.0" in disks.metrics(full), what=f"{full} notices its disk"
    )
    for number in range(5):
        work.commit(f"without {full} {number}", {f"large{number}": os.urandom(MIB)})
        assert _push(disks, work, leader, path)
    refused = git("ls-remote", disks.url(full, path), check=False).stderr
    assert "the disk of this node is full" in refused
    assert "leader" not in refused
    disks.reclaim_space(full)
    eventually(
        lambda: git("ls-remote", disks.url(full, path), check=False).returncode == 0,
        timeout_s=40, what=f"{full} caught up",
    )  # fmt: skip
    assert refs_of(disks.url(full, path))["refs/heads/main"] == work.head()
    _check_equal(disks, path, tmp_path)


def _lead(disks: SmallDisks, name: str) -> None:
    """`name` leads every group."""
    with quorepo.Client(disks.nodes[name].grpc, token=disks.token, timeout_s=PATIENCE_S) as client:
        transfers = client.cluster.transfer_leader(name).transfers
    assert not any(transfer.problem for transfer in transfers), transfers


def test_node_with_a_completely_full_disk_still_votes_and_serves_reads(
    disks: SmallDisks, work: WorkTree, tmp_path: Path
) -> None:
    """Each term needs a vote file, and what comes free for it is taken by somebody else again."""
    path = "full/last-byte"
    oid = work.commit("first")
    work.git("push", "--quiet", disks.url("n1", path), "main")
    leader = disks.leader(STORAGE)
    full, other = (name for name in disks.nodes if name != leader)
    clone(disks.url(full, path), tmp_path / "before")  # a new answer would need a file
    disks.fill(full, 0)
    for name in (other, leader, other):
        _lead(disks, name)
        assert disks.leader(STORAGE, ask=full) == name
        assert refs_of(disks.url(full, path))["refs/heads/main"] == oid
        disks.fill(full, 0)
    clone(disks.url(full, path), tmp_path / "full")
    work.commit("without its disk")
    work.git("push", "--quiet", disks.url(other, path), "main")

    disks.reclaim_space(full)
    _wait_for_push(disks, work, full, path)
    _check_equal(disks, path, tmp_path)


def test_all_disks_fill_under_pushes_and_nothing_acknowledged_is_lost(
    disks: SmallDisks, work: WorkTree, tmp_path: Path
) -> None:
    path = "full/all"
    work.commit("first")
    work.git("push", "--quiet", disks.url("n1", path), "main")
    acknowledged: dict[str, str] = {}
    refused: dict[str, str] = {}
    names = list(disks.nodes)
    messages: list[str] = []

    def push_until_refused() -> None:
        number = 0
        while len(refused) < 6:
            number += 1
            oid = work.commit(f"change {number}", {f"file{number % 5}": os.urandom(300_000)})
            ref = f"refs/heads/b{number}"
            url = disks.url(names[number % 3], path)
            process = work.git("push", url, f"{oid}:{ref}", check=False)
            if process.returncode == 0:
                acknowledged[ref] = oid
            else:
                messages.append(process.stderr)
                if "[remote rejected]" in process.stderr:
                    refused[ref] = oid

    pusher = threading.Thread(target=push_until_refused, daemon=True)
    pusher.start()
    eventually(lambda: len(acknowledged) >= 3, timeout_s=30, what="pushes are acknowledged")
    for name in names:
        disks.fill(name, LOW)
    pusher.join(120)
    assert not pusher.is_alive(), messages[-1:]
    assert any("storage.reserve_bytes" in message for message in messages)

    for name in names:  # reads go on, on every node
        refs = refs_of(disks.url(name, path))
        assert {ref: refs.get(ref) for ref in acknowledged} == acknowledged
        assert not refused.keys() & refs.keys()
    clone(disks.url("n2", path), tmp_path / "clone", "--mirror")
    disks.fill("n2", LOW)  # it may have dropped cached answers to make room for that clone
    for name in names:  # so a balancer keeps the nodes
        eventually(lambda name=name: _readiness(disks, name) == [503, 200, 200], what=name)

    for name in names:
        disks.reclaim_space(name)
    _wait_for_push(disks, work, "n3", path)
    refs = refs_of(disks.url("n3", path))
    assert {ref: refs.get(ref) for ref in acknowledged} == acknowledged
    assert not refused.keys() & refs.keys()
    _check_equal(disks, path, tmp_path)


def _health(demo: Demo) -> dict:
    return json.loads(demo.cli("cluster", "health", "-o", "json", check=False).stdout)


def test_following_the_health_advice_recovers_a_cluster_with_full_disks(
    disks: SmallDisks, work: WorkTree
) -> None:
    work.commit("large", {"large": os.urandom(12 * MIB)})
    work.git("push", "--quiet", disks.url("n1", "full/large"), "main")
    disks.cli("user", "add", "mallory")
    for name in disks.nodes:
        git("ls-remote", disks.url(name, "full/large"))  # it has the pack now
        disks.fill(name, LOW)

    def first_problem() -> dict | None:
        health = _health(disks)
        return health["problems"][0] if health["verdict"] == "unavailable" else None

    problem = eventually(first_problem, what="no node accepts pushes")
    assert (problem["kind"], "full on n1, n2, n3" in problem["what"]) == ("no_pushes", True)

    everywhere = [f"--endpoint={node.grpc}" for node in disks.nodes.values()]
    refused = disks.cli("user", "add", "eve", *everywhere, "--timeout", "7", check=False)
    assert "storage.reserve_bytes" in refused.stderr
    disks.cli("user", "disable", "mallory")
    assert not _push(disks, work, "n1", "full/large", "main:other")

    for command in re.findall(r"quorepo (repo \w+) PATH", problem["next_step"]):
        disks.cli(*command.split(), "full/large", "--yes")
    eventually(lambda: _health(disks)["verdict"] == "healthy", what="the purge has freed space")


def test_an_lfs_file_that_does_not_fit_is_refused_and_leaves_nothing(disks: SmallDisks) -> None:
    """An upload's last 32 MiB wait for no peer. So a smaller file may be whole before the refusal
    comes, and is then left to the sweep."""
    roomy, content = disks.leader(STORAGE), os.urandom(64 * MIB)
    others = [name for name in disks.nodes if name != roomy]
    link = lfs_at(disks, roomy, "full/lfs").link("upload", content)
    for name in others:
        disks.fill(name, RESERVE + 2 * MIB)
    for name in others:
        eventually(lambda n=name: _free_bytes_told(disks, n) <= RESERVE + 2 * MIB)
    for name, status in ((others[0], 507), (roomy, 429)):  # git-lfs retries after 429
        connection = lfs_at(disks, name, "full/lfs").begin(link, len(content))
        with contextlib.closing(connection):
            connection.send(content)
            answer = connection.getresponse()
            assert (answer.status, b"storage.reserve_bytes" in answer.read()) == (status, True)
    for name in disks.nodes:
        group = disks.disk(name) / "groups" / str(STORAGE)
        for left in ("lfs/*/*", "quarantine/upload-*", "quarantine/stage-*"):
            eventually(lambda g=group, left=left: not any(g.glob(left)), what=f"no {left}")


def _free_bytes_told(demo: Demo, name: str) -> float:
    (line,) = re.findall(r"^quorepo_disk_free_bytes (.+)", demo.metrics(name), re.MULTILINE)
    return float(line)


def test_nodes_that_start_below_their_reserve_serve_reads(work: WorkTree, tmp_path: Path) -> None:
    with Demo(tmp_path / "demo") as demo:
        oid = work.commit("first")
        work.git("push", "--quiet", demo.url("n1", "app"), "main")
        reserve = str(shutil.disk_usage(tmp_path).free * 3 // 2)
        for name in demo.nodes:
            demo.kill(name)
        for name in demo.nodes:
            demo.restart(name, QUOREPO_STORAGE__RESERVE_BYTES=reserve)
        for name in demo.nodes:
            eventually(lambda name=name: _readiness(demo, name) == [503, 200, 200], what=name)
            assert refs_of(demo.url(name, "app"))["refs/heads/main"] == oid
        assert "app" in demo.cli("repo", "list").stdout

"""Pushes, imports and purges of more refs than one log entry takes, on three nodes."""

import contextlib
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from support.demo import Demo
from support.git import BARE, ENVIRONMENT, git, refs_in, refs_of, through_the_api, use_ref_files
from support.waiting import eventually

import quorepo
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.cluster.state.lookups.purges import is_purged
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.disk.layout import GroupLayout
from quorepo.types import RefUpdate
from quorepo.v1.repository_pb2 import PurgeRepositoryRequest
from quorepo.v1.repository_pb2_grpc import RepositoryServiceStub

pytestmark = pytest.mark.system

PATH = "team/mirror"


def repository_with_tags(directory: Path, count: int) -> Path:
    """A bare one; all tags at one commit, packed."""
    git("init", "--quiet", "--bare", "--initial-branch=main", str(directory))
    tree = git("hash-object", "-t", "tree", "-w", "/dev/null", cwd=directory).stdout.strip()
    commit = git("commit-tree", tree, "-m", "first", cwd=directory).stdout.strip()
    names = ["refs/heads/main", *sorted(f"refs/tags/v{number}" for number in range(count))]
    use_ref_files(directory)
    (directory / "packed-refs").write_text("".join(f"{commit} {name}\n" for name in names))
    return directory


def begin_mirror(demo: Demo, node: str, source: Path) -> subprocess.Popen[str]:
    """Not over HTTP: there git's client takes a time that grows with the square of the refs."""
    return subprocess.Popen(
        ["git", "push", "--mirror", "--porcelain", f"cluster:{PATH}"],
        cwd=source,
        env=ENVIRONMENT | BARE | through_the_api(demo.nodes[node].grpc, demo.token),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
def test_mirror_push_of_thirty_thousand_tags_reaches_every_node(
    cluster: Demo, tmp_path: Path
) -> None:
    source = repository_with_tags(tmp_path / "source", 30_000)
    push = begin_mirror(cluster, "n2", source)
    _, errors = push.communicate(timeout=600)
    assert push.returncode == 0, errors[-2000:]
    for node in cluster.nodes:
        shown = refs_of(cluster.url(node, PATH))
        del shown["HEAD"]
        assert shown == refs_in(source)


@pytest.fixture
def narrow(tmp_path: Path) -> Iterator[Demo]:
    """Three nodes whose log entries take few refs."""
    with Demo(tmp_path / "demo", "--set", "limits.refs_per_transaction_max=50") as demo:
        yield demo


def test_push_reports_each_ref_correctly_when_the_leader_dies_midway(
    narrow: Demo, tmp_path: Path
) -> None:
    """What git tells as done is there, what as refused is not; and a second push ends it."""
    source = repository_with_tags(tmp_path / "source", 2000)
    leader = narrow.leader(1)
    node = next(name for name in narrow.nodes if name != leader)
    push = begin_mirror(narrow, node, source)
    eventually(
        lambda: len(git("ls-remote", narrow.url(node, PATH), check=False).stdout.splitlines()) > 2,
        timeout_s=60,
        what="the first part is there",
    )
    narrow.kill(leader)
    told, _ = push.communicate(timeout=120)
    lines = [line.split("\t") for line in told.splitlines() if line.count("\t") == 2]
    shown = refs_of(narrow.url(node, PATH))
    for flag, refs, summary in lines:
        name = refs.partition(":")[2]
        if flag == "*":
            assert name in shown, summary
        elif "remote rejected" in summary:
            assert name not in shown, summary
    again = begin_mirror(narrow, node, source)
    _, errors = again.communicate(timeout=120)
    assert again.returncode == 0, errors[-2000:]
    shown = refs_of(narrow.url(node, PATH))
    del shown["HEAD"]
    assert shown == refs_in(source)


def rows_on(demo: Demo, name: str, repository_id: str) -> tuple[bool, int]:
    """Returns whether a node has recorded a repository's purge, and how many ref changes it has."""
    layout = GroupLayout(demo.nodes[name].data_dir, 1)
    path = state_path(layout, current_generation(layout))
    query = "SELECT count(*) FROM ref_changes WHERE repository_id = ?"
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as state:
        state.execute("BEGIN")
        return is_purged(state, repository_id), state.execute(query, (repository_id,)).fetchone()[0]


@pytest.mark.slow
def test_new_leader_finishes_a_purge_that_the_killed_leader_began(
    reused_cluster, work, path
) -> None:
    demo, tip = reused_cluster, work.commit("first")
    leader = demo.leader(1)
    work.git("push", "-q", demo.url(leader, path), "main")
    survivor = demo.follower(1)

    with (
        quorepo.Client(demo.nodes[leader].grpc, token=demo.token, timeout_s=600) as client,
        grpc.insecure_channel(demo.nodes[leader].grpc) as channel,
    ):
        for part in range(6):
            names = (f"refs/pull/{part}-{number}/head" for number in range(10_000))
            client.refs.update(path, [RefUpdate(name, tip, "") for name in names])
        key = client.repositories.delete(path).repository_id

        request = PurgeRepositoryRequest(repository_id=key, request_id=str(new_request_uuid()))
        login = [("authorization", f"Bearer {demo.token}")]
        call = RepositoryServiceStub(channel).PurgeRepository.future(request, metadata=login)
        eventually(lambda: rows_on(demo, survivor, key)[0], what="the purge has begun")
        demo.kill(leader)
        assert call.exception(), "the purge has ended before the kill"

    demo.restart(leader)
    for name in demo.nodes:
        eventually(lambda name=name: rows_on(demo, name, key) == (True, 0), what="no row is left")
    demo.wait_until_whole()
    demo.cli("cluster", "verify")

"""Who is out of step with a majority: only what a majority of members says counts, once each."""

from __future__ import annotations

import contextlib

import pytest
from support.state.lfs_files import adding
from support.state.state_log import REPOSITORY, Log, RecordingFiles

from quorepo.cluster.disk.divergence import diverged, fingerprints
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.layout import GroupLayout


def node(name: str, *digests: str, counter: int = 7) -> core_pb2.CoreNodeVerification:
    """A node that tells of one repository, once per digest."""
    answer = core_pb2.CoreNodeVerification(node=name)
    for digest in digests:
        answer.fingerprints.add(
            group=1, repository_id="r", incarnation=1, counter=counter, digest=digest.encode()
        )
    return answer


@pytest.mark.parametrize(
    ("nodes", "members", "found"),
    [
        ([node("n1", "a"), node("n2", "a"), node("n3", "a")], 3, []),
        ([node("n1", "a"), node("n2", "a"), node("n3", "b")], 3, ["n3"]),
        ([node("n1", "a"), node("n2", "b")], 3, []),
        ([node("n1", "a"), node("n2", "a"), node("n3", "b", counter=6)], 3, []),
        ([node("n1", "a"), node("n2", "a"), node("n3", "b"), node("n4", "b")], 5, []),
    ],
    ids=["alike", "one of three", "no majority", "other revision", "half is no majority"],
)
def test_only_a_majority_at_the_same_revision_decides(
    nodes: list[core_pb2.CoreNodeVerification], members: int, found: list[str]
) -> None:
    assert sorted(diverged(nodes, members)) == found


def test_a_node_that_tells_a_thing_twice_counts_once() -> None:
    """It was found twice in what it sent, and two of its own words were a majority of three."""
    faults = diverged([node("n1", "a"), node("n2", "a"), node("n3", "b", "b")], 3)
    assert {name: len(of) for name, of in faults.items()} == {"n3": 1}
    assert not diverged([node("n1", "a"), node("n2", "b", "b")], 3)


def test_lfs_files_are_compared_at_their_own_counter() -> None:
    nodes = [node(name, "a") for name in ("n1", "n2", "n3")]
    for one, digest in zip(nodes, (b"x", b"x", b"y"), strict=True):
        one.fingerprints[0].lfs_counter, one.fingerprints[0].lfs_digest = 4, digest
    (fault,) = diverged(nodes, 3)["n3"]
    assert fault.problem == "at change 4 of its LFS files it differs from n1, n2"
    nodes[2].fingerprints[0].lfs_counter = 3
    assert not diverged(nodes, 3)


def test_locks_are_compared_among_the_nodes_that_tell_them_at_one_index() -> None:
    nodes = [node(name, "a") for name in ("n1", "n2", "n3")]
    for one in nodes[:2]:
        one.fingerprints[0].locks_digest = b"x"
    assert not diverged(nodes, 3), "0.4.0 tells no locks"
    nodes[2].fingerprints[0].locks_digest = b"y"
    (fault,) = diverged(nodes, 3)["n3"]
    assert fault.problem == "at log entry 0 of its LFS locks it differs from n1, n2"
    nodes[2].fingerprints[0].locks_index = 3
    assert not diverged(nodes, 3)


@pytest.mark.parametrize("is_older", [False, True])
def test_a_replica_that_is_behind_a_rewind_has_not_diverged(tmp_path, is_older) -> None:
    layout, log = GroupLayout(tmp_path, 1), Log(1)
    layout.create()
    now_ms, nodes = log.now_ms, []
    log.now_ms += 30 * 86_400_000
    log.command(log_pb2.CreateRepository(repository_id=REPOSITORY, object_format=1))
    log.command(adding(b"file"))
    log.command(log_pb2.LockLfsPath(repository_id=REPOSITORY, path="a.bin"))
    log.now_ms = now_ms
    log.command(log_pb2.RewindTime(number=1, to_ms=now_ms))
    with contextlib.closing(StateStore.open(layout)) as store:
        for name, entries in ("n3", log.entries[:-1]), ("n2", log.entries[-1:]), ("n1", []):
            if entries:
                store.apply_batch(entries, RecordingFiles())
            nodes.append(core_pb2.CoreNodeVerification(node=name))
            nodes[-1].fingerprints.extend(fingerprints({1: layout}))
    behind, *ahead = (one.fingerprints[0] for one in nodes)
    assert behind.lfs_digest != ahead[0].lfs_digest
    assert behind.locks_digest != ahead[0].locks_digest
    for one in ahead if is_older else ():
        one.ClearField("rewind")
    assert not diverged(nodes, 3)
    behind.digest = b"other refs"
    assert list(diverged(nodes, 3)) == ["n3"]

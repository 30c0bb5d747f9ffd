"""Linearizable reads: on any replica, never stale, however the leader is cut off."""

import pytest
from support.raft.raft_cluster import Cluster, Command, Node

from quorepo.cluster.raft import lacked_changes, read_index
from quorepo.cluster.raft.engine import Node as RaftNode
from quorepo.cluster.raft.interface import Outcome
from quorepo.storage.errors import Unavailable


def followers_of(cluster: Cluster, leader: Node) -> list[Node]:
    return [node for node in cluster.alive() if node is not leader]


@pytest.mark.parametrize("voters", [1, 3])
def test_read_on_any_replica_sees_all_acknowledged_writes(voters: int) -> None:
    cluster = Cluster(1, voters=voters)
    leader = cluster.wait_for_leader()
    for i in range(10):
        index = cluster.apply(leader, f"c{i}").index
        for node in cluster.alive():
            assert cluster.result(cluster.read(node)) >= index


def test_read_on_a_follower_waits_until_it_has_applied_the_read_index() -> None:
    cluster = Cluster(2)
    leader = cluster.wait_for_leader()
    follower = followers_of(cluster, leader)[0]
    follower.apply_stalled = True
    index = cluster.apply(leader, "not there yet").index
    future = cluster.read(follower)
    cluster.run(0.5)
    assert not future.done()
    follower.apply_stalled = False
    follower.apply(1)
    assert cluster.result(future) >= index


@pytest.mark.parametrize("notice_s", [0.002, 60.0])
def test_leader_that_was_replaced_cannot_serve_a_stale_read(notice_s: float) -> None:
    """Also when it has not noticed yet, and believes in all its connections."""
    cluster = Cluster(3)
    old = cluster.wait_for_leader()
    others = followers_of(cluster, old)
    cluster.partition(others, notice_s=notice_s)
    reads = []
    new = None
    for _ in range(100):
        reads.append(cluster.read(old, timeout_s=1.0))
        cluster.run(0.05)
        if new is None and cluster.leader() not in (old, None):
            new = cluster.wait_for_leader()
            assert cluster.apply(new, "unknown to the old leader").outcome is Outcome.APPLIED
    assert new is not None
    cluster.run(2.0)
    answered = [future for future in reads if future.exception() is None]
    assert len(answered) < len(reads)  # Cluster.read checks that those which were are not stale
    assert isinstance(reads[-1].exception(), Unavailable)


def test_new_leader_serves_reads_only_after_it_knows_the_commit_index() -> None:
    """Raft, section 8: its no-op has to be committed first."""
    cluster = Cluster(4)
    old = cluster.wait_for_leader()
    acknowledged = cluster.apply(old, "acknowledged").index
    cluster.crash(old)
    reads = []
    for _ in range(200):
        reads += [cluster.read(node, timeout_s=5.0) for node in cluster.alive()]
        cluster.run(0.005)
    for future in reads:
        assert cluster.result(future) >= acknowledged


def test_read_waits_through_an_election() -> None:
    cluster = Cluster(5)
    leader = cluster.wait_for_leader()
    reader = followers_of(cluster, leader)[0]
    cluster.crash(leader)
    cluster.run(0.003)
    future = cluster.read(reader, timeout_s=5.0)
    cluster.wait_for_leader()
    assert cluster.result(future, 1.0) > 0


def test_read_without_a_majority_ends_with_its_deadline() -> None:
    cluster = Cluster(6)
    leader = cluster.wait_for_leader()
    for node in followers_of(cluster, leader):
        cluster.crash(node)
    future = cluster.read(leader, timeout_s=0.5)
    cluster.run(0.6)
    assert isinstance(future.exception(), Unavailable)


def test_concurrent_reads_share_one_confirmation_round() -> None:
    cluster = Cluster(7)
    leader = cluster.wait_for_leader()
    follower = followers_of(cluster, leader)[0]
    cluster.run(0.02)
    before = cluster.messages
    reads = [cluster.read(follower) for _ in range(200)]
    for future in reads:
        cluster.result(future)
    assert cluster.messages - before < 40


def test_reads_are_retried_after_a_connection_breaks() -> None:
    cluster = Cluster(8)
    leader = cluster.wait_for_leader()
    follower, other = followers_of(cluster, leader)
    cluster.disconnect(leader, other, notice_s=0.05)
    cluster.disconnect(leader, follower, notice_s=0.05)
    reads = [cluster.read(node, timeout_s=5.0) for node in (leader, follower)]
    for future in reads:
        assert cluster.result(future) > 0


def test_leadership_confirmation_for_an_earlier_read_does_not_count_for_a_later_read() -> None:
    """Of five voters: what one said before a read began must not count for that read."""
    cluster = Cluster(31, voters=5)
    leader = cluster.wait_for_leader()
    others = [RaftNode(node.replica_id) for node in followers_of(cluster, leader)]
    cluster.partition([leader])
    raft, rounds = leader.group(), []
    for _ in range(2):
        cluster.read(leader)
        cluster.run(0.05)
        rounds.append(max(raft.reads._rounds))
    older, newer = rounds
    assert older < newer
    for node, number in ((others[0], older), (others[1], newer)):
        raft.reads.on_leadership_pong(node, {"term": raft.engine.current_term, "round": number})
    # Three voters confirmed the older round, only two the newer round.
    assert list(raft.reads._rounds) == [newer]
    raft.reads.on_leadership_pong(others[2], {"term": raft.engine.current_term, "round": newer})
    assert not raft.reads._rounds


def test_follower_read_succeeds_without_the_third_voter() -> None:
    cluster = Cluster(32)
    leader = cluster.wait_for_leader()
    follower, other = followers_of(cluster, leader)
    index = cluster.apply(leader, "acknowledged").index
    cluster.crash(other)
    raft = leader.group()
    asked = raft.reads._last_round
    assert cluster.result(cluster.read(follower)) >= index
    assert raft.reads._last_round == asked + 1
    assert not raft.reads._rounds


def test_followers_read_index_request_confirms_leadership_only_for_that_followers_reads() -> None:
    """Another replica's reads, and the leader's own, may have begun after it was sent."""
    cluster = Cluster(33)
    leader = cluster.wait_for_leader()
    follower, other = (RaftNode(node.replica_id) for node in followers_of(cluster, leader))
    cluster.apply(leader, "acknowledged")
    cluster.partition([leader], notice_s=60.0)  # it believes in its connections
    raft, term = leader.group(), leader.group().engine.current_term
    own = cluster.read(leader, timeout_s=60.0)
    cluster.run(0.01)
    raft.reads.on_read_index_request(follower, {"read_id": 1, "term": term, "changes_after": 0})
    raft.reads.on_read_index_request(
        other, {"read_id": 2, "term": term - 1, "changes_after": 0}
    )  # says nothing of now
    raft.reads.advance_reads()
    waiting = [request for round_ in raft.reads._rounds.values() for request in round_.requests]
    assert [(q.node, q.read_id) for q in waiting] == [(None, 0), (other, 2)]  # and no `follower`
    assert not own.done()


def test_read_index_request_and_reply_from_one_voter_confirm_the_leader_only_once() -> None:
    cluster = Cluster(34, voters=5)
    leader = cluster.wait_for_leader()
    asker, other, *_ = (RaftNode(node.replica_id) for node in followers_of(cluster, leader))
    cluster.partition([leader], notice_s=60.0)
    raft, term = leader.group(), leader.group().engine.current_term
    raft.reads.on_read_index_request(asker, {"read_id": 1, "term": term, "changes_after": 0})
    raft.reads.advance_reads()
    (number,) = raft.reads._rounds
    raft.reads.on_leadership_pong(asker, {"term": term, "round": number})  # the same voter
    assert number in raft.reads._rounds
    raft.reads.on_leadership_pong(other, {"term": term, "round": number})
    assert number not in raft.reads._rounds


def test_late_read_index_reply_still_completes_the_read() -> None:
    cluster = Cluster(3)
    leader = cluster.wait_for_leader()
    index = cluster.apply(leader, "before").index
    for tenths in range(1, 7):  # a sudden delay would look like silence
        cluster.delay_s = (tenths / 10, tenths / 10)
        cluster.run(1.0)
    assert cluster.result(cluster.read(followers_of(cluster, leader)[0])) >= index


@pytest.mark.parametrize("leader_lists", [True, False])
def test_partial_read_on_a_lagging_replica_reports_what_its_missing_entries_change(
    monkeypatch, leader_lists
) -> None:
    monkeypatch.setattr(lacked_changes, "_ENTRIES_MAX", 2)
    if not leader_lists:
        monkeypatch.setattr(read_index, "list_changes", lambda *_: ({}, 0))
    cluster = Cluster(4)
    cluster.pack_fetch_fails = 1.0
    leader = cluster.wait_for_leader()
    late, other = followers_of(cluster, leader)
    for node in (leader, other):
        node.disk.packs.add(b"p")
    for command in ("earlier", Command("large", (b"p",)), "a", "b", "c"):
        cluster.apply(leader, command)
    cluster.run(0.5)

    def lag():
        [read] = late.host.read_indexes([1], 2.0, partial=[1])
        cluster.poke(late)
        cluster.result(read.future)
        return read.lag

    assert lag().scopes == ({"large", "a", "b", "c"} if leader_lists else {"*"})
    with pytest.raises(Unavailable, match=r"^this replica is too far behind"):
        cluster.result(cluster.read(late))
    cluster.pack_fetch_fails = 0.0
    cluster.run(2.0)
    assert lag() is None

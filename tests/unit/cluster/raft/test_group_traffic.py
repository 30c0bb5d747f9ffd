"""What a write and a read cost in messages, and that nobody who waits pays for what was saved."""

from collections.abc import Sequence

import pytest
from support.raft.raft_cluster import Cluster, Node

from quorepo.cluster.raft.group import RaftGroup
from quorepo.internal.v1 import peer_pb2


def at_rest(seed: int) -> tuple[Cluster, Node, list[Node]]:
    cluster = Cluster(seed)
    leader = cluster.wait_for_leader()
    cluster.run(0.5)
    return cluster, leader, [node for node in cluster.alive() if node is not leader]


def test_followers_apply_a_write_soon_even_without_a_local_waiter() -> None:
    cluster, leader, followers = at_rest(1)
    index = cluster.apply(leader, "unawaited").index
    assert all(node.group().engine.applied_index < index for node in followers)
    cluster.run(0.3)
    assert all(node.group().engine.applied_index >= index for node in followers)


def test_a_follower_that_proposed_applies_at_once() -> None:
    cluster, _, followers = at_rest(2)
    started = cluster.now
    for number in range(10):
        cluster.apply(followers[0], f"c{number}")
    assert cluster.now - started < 10 * 0.02  # four ways of 2 ms, and 5 ms of apply


def test_follower_read_gets_the_newest_writes_without_waiting_for_a_heartbeat() -> None:
    cluster, leader, followers = at_rest(3)
    waited = 0.0
    for number in range(10):
        index = cluster.apply(leader, f"c{number}").index
        started = cluster.now
        assert cluster.result(cluster.read(followers[0])) >= index
        waited += cluster.now - started
    assert waited < 10 * 0.02


def test_writes_in_a_row_cost_two_messages_for_each_follower() -> None:
    """An append and its answer; the commit index comes with the next append."""
    cluster, leader, followers = at_rest(4)
    cluster.apply(leader, "first")
    before, started = cluster.messages, cluster.now
    for number in range(50):
        cluster.apply(leader, f"c{number}")
    heartbeats = (cluster.now - started) / cluster.config.heartbeat_interval_s + 1
    assert cluster.messages - before <= 2 * len(followers) * (50 + heartbeats)


def test_commit_index_notice_gets_no_reply() -> None:
    cluster, _, followers = at_rest(10)
    cluster.apply(followers[0], "first")
    before, started = cluster.messages, cluster.now
    for number in range(20):
        cluster.apply(followers[0], f"c{number}")
    heartbeats = (cluster.now - started) / cluster.config.heartbeat_interval_s + 1
    # There and back with the proposal, an append and its answer for each follower, and the word
    # that it is committed for the one that waits.
    assert cluster.messages - before <= 7 * 20 + 2 * len(followers) * heartbeats


def test_leader_read_is_confirmed_by_only_one_of_two_followers() -> None:
    cluster, leader, _ = at_rest(5)
    before = cluster.messages
    cluster.result(cluster.read(leader))
    assert cluster.messages - before <= 2


@pytest.mark.parametrize("number", [0, 1])
def test_leader_read_is_quickly_confirmed_by_another_follower_if_one_is_silent(number: int) -> None:
    cluster, leader, followers = at_rest(6)
    silent = followers.pop(number)
    cluster.partition([leader, *followers], [silent], notice_s=60.0)
    started = cluster.now
    cluster.result(cluster.read(leader))
    assert cluster.now - started < 0.05


def count_turns(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    turns: list[float] = []
    turn = RaftGroup.turn

    def counted(group: RaftGroup, now: float) -> None:
        turns.append(now)
        turn(group, now)

    monkeypatch.setattr(RaftGroup, "turn", counted)
    return turns


def test_read_runs_no_full_engine_step_on_any_node(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, followers = at_rest(12)
    index = cluster.apply(leader, "first").index
    cluster.run(0.5)
    turns = count_turns(monkeypatch)
    assert [cluster.result(cluster.read(node)) for node in (leader, *followers)] == [index] * 3
    assert not turns


def test_idle_group_sends_heartbeats_without_a_full_engine_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, leader, _ = at_rest(7)
    turns = count_turns(monkeypatch)
    before = cluster.messages
    cluster.run(3 * cluster.config.leader_fallback_timeout_s)
    assert not turns
    assert cluster.messages > before
    assert leader.group().engine.is_leader  # it heard them all the same


def test_querying_log_sizes_runs_no_full_raft_engine_step(monkeypatch: pytest.MonkeyPatch) -> None:
    _, leader, _ = at_rest(7)
    turns = count_turns(monkeypatch)
    extents = leader.host.extents()
    leader.host.step()
    assert extents.result(0)
    assert not turns


def test_partitioned_idle_leader_steps_down() -> None:
    cluster, leader, followers = at_rest(9)
    cluster.partition([leader], followers, notice_s=60.0)
    cluster.run(1.1 * cluster.config.leader_fallback_timeout_s)
    assert not leader.group().engine.is_leader


def test_idle_replica_reports_low_disk_space(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, (follower, _) = at_rest(11)
    assert follower.host is not None
    assert leader.host is not None
    monkeypatch.setattr(follower.group().engine.space, "low", lambda: True)
    follower.host.space_changed()
    cluster.run(0.2)
    for host in (follower.host, leader.host):
        low = [replica.replica_id for replica in host.status(1).replicas if replica.disk_low]
        assert low == [follower.replica_id]


def test_heartbeats_of_all_groups_of_a_leader_share_one_frame(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    groups = (0, 1, 2)
    cluster = Cluster(8, groups=groups)
    leader = cluster.wait_for_leader(0)
    for group in groups[1:]:
        host = cluster.wait_for_leader(group).host
        assert host is not None
        host.transfer_leadership(group, leader.replica_id)
    cluster.run_until(lambda: all(cluster.leader(group) is leader for group in groups))
    cluster.run(1.0)
    frames: list[list[int]] = []
    send = leader.send

    def noted(to_replica: str, messages: Sequence[peer_pb2.GroupMessage]) -> None:
        frames.append([message.group for message in messages])
        send(to_replica, messages)

    monkeypatch.setattr(leader, "send", noted)
    cluster.run(1.0)
    assert all(sorted(frame) == list(groups) for frame in frames)
    heartbeats = 1.0 / cluster.config.heartbeat_interval_s
    assert len(frames) == pytest.approx(2 * heartbeats, abs=2)  # to two followers

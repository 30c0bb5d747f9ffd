"""An entry's time is what a majority's clocks say, whoever leads: log time never goes back, and one
clock that is far ahead would end every retention."""

import pytest
from support.raft.raft_cluster import Cluster, Node, voter

from quorepo.cluster.raft.interface import Outcome

DAY_S = 24 * 3600
SLACK_S = 1.5


def begin(seed: int, *, voters: int = 3) -> tuple[Cluster, Node, list[Node]]:
    cluster = Cluster(seed, voters=voters)
    leader = cluster.wait_for_leader()
    cluster.run(0.5)
    return cluster, leader, [node for node in cluster.alive() if node is not leader]


def off_by_s(cluster: Cluster, node: Node) -> float:
    """How far log time is from the right one after a write."""
    index = cluster.apply(node, f"written at {cluster.now}").index
    return max(entry.time_ms for entry in node.disk.state[1][:index]) / 1000 - cluster.now


@pytest.mark.parametrize("step_s", [15 * DAY_S, -15 * DAY_S, 3600, -3600])
@pytest.mark.parametrize("voters", [3, 5])
def test_a_clock_that_jumps_on_the_leader_does_not_move_log_time(step_s: int, voters: int) -> None:
    cluster, leader, _ = begin(1, voters=voters)
    leader.clock_step_s = step_s
    for _ in range(5):
        assert abs(off_by_s(cluster, leader)) < SLACK_S
        cluster.run(0.3)
    assert cluster.leader() is leader


def test_leader_clock_jump_does_not_move_log_time_while_a_voter_is_down() -> None:
    cluster, leader, others = begin(2)
    cluster.crash(others[0])
    leader.clock_step_s = 15 * DAY_S
    assert abs(off_by_s(cluster, leader)) < SLACK_S


@pytest.mark.parametrize("step_s", [15 * DAY_S, -15 * DAY_S])
def test_a_clock_that_jumps_on_a_follower_changes_nothing(step_s: int) -> None:
    cluster, leader, others = begin(3)
    others[0].clock_step_s = step_s
    cluster.run(0.5)
    assert abs(off_by_s(cluster, leader)) < SLACK_S


@pytest.mark.parametrize("step_s", [15 * DAY_S, -3600])
def test_a_new_leader_whose_clock_is_off_begins_with_the_right_time(step_s: int) -> None:
    cluster, leader, others = begin(4)
    others[0].clock_step_s = step_s
    assert leader.host is not None
    leader.host.transfer_leadership(1, others[0].replica_id)
    cluster.poke(leader)
    cluster.run_until(lambda: cluster.leader() is others[0])
    assert abs(off_by_s(cluster, cluster.wait_for_leader())) < SLACK_S


def test_log_time_catches_up_at_once_after_the_cluster_was_off_for_a_week() -> None:
    cluster, _, _ = begin(5)
    for node in cluster.alive():
        cluster.crash(node)
    cluster.run(7 * DAY_S)
    for node in cluster.nodes.values():
        cluster.restart(node)
    leader = cluster.wait_for_leader()
    assert abs(off_by_s(cluster, leader)) < SLACK_S
    assert leader.disk.state[1][-2].time_ms / 1000 > cluster.now - 60  # of its own no-op


def test_log_time_catches_up_after_all_machines_were_suspended() -> None:
    """Their clocks jump, their monotonic clocks have stood still, and no process was ended."""
    cluster, leader, others = begin(6)
    for node in (leader, *others):
        node.clock_step_s = 7 * DAY_S
    cluster.run(2 * cluster.config.heartbeat_interval_s)
    assert abs(off_by_s(cluster, leader) - 7 * DAY_S) < SLACK_S


def test_a_single_voter_trusts_its_clock() -> None:
    cluster, leader, _ = begin(8, voters=1)
    leader.clock_step_s = 15 * DAY_S
    assert abs(off_by_s(cluster, leader) - 15 * DAY_S) < SLACK_S


def test_log_time_jumps_only_if_the_clocks_of_both_voters_jump() -> None:
    cluster, leader, others = begin(9, voters=2)
    leader.clock_step_s = 15 * DAY_S
    assert abs(off_by_s(cluster, leader)) < SLACK_S
    others[0].clock_step_s = 15 * DAY_S
    cluster.run(0.5)
    assert abs(off_by_s(cluster, leader) - 15 * DAY_S) < SLACK_S


def test_leader_clock_jump_does_not_move_log_time_when_the_only_other_voter_was_never_heard() -> (
    None
):
    """Its own clock alone would count once the other one is back (seed 880141630145)."""
    cluster, silent, others = begin(10)
    for node in (silent, *others):
        cluster.crash(node)
    for node in others:
        cluster.restart(node)
    leader = cluster.wait_for_leader()
    (elector,) = (node for node in others if node is not leader)
    leader.clock_step_s = 15 * DAY_S
    replicas = [
        voter(replica.replica_id, votes=replica.replica_id != elector.replica_id)
        for replica in cluster.founding.replicas
    ]
    cluster.change(leader, replicas)
    cluster.run_until(lambda: leader.group().engine.other_voters != {elector.group().engine.me})
    waiting = cluster.propose(leader, "with a voter that was never heard")
    cluster.run(0.3)
    assert waiting.verdict is None
    cluster.restart(silent)
    cluster.run_until(lambda: waiting.verdict is not None)
    assert waiting.verdict is not None
    assert waiting.verdict.outcome is Outcome.APPLIED
    assert max(entry.time_ms for entry in leader.disk.state[1]) / 1000 - cluster.now < SLACK_S

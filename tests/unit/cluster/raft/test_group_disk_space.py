"""A group whose disks are full: nothing is accepted that could not be stored, and it goes on when
there is room again."""

import dataclasses

from support.raft.raft_cluster import Cluster, Node

from quorepo.cluster.raft.interface import Outcome, Proposal


@dataclasses.dataclass
class Space:
    """DiskSpace, as a test says."""

    is_low: bool = False
    is_full: bool = False

    def low(self) -> bool:
        return self.is_low

    def full(self) -> bool:
        return self.is_full


def with_spaces(seed: int) -> tuple[Cluster, list[Node], list[Space]]:
    """Three nodes and the room on their disks, the leader's first."""
    cluster = Cluster(seed)
    leader = cluster.wait_for_leader()
    nodes = [leader, *(node for node in cluster.alive() if node is not leader)]
    spaces = [Space() for _ in nodes]
    for node, space in zip(nodes, spaces, strict=True):
        node.group().engine.space = space
    return cluster, nodes, spaces


def is_refused(verdict: Proposal) -> bool:
    return (verdict.outcome, verdict.reason) == (Outcome.NOT_APPLIED, "disk-full")


def test_leader_below_its_disk_reserve_refuses_proposals_until_space_is_freed() -> None:
    cluster, (leader, follower, _), (space, *_) = with_spaces(1)
    space.is_low = True
    last_index = leader.group().log.last_index
    assert is_refused(cluster.apply(leader, "here"))
    assert is_refused(cluster.apply(follower, "forwarded"))
    assert leader.group().log.last_index == last_index
    space.is_low = False
    assert cluster.apply(leader, "with room").outcome is Outcome.APPLIED
    cluster.run(1.0)
    cluster.check_at_rest()


def test_leader_refuses_proposals_while_a_majority_of_the_disks_is_full() -> None:
    cluster, (leader, *_), (_, *others) = with_spaces(2)
    for space in others:
        space.is_full = True
    cluster.run(0.5)
    assert is_refused(cluster.apply(leader, "for itself only"))
    others[0].is_full = False
    cluster.run(0.5)
    assert cluster.apply(leader, "for two").outcome is Outcome.APPLIED
    others[1].is_full = False
    cluster.run(1.0)
    cluster.check_at_rest()


def test_follower_with_a_full_disk_appends_nothing_until_space_is_freed() -> None:
    cluster, (leader, follower, _), (_, space, _) = with_spaces(3)
    cluster.run(0.5)
    last_index = follower.group().log.last_index
    space.is_full = True
    assert cluster.apply(leader, "by the others").outcome is Outcome.APPLIED
    cluster.run(1.0)
    assert follower.group().log.last_index == last_index
    assert leader.group().replication.progress[follower.group().engine.me].disk_full
    assert cluster.leader() is leader  # it was heard all the time
    space.is_full = False
    cluster.run(1.0)
    cluster.check_at_rest()


def test_command_that_frees_space_is_accepted_down_to_half_of_the_reserve() -> None:
    cluster, (leader, follower, _), spaces = with_spaces(4)
    for space in spaces:
        space.is_low = True
    assert is_refused(cluster.apply(leader, "push"))
    assert cluster.apply(leader, "purge here").outcome is Outcome.APPLIED
    assert cluster.apply(follower, "purge forwarded").outcome is Outcome.APPLIED

    spaces[0].is_full = True
    assert is_refused(cluster.apply(leader, "purge below half"))

"""The elections that several nodes remember become one list."""

from quorepo.cluster.raft.interface import ELECTIONS_KEPT
from quorepo.cluster.status_messages import merge_peers
from quorepo.internal.v1 import core_pb2


def remembers(node, times_ms):
    """`times_ms`: by term."""
    status = core_pb2.CoreStatus(node=node, replica_id=f"{node}@1")
    group = status.groups.add(group=1)
    for term, time_ms in times_ms.items():
        group.elections.add(term=term, leader=f"winner-{term}", time_ms=time_ms)
    return status


def joined(own, *peers):
    merge_peers(own, peers)
    return [(one.term, one.leader, one.time_ms) for one in own.groups[0].elections]


def test_restarted_node_gets_past_elections_and_their_times_from_its_peers():
    found = joined(remembers("n1", {4: 900}), remembers("n2", {4: 500, 2: 100}))
    assert found == [(4, "winner-4", 500), (2, "winner-2", 100)]


def test_only_the_newest_elections_are_reported():
    odd, even = (dict.fromkeys(range(first, 25, 2), 1) for first in (1, 2))
    found = joined(remembers("n1", odd), remembers("n2", even))
    assert [term for term, _, _ in found] == list(range(24, 24 - ELECTIONS_KEPT, -1))

"""Finds slow and unstable links, lagging nodes and misplaced leaders in a status."""

import math
from collections.abc import Iterator, Sequence

from quorepo.cluster.members.fitness import Sign
from quorepo.cluster.members.lag import LAG_MS_MAX
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.distances import RoundTrips, majority_distances_ms
from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.problem import Problem
from quorepo.v1 import cluster_pb2

_LONG_MS = 500
_FAR_MS = 50  # a leader is far if it needs this much more than twice the best voter's round trip


def slow_links(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields a problem for each slow link, however many of its ends report it."""
    leaders = {group.leader for group in status.groups}
    found: dict[tuple[str, ...], Problem] = {}
    for node in status.nodes:
        for link in node.condition.links:
            ends = sorted((node.name, link.peer))
            named = " and ".join(f"{end} (a leader)" if end in leaders else end for end in ends)
            what = f"the link between {named} has a round trip of {link.round_trip_ms:.0f} ms"
            step = f"check the network between {' and '.join(ends)}, and the load on both"
            if link.narrow_bytes_per_s:
                what += (
                    f", and a recent copy to {link.peer} ran at only "
                    f"{link.narrow_bytes_per_s * 8 / 1e6:.1f} Mbit/s"
                )
                step += f", and the disk of {link.peer}"
                found[*ends] = Problem(Kind.LINK_SLOW, "warning", what, step)
            elif link.slow:
                what += ", more than raft.election_timeout_s_min"
                step += "; if the distance is the cause, raise the [raft] timeouts on every node"
                found.setdefault(tuple(ends), Problem(Kind.LINK_SLOW, "warning", what, step))
            elif link.round_trip_ms >= _LONG_MS:
                found.setdefault(tuple(ends), Problem(Kind.LINK_LONG, "info", what, step))
    yield from found.values()


def unstable_links(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields a problem for each link that keeps breaking, however many of its ends report it."""
    # A node that waits for its disk reads nothing, so its peers reconnect.
    stalled = {node.name for node in status.nodes if node.condition.write_stalled_ms}
    links = {
        " and ".join(sorted((node.name, peer)))
        for node in status.nodes
        for peer in node.condition.unstable_peers
        if not stalled & {node.name, peer}
    }
    for ends in sorted(links):
        yield Problem(
            Kind.LINK_UNSTABLE,
            "warning",
            f"the link between {ends} keeps breaking",
            f'search the logs of {ends} for "lost the direct connection" and "peer not connected", '
            "which give the cause; check the network between them, and the load on both. Do not "
            "stop another node meanwhile",
        )


def lagging_nodes(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields the nodes that apply commits late, unless another problem already gives the cause."""
    for node in status.nodes:
        condition = node.condition
        is_explained = (
            condition.disk_full
            or condition.write_stalled_ms
            or node.phase != NodePhase.SERVING
            or not {Sign.APPLY_STALLED, Sign.PACKS_STALLED}.isdisjoint(condition.unfit)
        )
        if condition.lag_ms < LAG_MS_MAX or is_explained:
            continue
        leaders = sorted({group.leader for group in status.groups} - {node.name, ""})
        links = "".join(f"the link between {leader} and {node.name}, " for leader in leaders)
        yield Problem(
            Kind.NODE_SLOW,
            "warning",
            f"{node.name} has not applied what was committed {condition.lag_ms / 1000:.0f} s ago: "
            f"requests there may wait; it {copy_text(node)}",
            f"after a large push, it catches up automatically. Otherwise check {links}the disk of "
            f"{node.name} and its load",
        )


def copy_text(node: cluster_pb2.NodeStatus) -> str:
    """Returns a phrase that says whether a lagging node is still receiving files."""
    return "is copying files steadily" if node.condition.copying else "is receiving no files"


def misplaced_leader(
    group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields a health problem if a group's leader is not one of the configured preferred leaders,
    or has long round trips to the majority.
    """
    nodes = {node.name: node for node in status.nodes}
    leader = group.leader
    voters = [replica.node for replica in group.replicas if replica.votes]
    if leader not in voters or leader not in nodes:
        return

    preferred = nodes[leader].condition.preferred_leaders
    if preferred and leader not in preferred:
        yield _not_preferred(leader, preferred, voters)
        return

    candidates = _fit_to_lead(group, status)
    if preferred:
        candidates = [name for name in candidates if name in preferred]

    distances = majority_distances_ms(voters, round_trips(status))
    best = min(candidates, key=distances.__getitem__, default=leader)
    if 2 * distances[best] + _FAR_MS < distances[leader] < math.inf:
        yield Problem(
            Kind.LEADER_MISPLACED,
            "warning",
            f"the leader {leader} is {distances[leader]:.0f} ms away from a majority, {best} only "
            f"{distances[best]:.0f} ms: requests at every node wait for the links of {leader}",
            f"quorepo cluster transfer-leader --to {best}; to make this permanent, set "
            "cluster.preferred_leaders",
        )


def _not_preferred(leader: str, preferred: Sequence[str], voters: Sequence[str]) -> Problem:
    """Returns the problem that no preferred node leads; a warning if none of them is a voter."""
    what = f"{leader} is the leader, but cluster.preferred_leaders names {', '.join(preferred)}"
    if set(preferred) & set(voters):
        step = "leadership moves automatically once a preferred node is healthy and caught up"
        return Problem(Kind.LEADER_MISPLACED, "info", what, step)

    step = f"name a voter ({', '.join(voters)}) there, and restart one node at a time"
    return Problem(Kind.LEADER_MISPLACED, "warning", what, step)


def _fit_to_lead(
    group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse
) -> list[str]:
    """Returns the group's voters that may lead and are healthy."""
    healthy = {
        node.name
        for node in status.nodes
        if node.ready and not (node.condition.disk_lacks or node.condition.unfit)
    }
    return [r.node for r in group.replicas if r.votes and r.may_lead and r.node in healthy]


def round_trips(status: cluster_pb2.GetStatusResponse) -> RoundTrips:
    """Returns the round-trip times between nodes in milliseconds, keyed by (node, peer)."""
    return {
        (node.name, link.peer): link.round_trip_ms
        for node in status.nodes
        for link in node.condition.links
    }

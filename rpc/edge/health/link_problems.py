"""The health problems of broken network links between nodes. Must not count votes."""

import dataclasses
import itertools
from collections.abc import Iterator

from quorepo.cluster.members.links import Links
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.state.levels import is_too_old
from quorepo.rpc.edge.health.problem import Problem
from quorepo.rpc.edge.members.state_problems import returning_from_repair
from quorepo.v1 import cluster_pb2

_DOCTOR = "run quorepo doctor --config FILE on both nodes"


def links_of(status: cluster_pb2.GetStatusResponse) -> Links:
    """Returns the state of the network links between the nodes, including those that the answering
    node has just lost.
    """
    links = _reported(status)
    lost = {(status.answered_by, peer) for peer in _unconnected(status)}
    return dataclasses.replace(links, broken=links.broken | lost)


def is_cut_off(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether `node` is partitioned from the answering node: none of its processes respond
    here, but another node reaches it.
    """
    is_silent = not (node.reachable or node.HasField("condition"))
    return is_silent and any(
        link.peer == node.name
        for other in status.nodes
        if other.name != status.answered_by and node.name not in other.condition.silent_peers
        for link in other.condition.links
    )


def broken_links(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields a problem for each broken link between two nodes that take part in Raft."""
    reported, asked = _reported(status), status.answered_by
    unconnected = _unconnected(status)
    returning = returning_from_repair(status.nodes)

    for one, other in itertools.combinations(_taking_part(status, reported), 2):
        directions = [pair for pair in ((one, other), (other, one)) if pair in reported.broken]
        peer = other if one == asked else one

        if len(directions) == 2:
            what = f"the link between {one} and {other} is down in both directions"
            step = f"check the network between {one} and {other}, and the peer port on both"
        elif directions:
            ((caller, called),) = directions
            what = f"{caller} cannot connect to {called}, although both are running"
            step = f"check that the firewalls let {caller} connect to the peer port of {called}"
        elif asked in (one, other) and peer in unconnected:
            what = f"{asked} has no connection to {peer}, although {peer} is running"
            step = "check that the peer port is open both ways"
        else:
            continue

        step += f", and that their certificates are from the same CA: {_DOCTOR}"
        if names := " and ".join(name for name in (one, other) if name in returning):
            step = f"wait a minute, in case {names} restarts after a repair; if this lasts, {step}"
        yield Problem(Kind.DISCONNECTED, "warning", what, step)


def _reported(status: cluster_pb2.GetStatusResponse) -> Links:
    return Links.of({node.name: node.condition for node in status.nodes})


def _unconnected(status: cluster_pb2.GetStatusResponse) -> set[str]:
    """Returns the nodes that respond to the reporting node, but have no Raft connection with it."""
    replicas = (replica for group in status.groups for replica in group.replicas)
    return {r.node for r in replicas if r.reachable and not r.connected} - {status.answered_by}


def _taking_part(status: cluster_pb2.GetStatusResponse, links: Links) -> list[str]:
    """Returns the members that can take part in Raft. The links of the others are down anyway."""
    out_of_service = {node.name for node in status.nodes if node.problem or is_too_old(node.level)}
    running = {
        replica.node
        for group in status.groups
        for replica in group.replicas
        if replica.reachable or replica.node in (status.answered_by, *links.running)
    }
    return sorted(running - out_of_service)

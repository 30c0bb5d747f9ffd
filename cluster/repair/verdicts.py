"""Decides from the members' reports who is right, and who may repair. Pure functions."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.internal.v1 import core_pb2

Totals = Mapping[int, bytes]  # by log index


class Peer(NamedTuple):
    """Another member, and the status that it has reported."""

    address: PeerAddress
    status: core_pb2.CoreStatus

    @property
    def node(self) -> str:
        return self.status.node

    def state(self, group: int) -> core_pb2.CoreState:
        """Returns its report on one state; an empty one from an older or a starting node."""
        reports = (state for state in self.status.condition.states if state.group == group)
        return next(reports, core_pb2.CoreState())


@dataclasses.dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing this replica's totals with those of its peers."""

    differing: list[str]  # the peers with another total at the newest common index
    uncompared: list[str]  # the peers without a common index
    is_confirmed: bool  # a majority of the voters has this replica's total
    outvoted_by: list[str]  # a majority of the voters that has one other total


def is_majority(nodes: Iterable[str], voters: Collection[str]) -> bool:
    """Returns whether the nodes include more than half of all voters."""
    return 2 * len(set(nodes).intersection(voters)) > len(voters)


def compare(
    node: str, own: Totals, peers: Mapping[str, Totals], voters: Collection[str]
) -> Comparison:
    """Compares the totals of the replica on `node` with those of its peers."""
    agreeing, differing, uncompared = {}, [], []
    for name, totals in sorted(peers.items()):
        newest = max((index for index in totals if index in own), default=None)
        if newest is None:
            uncompared.append(name)
        elif totals[newest] == own[newest]:
            agreeing[name] = newest
        else:
            differing.append(name)

    opponents = {name: peers[name] for name in differing if name in voters}
    outvoted_by = _majority_against(own, opponents, voters)

    # A peer that has not reached a difference agrees with both sides, and so confirms neither.
    disputed_at = max((_first_difference(own, totals) for totals in opponents.values()), default=0)
    witnesses = [name for name, index in agreeing.items() if index >= disputed_at]
    return Comparison(differing, uncompared, is_majority([node, *witnesses], voters), outvoted_by)


def _first_difference(own: Totals, other: Totals) -> int:
    return min(index for index, total in other.items() if own.get(index, total) != total)


def _majority_against(
    own: Totals, opponents: Mapping[str, Totals], voters: Collection[str]
) -> list[str]:
    """Returns the voters that agree with each other, but not with `own`, if they are a majority."""
    for index in sorted(own, reverse=True) if opponents else ():
        by_total = collections.defaultdict(list)
        for name, totals in opponents.items():
            if totals.get(index, own[index]) != own[index]:
                by_total[totals[index]].append(name)

        for names in by_total.values():
            if is_majority(names, voters):
                return names
    return []


def sound_peers(peers: Iterable[Peer], group: int, outvoted_by: Collection[str]) -> list[Peer]:
    """Returns the peers from which a state may be replaced, the most advanced first."""
    sound = [
        peer
        for peer in peers
        if _is_sound(peer.state(group)) and (peer.node in outvoted_by or not outvoted_by)
    ]
    return sorted(sound, key=lambda peer: -peer.state(group).applied_index)


def can_do_without(node: str, version: str, peers: Sequence[Peer]) -> bool:
    """Returns whether recurring damage may stop a node: all other voters are sound, serve, run the
    same version, and form a majority. Otherwise the cause may be a bug, or the node is needed."""
    healthy = {
        peer.node
        for peer in peers
        if peer.status.phase == NodePhase.SERVING
        and peer.status.version == version
        and all(_is_sound(peer.state(group.group)) for group in peer.status.groups)
    }
    views = [
        {replica.node for replica in group.replicas if replica.votes}
        for peer in peers
        for group in peer.status.groups
    ]
    return bool(views) and all(
        voters - {node} <= healthy and is_majority(healthy, voters) for voters in views
    )


def _is_sound(state: core_pb2.CoreState) -> bool:
    return state.confirmed and not state.damage and not state.differs_from

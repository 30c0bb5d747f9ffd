"""Decides from the members' checksum reports which states are correct, and which may serve as the
source of a repair.

Pure functions.

No state is replaced from a worse one. Only a majority of independent witnesses condemns a state
that passes its own checks, and only a confirmed state that nobody disputes is a source.
"""

import collections
import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1 import core_pb2

if TYPE_CHECKING:  # `quorepo status` imports this module, and needs no certificates
    from quorepo.cluster.peer.clients import PeerAddress

Totals = Mapping[int, bytes]  # by log index
States = Mapping[str, core_pb2.CoreState]  # the reports on one group, by node


class Peer(NamedTuple):
    """Another member, and the status that it has reported."""

    address: PeerAddress
    status: core_pb2.CoreStatus

    @property
    def node(self) -> str:
        return self.status.node

    def state(self, group: int) -> core_pb2.CoreState:
        """Returns the peer's report on one group's state; empty for an older or a starting node."""
        reports = (state for state in self.status.condition.states if state.group == group)
        return next(reports, core_pb2.CoreState())


@dataclasses.dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing this replica's state checksums with those of its peers."""

    differing: list[str]  # the peers with another total at the newest common index
    uncompared: list[str]  # the peers without a common index
    is_confirmed: bool  # enough voters have this replica's total
    outvoted_by: list[str]  # a majority of the voters that has one other total
    opponents: list[str]  # the voters that differ, if this replica is neither of the two


def is_majority(nodes: Iterable[str], voters: Collection[str]) -> bool:
    """Returns whether the nodes include more than half of all voters."""
    return 2 * len(set(nodes).intersection(voters)) > len(voters)


def compare(node: str, states: States, voters: Collection[str]) -> Comparison:
    """Compares the checksums of the state on `node` with those of the other members.

    `states` has those of all that answer.
    """
    own = states[node]
    peers = _comparable_peers(node, states)
    agreeing, differing, uncompared = _match_totals(own.totals, peers)

    against = {name: peers[name].totals for name in differing if name in voters}
    witnesses = {name: totals for name, totals in against.items() if _is_witness(peers[name], own)}
    if outvoted_by := _majority_against(own.totals, witnesses, voters):
        return Comparison(differing, uncompared, False, outvoted_by, [])

    # A peer that has not reached a difference agrees with both sides, and so confirms neither.
    disputed_at = max((_first_difference(own.totals, one) for one in against.values()), default=0)
    equal = {node, *(name for name, index in agreeing.items() if index >= disputed_at)}
    if _is_confirmed(own, states, equal, differing, voters):
        return Comparison(differing, uncompared, True, [], [])

    still_open = set(uncompared).intersection(own.differs_from, voters)
    return Comparison(differing, uncompared, False, [], sorted({*against, *still_open}))


def _comparable_peers(node: str, states: States) -> States:
    """Returns the other undamaged states whose checksums are comparable with those on `node`."""
    if not states[node].totals:
        return {}
    return {
        name: state
        for name, state in sorted(states.items())
        if name != node and state.sums_version == SUMS_VERSION and not state.damage
    }


def _match_totals(own: Totals, peers: States) -> tuple[dict[str, int], list[str], list[str]]:
    """Compares each peer at the newest common index. Returns those that agree, with that index;
    those that differ; and those without a common index."""
    agreeing, differing, uncompared = {}, [], []
    for name, state in peers.items():
        newest = max((index for index in state.totals if index in own), default=None)
        if newest is None:
            uncompared.append(name)
        elif state.totals[newest] == own[newest]:
            agreeing[name] = newest
        else:
            differing.append(name)
    return agreeing, differing, uncompared


def _is_witness(state: core_pb2.CoreState, own: core_pb2.CoreState) -> bool:
    """Returns whether a state counts for or against `own`. A copy only repeats its source, and
    an accepted state may be such a copy. They count only where they are better anyway."""
    return not (state.copied or state.accepted) or (state.confirmed and not own.confirmed)


def _is_confirmed(
    own: core_pb2.CoreState,
    states: States,
    equal: Collection[str],
    differing: Iterable[str],
    voters: Collection[str],
) -> bool:
    """Returns whether `own` has a majority, or no voter is left that could have better rows."""
    if is_majority((name for name in equal if _is_witness(states[name], own)), voters):
        return True

    # Damaged voters may have the right value of a row that is wrong here. Only the operator may
    # give that up, and not while a learner has a confirmed state that can repair them.
    may_overrule = own.accepted and not any(states[name].confirmed for name in differing)
    overruled = {name for name, state in states.items() if state.damage and may_overrule}
    return bool(voters) and overruled.union(equal).issuperset(voters)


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


def healthy_peers(peers: Iterable[Peer], group: int, outvoted_by: Collection[str]) -> list[Peer]:
    """Returns the healthy peers whose snapshot may replace a damaged state, the most up-to-date
    first.
    """
    sound = [
        peer
        for peer in peers
        if is_healthy(peer.state(group)) and (peer.node in outvoted_by or not outvoted_by)
    ]
    return sorted(sound, key=lambda peer: -peer.state(group).applied_index)


def may_stop_node(node: str, version: str, peers: Sequence[Peer]) -> bool:
    """Returns whether a node with recurring damage may be stopped: all other voters are healthy,
    serving, on the same version, and a majority.

    Otherwise the cause may be a bug, or the node is needed.
    """
    healthy = {
        peer.node
        for peer in peers
        if peer.status.phase == NodePhase.SERVING
        and peer.status.version == version
        and all(is_healthy(peer.state(group.group)) for group in peer.status.groups)
    }
    views = [
        {replica.node for replica in group.replicas if replica.votes}
        for peer in peers
        for group in peer.status.groups
    ]
    return bool(views) and all(
        voters - {node} <= healthy and is_majority(healthy, voters) for voters in views
    )


def is_healthy(state: core_pb2.CoreState) -> bool:
    """Returns whether a majority has confirmed a state's checksum, and it is neither damaged nor
    differs from a peer's.
    """
    return state.confirmed and not state.damage and not state.differs_from

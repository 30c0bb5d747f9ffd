"""A cluster without processes: real leader placement and health, on modelled links and reports.

The model knows the truth, such as who can serve, without asking the code under test.
tests/system/cluster/members/test_broken_links.py shows that real nodes behave like it.
"""

import collections
import itertools

from quorepo.cluster.members.leader_placement import LeaderPlacement
from quorepo.cluster.members.links import lacks_majority
from quorepo.cluster.members.member_watch import MemberAnswer
from quorepo.cluster.raft.interface import GroupStatus, ReplicaStatus
from quorepo.cluster.status_messages import group_status_message, merge_peers, node_view
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.members.member_views import add_member_details, group_message
from quorepo.v1 import cluster_pb2

GROUPS = (0, 1)


def names(count):
    return [f"n{number + 1}" for number in range(count)]


def subsets(items):
    items = list(items)
    sizes = range(len(items) + 1)
    return [set(one) for size in sizes for one in itertools.combinations(items, size)]


def both_ways(pairs):
    return {*pairs, *(pair[::-1] for pair in pairs)}


class Model:
    """`broken` has the pairs (caller, called) whose connections fail."""

    def __init__(self, voters, broken=(), *, learners=(), preferred=()):
        self.voters = list(voters)
        self.nodes = [*voters, *learners]
        self.broken = set(broken)
        self.noticed = self.broken  # a node needs some seconds to notice a change
        self.preferred = preferred
        self.conditions = collections.defaultdict(dict)  # faults, by node
        self.leaders = dict.fromkeys(GROUPS, "")
        self.moves = []  # (time, group, from, to)
        self.answers = {node: {} for node in self.nodes}
        self.reports = {}
        self.placements = {
            (node, group): LeaderPlacement(
                None, group, node, preferred, self.answers[node], self._own_report(node), None
            )
            for node in self.nodes
            for group in GROUPS
        }
        members = [
            {"replica_id": node, "node": node, "votes": node in voters, "may_lead": True}
            for node in self.nodes
        ]
        self._configuration = log_pb2.Configuration(replicas=members)

    def _own_report(self, node):
        return lambda: self.reports[node]

    # ---- the truth

    def works(self, one, other):
        return not {(one, other), (other, one)} & self.broken

    def reach(self, node):
        return {other for other in self.nodes if self.works(node, other)}

    def is_majority(self, nodes):
        return 2 * len(set(nodes) & set(self.voters)) > len(self.voters)

    def electable(self):
        return [node for node in self.voters if self.is_majority(self.reach(node))]

    def readers(self):
        """The nodes that serve reads."""
        if not all(self.leaders.values()):
            return set()
        return self.reach(self.leaders[0]) & self.reach(self.leaders[1])

    def always_elects(self, survivors):
        """Whether some survivor gets a majority of votes, in every order of their logs."""
        return all(
            any(
                self.is_majority(self.reach(node) & set(logs[: place + 1]))
                for place, node in enumerate(logs)
            )
            for logs in itertools.permutations(survivors)
        )

    # ---- what the nodes do

    def group_status(self, node, group):
        leader = self.leaders[group]
        if not (leader and self.works(node, leader)):
            leader = None
        replicas = tuple(
            ReplicaStatus(one, one, one in self.voters, 9, 9, self.works(node, one))
            for one in self.nodes
        )
        role = "leader" if leader == node else "voter"
        return GroupStatus(group, role, leader, 1, 9, 9, 9, self._configuration, replicas)

    def report(self, node, now):
        """Updates a node's status, as `NodeReport` builds it."""
        fresh = {name: one for name, one in self.answers[node].items() if one.is_fresh(now)}
        condition = core_pb2.CoreCondition(
            links=[{"peer": peer} for peer in self.answers[node]],
            silent_peers=[called for caller, called in self.noticed if caller == node],
            # It learns of commits that it cannot get.
            lag_ms=0 if node in self.readers() else 5000,
            sync_ms=1,
            **self.conditions[node],
        )
        status = core_pb2.CoreStatus(node=node, replica_id=node, phase="serving")
        status.groups.extend(core_pb2.CoreGroupStatus(group=group) for group in GROUPS)

        condition.unheard_peers[:] = [one for one, called in self.noticed if called == node]
        reports = {name: one.status.condition for name, one in fresh.items()}
        condition.lacks_majority = lacks_majority(node, reports | {node: condition}, self.voters)
        for group in status.groups:
            self.placements[node, group.group].describe(group)

        status.condition.CopyFrom(condition)
        self.reports[node] = status

    def poll(self, node, peer, now):
        if (node, peer) not in self.broken:
            self.answers[node][peer] = MemberAnswer(self.reports[peer], 0.001, now)
        elif (node, peer) in self.noticed:
            self.answers[node].pop(peer, None)

    def exchange(self, now):
        """Lets every node report, and then poll all others."""
        for node in self.nodes:
            self.report(node, now)
        for node, peer in itertools.permutations(self.nodes, 2):
            self.poll(node, peer, now)

    def step(self, node, group, now):
        """Takes one step of a node's placement, and returns the target of its handover, if any."""
        placement, status = self.placements[node, group], self.group_status(node, group)
        move = placement.next_move(status, placement.assess(status, now), now)
        if move is None:
            return None

        self.moves.append((now, group, node, move.target))
        self.leaders[group] = move.target if move.target in self.electable() else ""
        return move.target

    def health(self, asked):
        """Returns the assessment that a node gives."""
        statuses = {}
        for node in self.nodes:
            status = statuses[node] = core_pb2.CoreStatus()
            status.CopyFrom(self.reports[node])
            status.condition.lag_ms = 0
            del status.groups[:]
            for group in GROUPS:
                status.groups.append(group_status_message(self.group_status(node, group), node))

        heard = [node for node in self.nodes if (asked, node) not in self.broken]
        core = statuses[asked]
        core.views.extend([node_view(statuses[node]) for node in heard])
        merge_peers(core, [statuses[node] for node in heard if node != asked])

        ready = self.readers() & set(heard)
        nodes = [
            cluster_pb2.NodeStatus(name=node, reachable=node in heard, ready=node in ready)
            for node in self.nodes
        ]
        add_member_details(nodes, core, ())
        groups = map(group_message, core.groups)
        return assess(cluster_pb2.GetStatusResponse(answered_by=asked, nodes=nodes, groups=groups))

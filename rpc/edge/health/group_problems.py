"""The health problems of Raft groups: majorities, leaders and lag, and what the
next failure costs."""

import dataclasses
from collections.abc import Iterator, Sequence

from quorepo.cluster.members.lag import is_lagging
from quorepo.cluster.members.links import Links
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.wrong_disk import AFTER_SNAPSHOTS
from quorepo.rpc.edge.health.link_problems import links_of
from quorepo.rpc.edge.health.problem import Problem, is_member
from quorepo.rpc.edge.health.procedures import (
    FULL_DISKS_GUIDE,
    add_new_node,
    free_space,
    take_over_steps,
)
from quorepo.rpc.edge.health.services import service_of
from quorepo.rpc.edge.health.slowness import copy_text, misplaced_leader
from quorepo.rpc.edge.health.tier_status import refusing_pushes
from quorepo.rpc.edge.members.state_problems import blocks_catching_up
from quorepo.v1 import cluster_pb2

LAG_ENTRIES_MAX = 1000
_BEFORE_STARTING = "If machines were restored from snapshots, first read docs/recovery.md"
# The phases of a member that has started without its data.
EMPTY_DISK_PHASES = (
    NodePhase.WAITS_FOR_REPLACE,
    NodePhase.REJOINING,
    NodePhase.WAITS_FOR_CLUSTER,
)


@dataclasses.dataclass(frozen=True, slots=True)
class _Votes:
    """Counts the voters of one Raft group against its majority.

    A voter counts as `working` if it is reachable and stores the data that is sent to it.
    """

    voters: Sequence[str]
    silent: Sequence[str]  # may have stopped
    absent: Sequence[str]  # run, but take no part, as on a wrong disk
    idle: Sequence[str]  # answer, and store nothing
    lagging: Sequence[str]  # work, but acknowledge nothing new until they have caught up
    links: Links

    @property
    def spare(self) -> int:
        """How many more voters may fail without stopping commits."""
        return self.working - len(self.lagging) - self.majority

    @property
    def current(self) -> list[str]:
        """The voters that work, and do not lag."""
        away = {*self.silent, *self.absent, *self.idle, *self.lagging}
        return [voter for voter in self.voters if voter not in away]

    @property
    def tolerated(self) -> int:
        """How many more voters may fail while the links of the rest still allow an election."""
        count = self.spare
        while count > 0 and self.links.election_blocking_failures(
            self.current, len(self.voters), count
        ):
            count -= 1
        return count

    @property
    def needed_for_links(self) -> list[str]:
        """The voters whose failure might leave the rest too poorly connected to elect a leader,
        although a majority would remain.
        """
        fatal = self.links.election_blocking_failures(self.current, len(self.voters), 1)
        return [name for (name,) in fatal] if self.spare > 0 else []

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def working(self) -> int:
        return len(self.voters) - len(self.silent) - len(self.absent) - len(self.idle)

    def __str__(self) -> str:
        reachable = f"{len(self.voters)} voters, {len(self.voters) - len(self.silent)} reachable"
        absent = f", {', '.join(self.absent)} not taking part" if self.absent else ""
        idle = f", {', '.join(self.idle)} cannot write" if self.idle else ""
        lagging = f", {', '.join(self.lagging)} behind" if self.lagging else ""
        return f"{reachable}{absent}{idle}{lagging}, majority {self.majority}"


def _votes(group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse) -> _Votes:
    nodes = {node.name: node for node in status.nodes}
    voters = [replica for replica in group.replicas if replica.votes]
    silent: list[str] = []
    absent: list[str] = []
    idle: list[str] = []
    lagging: list[str] = []
    for replica in voters:
        node = nodes.get(replica.node, cluster_pb2.NodeStatus())
        condition = node.condition
        if node.problem or any(one.kind == Kind.ENTRY_FAILS for one in condition.state_problems):
            absent.append(replica.node)
        elif not is_heard(replica, status):
            is_running = node.reachable or node.HasField("condition")
            (absent if is_running else silent).append(replica.node)
        elif condition.disk_full or condition.write_stalled_ms:
            idle.append(replica.node)
        elif node.name not in ("", group.leader) and is_lagging(
            condition.lag_ms, replica.match_index, group.commit_index
        ):
            lagging.append(replica.node)

    names = [replica.node for replica in voters]
    return _Votes(names, silent, absent, idle, lagging, links_of(status))


def has_working_majority(status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether the asked node sees that every group can commit now.

    Only then may a disk be given up, because the others have every acknowledged push.
    """
    return bool(status.groups) and all(
        group.leader and _votes(group, status).spare >= 0 for group in status.groups
    )


def awaited_voters(status: cluster_pb2.GetStatusResponse) -> list[str]:
    """Returns the lagging voters that must catch up before another voter may stop."""
    votes = (_votes(group, status) for group in status.groups)
    return sorted({name for one in votes if one.spare <= 0 for name in one.lagging})


def _answers(replica: cluster_pb2.ReplicaStatus, status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether a replica's core is reachable. A node whose edge is down still votes."""
    return replica.reachable or replica.node == status.answered_by


def is_heard(replica: cluster_pb2.ReplicaStatus, status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether a replica is alive: it answers status calls, or has a Raft connection. Raft
    may reach a replica whose status call has failed.
    """
    return _answers(replica, status) or replica.connected or replica.connected_to_leader


def group_problems(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields the problems of all Raft groups."""
    alike: dict[Problem, list[str]] = {}  # one line for what several groups have
    for group in status.groups:
        for problem in _of_group(group, status):
            alike.setdefault(problem, []).append(str(group.group))
    for problem, groups in alike.items():
        where = f"group {groups[0]}" if len(groups) == 1 else f"groups {', '.join(groups)}"
        yield dataclasses.replace(problem, what=f"{where}: {problem.what}")


def _of_group(
    group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields the problems of a group's majority, its leader and its replicas."""
    yield from _of_majority(group, status)
    yield from misplaced_leader(group, status)
    for replica in group.replicas:
        if _answers(replica, status):
            yield from _of_replica(replica, group)


def _of_majority(
    group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields why a group cannot commit, or could not after one more failure."""
    votes = _votes(group, status)
    if votes.voters and votes.working < votes.majority:
        yield _no_majority(group.leader, votes, status)
    elif not group.leader:
        yield Problem(
            Kind.NO_LEADER,
            "critical",
            f"no leader ({votes}): pushes wait for an election",
            "an election takes seconds: quorepo status -W; if no leader is elected, the nodes "
            "cannot reach each other: run quorepo doctor --config FILE on each",
        )
    else:
        yield from _of_next_failure(group.leader, votes, status)


def _no_majority(leader: str, votes: _Votes, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that too few voters can write. A leader confirms reads without a disk."""
    can_confirm = leader and votes.working + len(votes.idle) >= votes.majority
    effect = (
        "pushes fail, and up-to-date reads may fail"
        if can_confirm
        else "pushes and up-to-date reads fail"
    )
    what = f"no majority{_why_no_majority(votes, status)} ({votes}): {effect}"
    return Problem(Kind.NO_MAJORITY, "critical", what, _majority_advice(votes, status))


def _of_next_failure(
    leader: str, votes: _Votes, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields why a group that has a majority and a leader could not commit after a failure."""
    if votes.lagging and votes.spare <= 0:
        if votes.spare < 0:
            yield _majority_behind(leader, votes, status)
        step = f"do not stop another voter until {', '.join(votes.lagging)} has caught up"
        if blocks_catching_up(status.nodes):
            step = "first solve the problem of the states, even if that stops pushes for a moment"
        yield Problem(Kind.NEXT_FAILURE, "warning", f"tolerates no further failure ({votes})", step)
    elif votes.working == votes.majority and len(votes.voters) > 1:
        yield _bare_majority(votes, status)
    elif needed := votes.needed_for_links:
        what = f"tolerates no failure of {' or '.join(needed)} while links are down ({votes})"
        step = f"do not stop {' or '.join(needed)} until the links work again"
        yield Problem(Kind.NEXT_FAILURE, "warning", what, step)
    elif len(votes.voters) == 1:
        yield from _of_a_lone_voter(votes.voters[0], status)


def _bare_majority(votes: _Votes, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that the majority needs every working voter."""
    what = f"tolerates no further failure ({votes})"
    away = sorted([*votes.silent, *votes.absent, *votes.idle])
    if away:
        return Problem(Kind.NEXT_FAILURE, "warning", what, f"bring back {', '.join(away)}")

    # All voters work, but there are only two.
    step = f"three voters tolerate one failure, so add a node: {add_new_node(status)}"
    return Problem(Kind.NEXT_FAILURE, "info", what, step)


def _majority_behind(leader: str, votes: _Votes, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that commits wait for a lagging voter. A new leader's reads do too."""
    awaited = " or ".join(
        f"{node.name}, which is behind and {copy_text(node)}"
        for node in status.nodes
        if node.name in votes.lagging
    )
    reads = any(node.name == leader and service_of(node).clones for node in status.nodes)
    steps = [
        *(f"start {name}" for name in votes.silent),
        *(f"fix the disk of {name}" for name in votes.idle),
        f"wait until {', '.join(votes.lagging)} has caught up",
    ]
    return Problem(
        Kind.MAJORITY_BEHIND,
        "warning" if reads else "critical",
        f"the leader {leader} is waiting for {awaited}: "
        + ("pushes wait too" if reads else "pushes and up-to-date reads fail"),
        f"{', or '.join(steps)}; waiting loses no acknowledged push",
    )


def _of_a_lone_voter(name: str, status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields the problem of a single voter, but only after a removal or a restore."""
    removed = [node.name for node in status.nodes if not is_member(node)]
    if not removed and not status.restored_voters:
        return
    what = f"{name} is the only voter: nothing is served without it"
    step = f"add nodes until there are three voters: {add_new_node(status)}"
    if removed:
        step = f"add {', '.join(removed)} again, as described here for each. Or {step}"
    else:
        what += f" (it was restored from a cluster of {status.restored_voters})"
    is_fewer = removed or status.restored_voters > 1
    yield Problem(Kind.NEXT_FAILURE, "warning" if is_fewer else "info", what, step)


def _without_disks(
    votes: _Votes, status: cluster_pb2.GetStatusResponse
) -> tuple[list[str], list[str]]:
    """Returns the voters that run on a wrong disk, and those that run on an empty one."""
    absent = [node for node in status.nodes if node.name in votes.absent]
    return (
        [node.name for node in absent if node.problem],
        [node.name for node in absent if node.phase in EMPTY_DISK_PHASES],
    )


def _full_disks(votes: _Votes, status: cluster_pb2.GetStatusResponse) -> list[str]:
    """Returns the voters that store nothing only for lack of space."""
    idle = (node for node in status.nodes if node.name in votes.idle)
    return [node.name for node in idle if not node.condition.write_stalled_ms]


def _why_no_majority(votes: _Votes, status: cluster_pb2.GetStatusResponse) -> str:
    """Returns the causes that lie in disks, as a clause; empty without any."""
    wrong, empty = _without_disks(votes, status)
    found = {"wrong": wrong, "empty": empty, "full": _full_disks(votes, status)}
    causes = [f"the disk is {how} on {', '.join(nodes)}" for how, nodes in found.items() if nodes]
    return f", because {', and '.join(causes)}" if causes else ""


def _majority_advice(votes: _Votes, status: cluster_pb2.GetStatusResponse) -> str:
    """Returns the operator's next step for a cluster without a majority."""
    wrong, empty = _without_disks(votes, status)
    full = _full_disks(votes, status)
    hung = [name for name in votes.idle if name not in full]
    unexplained = [name for name in votes.absent if name not in (*wrong, *empty)]

    steps = []
    if wrong or empty:
        nodes = ", ".join(sorted([*wrong, *empty]))
        each = "each" if len(wrong) + len(empty) > 1 else "it"
        steps.append(f"check the mounts on {nodes}, and restart {each} on its own data volume")
    if unexplained:
        steps.append(f"run quorepo doctor --config FILE on {', '.join(unexplained)}")
    if full:
        steps.append(free_space(full))
    if hung:
        steps.append(f"fix the disk of {', '.join(hung)}")
    if votes.silent:
        count = min(votes.majority - votes.working, len(votes.silent))
        some = f"{count} of " if count < len(votes.silent) else ""
        steps.append(f"start {some}{', '.join(votes.silent)}")
    step = f"keep every disk; {', or '.join(steps)}"

    # A refused disk may have pushes that the survivor lacks, so no recovery may begin without it.
    if wrong:
        return f"{step}. {AFTER_SNAPSHOTS}"
    step += "; waiting loses no acknowledged push"
    if votes.silent:
        step += f". {_BEFORE_STARTING}"
    if full:
        return f"{step}. See {FULL_DISKS_GUIDE}"
    if len(votes.voters) - len(votes.silent) - len(empty) - len(hung) >= votes.majority:
        return step
    return f"{step}. Only if their disks are permanently lost: {take_over_steps(status)}"


def _of_replica(
    replica: cluster_pb2.ReplicaStatus, group: cluster_pb2.GroupStatus
) -> Iterator[Problem]:
    name = replica.node
    lag = group.commit_index - replica.applied_index
    if lag > LAG_ENTRIES_MAX:
        yield Problem(
            Kind.REPLICA_BEHIND,
            "warning",
            f"{name} is {lag} entries behind",
            f"it should catch up (quorepo status -W); if it does not, check {name}'s disk and log",
        )


def next_failure_text(status: cluster_pb2.GetStatusResponse, *, takes_pushes: bool = True) -> str:
    """Says what would happen if one more node failed."""
    votes = [_votes(group, status) for group in status.groups]
    if not votes:
        return "this node is already not serving"
    if _has_stopped(votes, status):
        if _lacks_only_space(votes, status):
            return "pushes have already stopped, and clones may fail"
        return "pushes and up-to-date clones have already stopped"
    if not takes_pushes or any(node.condition.superseded_by for node in status.nodes):
        return "pushes have already stopped"

    worst = min(votes, key=lambda one: one.spare)
    if worst.spare <= 0:
        return _without_spare_text(worst, status)
    if needed := sorted({name for one in votes for name in one.needed_for_links}):
        return f"if {' or '.join(needed)} fails, pushes could stop, because a link is down"
    if doubt := _doubt_about_spare(status):
        return f"if a node fails, pushes could stop, because {doubt}"

    count = min(one.tolerated for one in votes)
    tolerated = "one node" if count == 1 else f"{count} nodes"
    outlook = "pushes and clones continue"
    if refusing := refusing_pushes(status.tier):
        outlook = f"clones continue, but pushes are already refused at {', '.join(refusing)}"
    return f"any {tolerated} may fail: {outlook}"


def _has_stopped(votes: Sequence[_Votes], status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether a group lacks a majority or a leader, or no node serves clones."""
    return (
        any(one.working < one.majority for one in votes)
        or any(not group.leader for group in status.groups)
        or not any(service_of(node).clones for node in status.nodes)
    )


def _lacks_only_space(votes: Sequence[_Votes], status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether disks are full, but a majority still answers a leader, as reads need."""
    return (
        any(node.condition.disk_full for node in status.nodes)
        and all(group.leader for group in status.groups)
        and all(one.working + len(one.idle) >= one.majority for one in votes)
    )


def _without_spare_text(votes: _Votes, status: cluster_pb2.GetStatusResponse) -> str:
    """Describes the effect of one more failure on a group that has a majority, but no voter to
    spare.
    """
    if len(votes.voters) == 1:
        if any(node.member == "learner" for node in status.nodes):
            return f"if {votes.voters[0]} fails, pushes stop until a learner takes over"
        return f"if {votes.voters[0]} fails, nothing is served, and its disk has the only copy"

    if votes.spare < 0:
        return f"pushes are already waiting for {', '.join(votes.lagging)}"

    return f"if {' or '.join(votes.current)} fails, pushes and up-to-date clones stop"


def _doubt_about_spare(status: cluster_pb2.GetStatusResponse) -> str:
    """Returns why the voters left after a failure might form no majority; empty if they would."""
    if any(node.condition.unstable_peers for node in status.nodes):
        return "a link keeps breaking"

    voters = [replica for group in status.groups for replica in group.replicas if replica.votes]
    if any(is_heard(one, status) and not _answers(one, status) for one in voters):
        return "a voter does not report its state"
    return ""

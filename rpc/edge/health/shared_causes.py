"""Finds the problems that stop the whole cluster, and postpones advice about single nodes until
those are fixed.

Nodes share their program, the size of their disks and their backup job, so they can fail alike.
Advice for one bad node assumes a sound majority, and would then destroy data or be refused. So the
shared cause comes first, with one step for the whole cluster.
"""

import dataclasses
from collections.abc import Iterator, Sequence

from quorepo.cluster.members.fitness import Sign
from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.group_problems import has_working_majority
from quorepo.rpc.edge.health.problem import Problem, is_member
from quorepo.rpc.edge.health.procedures import FULL_DISKS_GUIDE, free_space
from quorepo.rpc.edge.health.services import CUT_OFF, Service
from quorepo.v1.cluster_pb2 import GetStatusResponse

_AFTER_THE_FIRST = "no action until the first problem is solved"
_START_WHEN_FIXED = (
    "start it once it has a release without the bug, because a node needs a majority to try the "
    "entry again"
)

# Their steps are commands that need a majority.
_NEED_A_MAJORITY = frozenset({
    Kind.DRAINED, Kind.LEARNER, Kind.LEADER_MISPLACED, Kind.MIRROR_STUCK, Kind.WEBHOOK_STUCK,
    Kind.CALLBACK_STOPPED, Kind.LOG_TIME_AHEAD, Kind.MOVE_STALLED,
})  # fmt: skip
# What cores that keep exiting, refuse each other, or all apply one entry, look like from outside.
_SYMPTOMS = frozenset({
    Kind.NO_MAJORITY, Kind.NO_LEADER, Kind.NO_GROUP, Kind.NEXT_FAILURE, Kind.NODE_SILENT,
    Kind.NODE_NOT_READY, Kind.NODE_SLOW, Kind.REPLICA_BEHIND, Kind.DISCONNECTED, Kind.LINK_UNSTABLE,
})  # fmt: skip


def nodes_stalled_in_apply(status: GetStatusResponse) -> list[str]:
    """Returns the nodes that are stalled in applying the log, if so many are that a slow log entry
    must be the cause.
    """
    running = [node for node in status.nodes if is_member(node) and node.HasField("condition")]
    stalled = [
        node
        for node in running
        if Sign.APPLY_STALLED in node.condition.unfit and not node.condition.write_stalled_ms
    ]
    is_shared = len(stalled) > 1 or len(stalled) == len(running)
    return [node.name for node in stalled] if is_shared else []


def slow_entry_problems(
    status: GetStatusResponse, services: Sequence[Service]
) -> Iterator[Problem]:
    """Yields a problem if the nodes are busy applying one slow log entry, which a restart would
    only begin again.
    """
    if nodes := nodes_stalled_in_apply(status):
        yield Problem(
            Kind.SLOW_ENTRY,
            "warning" if any(service.pushes for service in services) else "critical",
            f"a log entry takes long to apply on {', '.join(nodes)}: requests there wait or fail",
            "wait, and do not restart any node, because it would begin that entry again; "
            "quorepo status -W shows when the applied index moves on",
        )


def takes_pushes(services: Sequence[Service]) -> bool:
    """Returns whether any node accepts pushes, or may do so but is partitioned from the answering
    node.
    """
    return any(service.pushes or service.why == CUT_OFF for service in services)


def no_service(status: GetStatusResponse, services: Sequence[Service]) -> Problem | None:
    """Returns a health problem if no node serves clones, or if none accepts pushes."""
    members = list(filter(is_member, status.nodes))
    is_on_purpose = all(node.draining for node in members)
    full = [node.name for node in members if node.condition.disk_lacks]

    if services and not any(service.clones for service in services):
        step = "after a start or an election, wait a few seconds; otherwise see the other problems"
        return Problem(Kind.NOTHING_SERVED, "critical", "no node is serving", step)
    if takes_pushes(services) or is_on_purpose:
        return None
    if not full:
        step = "solve the problem of one node, as described below; pushes then resume automatically"
        return Problem(Kind.NO_PUSHES, "critical", "no node accepts pushes", step)

    step = f"{free_space(full)}; pushes then resume automatically. "
    if has_working_majority(status):
        step += (
            "Or remove repositories permanently, which still works: quorepo repo delete PATH, "
            "then quorepo repo purge PATH. "
        )
    what = f"no node accepts pushes, because the disk is full on {', '.join(full)}"
    return Problem(Kind.NO_PUSHES, "critical", what, f"{step}See {FULL_DISKS_GUIDE}")


def with_safe_advice(problems: Sequence[Problem], status: GetStatusResponse) -> list[Problem]:
    """Returns the health problems, with advice to wait in place of each usual fix that would fail
    or mislead until the first problem in the list is solved.
    """
    postponed: set[str] = set()
    has_majority = has_working_majority(status)
    if not has_majority:
        postponed |= _NEED_A_MAJORITY

    causes = [Kind.SLOW_ENTRY] if has_majority else [Kind.ENTRY_FAILS, Kind.CORE_FAILED]
    if problems and problems[0].kind in causes and problems[0].severity == "critical":
        postponed |= _SYMPTOMS
    elif problems and problems[0].kind == Kind.TOO_OLD:
        postponed |= _SYMPTOMS - {Kind.NODE_SILENT}

    steps = dict.fromkeys(postponed, _AFTER_THE_FIRST)
    if Kind.NODE_SILENT in steps and problems[0].kind == Kind.ENTRY_FAILS:
        steps[Kind.NODE_SILENT] = _START_WHEN_FIXED

    return [
        dataclasses.replace(one, next_step=steps[one.kind])
        if position and one.kind in steps
        else one
        for position, one in enumerate(problems)
    ]

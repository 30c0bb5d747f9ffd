"""Turns a node's reports of damage into health problems, with the operator's next step."""

import datetime
from collections.abc import Iterable, Iterator, Sequence

from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.repair.next_steps import Action, Step, next_step
from quorepo.cluster.wrong_disk import SNAPSHOTS_GUIDE
from quorepo.internal.v1 import core_pb2
from quorepo.v1.cluster_pb2 import NodeStatus, StateProblem

_REPAIR_SHOWN_MS = 7 * 24 * 3600 * 1000
_GUIDE = 'see "A damaged state" in docs/recovery.md'
_NO_SOURCE_GUIDE = 'see "Without a sound node" in docs/recovery.md'
_DISPUTE_GUIDE = 'see "A replica that diverged" in docs/recovery.md'

View = core_pb2.CoreStatus | core_pb2.CoreNodeView


def state_problems(status: View, cluster: core_pb2.CoreStatus) -> Iterator[StateProblem]:
    """Yields the health problems of one node's stored data, such as damaged packs or a damaged
    state database.

    `cluster` is the status of the node that was asked, with the views of all that answer.
    """
    node, condition = status.node, status.condition
    if condition.HasField("failure"):
        yield _failed_core(node, condition.failure, is_up=status.phase == NodePhase.SERVING)

    for group in status.groups:
        if group.other_histories:
            yield _other_history(node, group)

    if count := sum(group.packs_damaged for group in status.groups):
        yield StateProblem(
            kind=Kind.PACKS_DAMAGED,
            severity="warning",
            what=f"{node} has found no good copy for {count} of its packs and LFS files, so "
            "requests that need them fail there",
            next_step='start all nodes, and run quorepo cluster verify; see "Damaged packs" in '
            "docs/recovery.md",
        )

    for state in condition.states:
        if problem := _worst_of_state(status, state, cluster):
            yield problem


def _worst_of_state(
    status: View, state: core_pb2.CoreState, cluster: core_pb2.CoreStatus
) -> StateProblem | None:
    """Returns the most severe problem of one of a node's states, if it has any."""
    node = status.node
    which = f"{node}'s state of group {state.group}"
    was_repaired = state.repaired_ms > max(0, status.condition.clock_ms - _REPAIR_SHOWN_MS)

    if state.damage:
        return _damaged(node, which, state, _step(state.group, cluster), is_recurring=was_repaired)

    if state.differs_from:
        if _has_two_histories(cluster):
            return None  # to trust one state would lose the other history's pushes
        return StateProblem(
            kind=Kind.STATE_DIFFERS,
            severity="critical",
            what=f"{which} differs from that of {', '.join(state.differs_from)}, and no "
            "majority shows which is right",
            next_step=_advice(_step(state.group, cluster), _DISPUTE_GUIDE),
        )

    if state.snapshot_error:
        return _failing_snapshot(node, state, cluster)
    if not state.sums_version:
        return StateProblem(
            kind=Kind.STATE_UNCHECKED,
            severity="warning",
            what=f"{which} has no checksums, so damage would go unnoticed",
            next_step=f"if its disk was full, restart {node}; if its log has a false alarm, "
            "report that as a bug",
        )
    return _repaired(node, which, state) if was_repaired else None


def _other_history(node: str, group: core_pb2.CoreGroupStatus) -> StateProblem:
    return StateProblem(
        kind=Kind.STATE_DIFFERS,
        severity="critical",
        what=f"{node}'s log of group {group.group} has another history than that of "
        f"{', '.join(group.other_histories)}, as after a revert to a snapshot; each may have "
        "acknowledged pushes that the other lacks",
        next_step=f"stop all nodes, keep every disk, and follow {SNAPSHOTS_GUIDE}",
    )


def _has_two_histories(cluster: core_pb2.CoreStatus) -> bool:
    return any(group.other_histories for view in _views(cluster) for group in view.groups)


def _views(cluster: core_pb2.CoreStatus) -> Sequence[View]:
    """Returns the view of each node that answered, or else the asked node's own."""
    return cluster.views or [cluster]


def _failed_core(node: str, failure: core_pb2.CoreFailure, *, is_up: bool) -> StateProblem:
    return StateProblem(
        kind=Kind.ENTRY_FAILS if failure.is_entry else Kind.CORE_FAILED,
        severity="warning" if is_up and not failure.is_entry else "critical",
        what=f"the core of {node} {failure.text}",
        next_step=failure.next_step,
    )


def blocks_catching_up(nodes: Iterable[NodeStatus]) -> bool:
    """Returns whether any node's state database is critically damaged or differs from the others'.
    Its repair stops a voter, and may have to precede a lagging node's catch-up.
    """
    kinds = (Kind.STATE_DAMAGED, Kind.STATE_DIFFERS)
    problems = (problem for node in nodes for problem in node.condition.state_problems)
    return any(one.kind in kinds and one.severity == "critical" for one in problems)


def returning_from_repair(nodes: Iterable[NodeStatus]) -> list[str]:
    """Returns the nodes whose state database was repaired, and that are not ready again yet. A
    repair ends with a restart.
    """
    return [
        node.name
        for node in nodes
        if not node.ready
        and any(one.kind == Kind.STATE_REPAIRED for one in node.condition.state_problems)
    ]


def _reports(group: int, cluster: core_pb2.CoreStatus) -> dict[str, core_pb2.CoreState]:
    """Returns each node's report on a group's state; an empty one if it sends none."""
    views = _views(cluster)
    reports = {view.node: core_pb2.CoreState() for view in views}
    for view in views:
        reports.update((view.node, one) for one in view.condition.states if one.group == group)
    return reports


def _step(group: int, cluster: core_pb2.CoreStatus) -> Step:
    replicas = (replica for one in cluster.groups if one.group == group for replica in one.replicas)
    return next_step(_reports(group, cluster), {one.node for one in replicas if one.votes})


def _advice(step: Step, guide: str) -> str:
    nodes = ", ".join(step.nodes)
    match step.action:
        case Action.START:
            if not nodes:  # the asked node has not asked the others, or does not know them
                return f"start the nodes that are down, and ask another node; else {guide}"
            return f"start {nodes}; if that is not possible, {guide}"
        case Action.RESTART:
            return f"{nodes} cannot show a sound state: restart it; else {guide}"
        case Action.WAIT:
            return f"wait until the state of {nodes} can be copied; if this lasts, {guide}"
        case Action.CHOOSE:
            return (
                f"if this lasts, compare the refs and access settings on {nodes}, and choose a "
                "node to trust; stop each node that differs from it, export it, move its state "
                f"aside, and start it; {_DISPUTE_GUIDE}"
            )
        case Action.ACCEPT:
            first, *others = step.nodes
            advice = (
                f"restart the machine of {first}, in case its memory failed; if this lasts, "
                f"restore a backup, or stop {first} and run there: quorepo node clear-disk-error "
                "--accept-state"
            )
            if others:  # the reports do not say how much each has lost
                advice += (
                    "; it lists the losses before it asks, so compare them with those of "
                    f"{', '.join(others)}, and accept only the smallest"
                )
            return f"{advice}; first {_NO_SOURCE_GUIDE}"


def _failing_snapshot(
    node: str, state: core_pb2.CoreState, cluster: core_pb2.CoreStatus
) -> StateProblem:
    what = f"{node} keeps failing to copy the state of group {state.group}: {state.snapshot_error}"
    step = f"{node} keeps trying; check the log, disk and memory of {node} and of the leader"
    if any(one.damage or one.differs_from for one in _reports(state.group, cluster).values()):
        step = "a state that is damaged or differs is not copied, so solve that problem first"
    return StateProblem(kind=Kind.SNAPSHOT_FAILING, severity="warning", what=what, next_step=step)


def _damaged(
    node: str, which: str, state: core_pb2.CoreState, without_source: Step, *, is_recurring: bool
) -> StateProblem:
    what = f"{which} is damaged ({state.damage})"
    step = f"wait: {node} repairs itself if another node is sound; then check its disk and memory"
    if state.lacks_source:
        what += ", and no node with a sound state answers"
        step = f"keep the data directory of {node}; {_advice(without_source, _NO_SOURCE_GUIDE)}"
    elif state.repair_error:
        what += f", and its repair has failed: {state.repair_error}"
        step = f"{node} keeps trying; if this lasts, fix that cause, and see its log for details"
    elif is_recurring:
        what += ", for the second time in a week"
        step = (
            f"check the disk and memory of {node}: it stops with a disk error if the others can do "
            f"without it; {_GUIDE}"
        )

    severity = "critical" if state.lacks_source else "warning"
    return StateProblem(kind=Kind.STATE_DAMAGED, severity=severity, what=what, next_step=step)


def _repaired(node: str, which: str, state: core_pb2.CoreState) -> StateProblem:
    when = datetime.datetime.fromtimestamp(state.repaired_ms / 1000, datetime.UTC)
    ending = "was damaged, but passed all checks again" if state.passed_again else "was repaired"
    what = f"{which} {ending} at {when:%Y-%m-%dT%H:%M:%SZ} ({state.repaired_damage})"
    step = f"check the disk and memory of {node} (dmesg, smartctl)"
    if state.differing_refs:
        what += f"; refs that differed: {state.differing_refs}"
        step += '; its log names the refs, under "a ref differed"'
    return StateProblem(kind=Kind.STATE_REPAIRED, severity="info", what=what, next_step=step)

"""Turns a node's reports of damage into health problems, with the operator's next step."""

from __future__ import annotations

import datetime
from collections.abc import Iterator

from quorepo.cluster.problem_kinds import Kind
from quorepo.internal.v1 import core_pb2
from quorepo.v1.cluster_pb2 import StateProblem

_REPAIR_SHOWN_MS = 7 * 24 * 3600 * 1000
_GUIDE = 'see "A damaged state" in docs/recovery.md'


def state_problems(status: core_pb2.CoreStatus | core_pb2.CoreNodeView) -> Iterator[StateProblem]:
    """Yields the problems of one node's packs and states."""
    node, condition = status.node, status.condition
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
        which = f"{node}'s state of group {state.group}"
        was_repaired = state.repaired_ms > max(0, condition.clock_ms - _REPAIR_SHOWN_MS)
        if state.damage:
            yield _damaged(node, which, state, is_recurring=was_repaired)
        elif state.differs_from:
            yield StateProblem(
                kind=Kind.STATE_DIFFERS,
                severity="critical",
                what=f"{which} differs from that of {', '.join(state.differs_from)}, and no "
                "majority shows which is right",
                next_step=f"start all voters, so that a majority decides; else {_GUIDE}",
            )
        elif not state.sums_version:
            yield StateProblem(
                kind=Kind.STATE_UNCHECKED,
                severity="warning",
                what=f"{which} has no checksums, so damage would go unnoticed",
                next_step=f"if its disk was full, restart {node}; if its log has a false alarm, "
                "report that as a bug",
            )
        elif was_repaired:
            yield _repaired(node, which, state)


def _damaged(
    node: str, which: str, state: core_pb2.CoreState, *, is_recurring: bool
) -> StateProblem:
    what = f"{which} is damaged ({state.damage})"
    step = f"wait: {node} repairs itself if another node is sound; then check its disk and memory"
    if state.lacks_source:
        what += ", and no node with a sound state answers"
        step = (
            "start all other nodes, and upgrade those of an older release; keep the data directory "
            f"of {node}; without another node, {_GUIDE}"
        )
    elif state.repair_error:
        what += ", and its repair has failed"
        step = f"{node} keeps trying; check its disk space, and its log for the cause"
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
    what = f"{which} was repaired at {when:%Y-%m-%dT%H:%M:%SZ} ({state.repaired_damage})"
    step = f"check the disk and memory of {node} (dmesg, smartctl)"
    if state.differing_refs:
        what += f"; refs that differed: {state.differing_refs}"
        step += '; its log names the refs, under "a ref differed"'
    return StateProblem(kind=Kind.STATE_REPAIRED, severity="info", what=what, next_step=step)

"""The health problems of clocks and of the log time."""

import math
from collections.abc import Iterable, Iterator, Mapping

from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.state.machine.commands import FIRST_SEEN_AHEAD_MS_MAX, REQUEST_WINDOW_MS
from quorepo.rpc.edge.health.problem import Problem, is_member
from quorepo.v1 import cluster_pb2

# A clock that is off by more is reported. The log refuses what a clock made that is off by hours.
_CLOCK_OFF_S = 60.0
_CLOCK_BEHIND_S_MAX = REQUEST_WINDOW_MS / 1000
_CLOCK_AHEAD_S_MAX = FIRST_SEEN_AHEAD_MS_MAX / 1000


def clock_offsets_s(nodes: Iterable[cluster_pb2.NodeStatus]) -> dict[str, float]:
    """Returns each member's clock offset from the log time, in seconds.

    The log time is the latest time that a majority's clocks have reached
    (cluster/raft/log_time.py).
    """
    known = {
        node.name: node.condition.clock_offset_ms / 1000
        for node in nodes
        if node.HasField("condition") and is_member(node)
    }
    if not known:
        return {}
    agreed_s = sorted(known.values(), reverse=True)[len(known) // 2]
    return {name: offset_s - agreed_s for name, offset_s in known.items()}


def is_refused(offset_s: float) -> bool:
    """Returns whether a node with this clock offset gets its commands refused."""
    return not -_CLOCK_BEHIND_S_MAX < offset_s < _CLOCK_AHEAD_S_MAX


def clock_text(offset_s: float, whose: str = "the other members") -> str:
    """Describes a clock's offset, such as "3.0 minutes behind the clocks of the other members"."""
    for unit, seconds in (("days", 86_400), ("hours", 3600), ("minutes", 60), ("seconds", 1)):
        if abs(offset_s) >= 2 * seconds or unit == "seconds":
            break
    direction = "ahead of" if offset_s > 0 else "behind"
    return f"{abs(offset_s) / seconds:.1f} {unit} {direction} the clocks of {whose}"


def clock_problems(offsets_s: Mapping[str, float]) -> Iterator[Problem]:
    """Yields a problem for each member whose clock is off."""
    for name, offset_s in offsets_s.items():
        if abs(offset_s) < _CLOCK_OFF_S:
            continue
        yield Problem(
            Kind.CLOCK_OFF,
            "warning",
            f"the clock of {name} is {clock_text(offset_s)}"
            + (": pushes there are refused" if is_refused(offset_s) else ""),
            f"compare timedatectl on {name} with a trusted clock, and check that chrony or "
            "systemd-timesyncd is running",
        )


def log_time_ahead_s(status: cluster_pb2.GetStatusResponse) -> float:
    """Returns how far the answering node's log time is ahead of the members' fastest clock."""
    conditions = {node.name: node.condition for node in status.nodes if is_member(node)}
    if (own := conditions.get(status.answered_by)) is None:
        return 0.0
    fastest_ms = max(one.clock_offset_ms for one in conditions.values()) - own.clock_offset_ms
    return max(0, own.log_time_ahead_ms - fastest_ms) / 1000


def log_time_problems(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields a health problem if the log time is ahead of all clocks, or else if nodes have paused
    time-based deletion after a clock jump.
    """
    pauses = {n.name: left_s for n in status.nodes if (left_s := n.condition.deletion_pause_s)}
    if (ahead_s := log_time_ahead_s(status)) > _CLOCK_OFF_S:
        yield Problem(
            Kind.LOG_TIME_AHEAD,
            "critical" if is_refused(-ahead_s) else "warning",
            f"log time is {clock_text(ahead_s, 'all nodes')}: tokens expire early"
            + (", and writes are refused" if is_refused(-ahead_s) else ""),
            "check timedatectl on each node, and correct a clock that is behind. If the clocks are "
            "right, use an admin token from auth.tokens_file to run: quorepo cluster rewind-time",
        )
    elif pauses:
        yield Problem(
            Kind.DELETION_PAUSED,
            "info",
            f"time-based deletion pauses on {', '.join(pauses)} for up to "
            f"{math.ceil(max(pauses.values()) / 60)} more minutes, after downtime or a clock jump",
            "no action if timedatectl shows the right date there; otherwise correct the clock now",
        )

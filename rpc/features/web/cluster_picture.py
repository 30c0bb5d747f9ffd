"""Prepares the cluster's status for drawing on its web page: the nodes, and the leader elections on
a time axis.

Must not assess health: the texts come from `health/assessment.py`.
"""

import dataclasses
import re

from quorepo.rpc.edge.health.health_watch import HealthCheck
from quorepo.rpc.edge.health.services import Service
from quorepo.v1 import cluster_pb2

_SPAN_S_MIN = 60.0
_SPAN_MARGIN = 1.1  # the oldest mark stays clear of the edge
# A command in a next step ends at a mark, or at a word with which the sentence continues.
_PROSE = "on|there|shows|says|names|waits|and|or"
_COMMAND = re.compile(rf"\b((?:quorepo|systemctl)(?: (?!(?:{_PROSE}) )[^\s,;()]*[^\s,;:().])+)")


@dataclasses.dataclass(frozen=True, slots=True)
class DrawnNode:
    """One node as the cluster page shows it.

    `service` is None for a removed node. `entries_behind` and `disk_percent` are None if unknown.
    """

    status: cluster_pb2.NodeStatus
    service: Service | None
    leads: list[int]
    entries_behind: int | None
    disk_percent: int | None


@dataclasses.dataclass(frozen=True, slots=True)
class ElectionMark:
    """A leader election on the cluster page's time axis. `percent` is its position, from the start
    (0) to now.
    """

    group: int
    term: int
    leader: str
    at_s: float
    percent: float


@dataclasses.dataclass(frozen=True, slots=True)
class Timeline:
    """The recent leader elections that the cluster page draws. `marks` has the newest first."""

    start_s: float
    marks: list[ElectionMark]


def drawn_nodes(check: HealthCheck) -> list[DrawnNode]:
    """Returns the nodes to draw, in the order of their names."""
    services = {service.node: service for service in check.assessment.services}
    return [
        DrawnNode(
            node,
            services.get(node.name),
            [group.group for group in check.status.groups if group.leader == node.name],
            _entries_behind(node.name, check.status),
            _disk_percent(node.condition),
        )
        for node in check.status.nodes
    ]


def _entries_behind(name: str, status: cluster_pb2.GetStatusResponse) -> int | None:
    """Returns a node's largest lag in log entries; None if unreachable, or without a leader."""
    lags = [
        max(0, group.commit_index - replica.applied_index)
        for group in status.groups
        for replica in group.replicas
        if replica.node == name and replica.reachable
    ]
    return max(lags, default=None) if all(group.leader for group in status.groups) else None


def _disk_percent(condition: cluster_pb2.NodeCondition) -> int | None:
    total = condition.disk_total_bytes
    return round(100 * (total - condition.disk_free_bytes) / total) if total else None


def timeline(check: HealthCheck) -> Timeline:
    """Places the recent leader elections on a time axis that ends at the time of the health
    check.
    """
    won = []
    for group in check.status.groups:
        at_s = check.at_s
        for one in group.elections:  # the clocks of the nodes differ, but the terms are in order
            at_s = min(at_s, one.time.ToMilliseconds() / 1000)
            won.append((at_s, group.group, one))
    span_s = max([_SPAN_S_MIN, *((check.at_s - at_s) * _SPAN_MARGIN for at_s, _, _ in won)])
    start_s = check.at_s - span_s
    marks = [
        ElectionMark(group, one.term, one.leader, at_s, round(100 * (at_s - start_s) / span_s, 1))
        for at_s, group, one in won
    ]
    return Timeline(start_s, sorted(marks, key=lambda mark: -mark.at_s))


def prose_and_commands(step: str) -> list[str]:
    """Splits a problem's advice into alternating pieces of prose and commands."""
    return _COMMAND.split(step)

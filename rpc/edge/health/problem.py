"""The result type of the health checks, and which nodes they cover."""

from __future__ import annotations

import dataclasses
from typing import Literal

from quorepo.v1 import cluster_pb2

Severity = Literal["critical", "warning", "info"]


@dataclasses.dataclass(frozen=True, slots=True)
class Problem:
    """One health problem of the cluster, with the operator's next step.

    `severity` is critical (something is not served, or data is at risk), warning (an operator must
    act before the next failure) or info.
    """

    kind: str
    severity: Severity
    what: str
    next_step: str


def is_member(node: cluster_pb2.NodeStatus) -> bool:
    """Returns whether the node has not been removed from the cluster."""
    return node.member != "removed"

"""Defines `Problem`, the result of the health checks, and which nodes count as members for them."""

import dataclasses
from typing import Literal, NewType

from quorepo.cluster.problem_kinds import Headline, Kind
from quorepo.v1 import backup_pb2, cluster_pb2, tier_pb2

Severity = Literal["critical", "warning", "info"]
SEVERITIES: tuple[Severity, ...] = ("critical", "warning", "info")

NewerKind = NewType("NewerKind", str)  # only a node of a later release knows it
_KINDS = {kind.value: kind for kind in Kind}


@dataclasses.dataclass(frozen=True, slots=True)
class Problem:
    """One health problem of the cluster, with the operator's next step.

    `severity` is critical (something is not served, or data is at risk), warning (an operator must
    act before the next failure) or info.
    """

    kind: Kind | NewerKind
    severity: Severity
    what: str
    next_step: str

    @classmethod
    def of(
        cls, found: cluster_pb2.StateProblem | backup_pb2.BackupProblem | tier_pb2.TierProblem
    ) -> Problem:
        """Converts a problem that the answering node reports in its status."""
        kind = _KINDS.get(found.kind) or NewerKind(found.kind)
        severity = next((known for known in SEVERITIES if known == found.severity), SEVERITIES[1])
        return cls(kind, severity, found.what, found.next_step)

    @property
    def stops_service(self) -> bool:
        """Whether this problem makes the cluster's overall health `unavailable`."""
        may_stop = isinstance(self.kind, Kind) and self.kind.properties.stops_service
        return may_stop and self.severity == "critical"

    @property
    def headline(self) -> Headline | None:
        """The one-line summary to show if this problem makes the cluster's health `degraded`; None
        if everything is still served.
        """
        return self.kind.properties.headline if isinstance(self.kind, Kind) else None

    def document(self) -> dict[str, str]:
        """Returns the problem as `-o json` and `-o yaml` print it."""
        return {**dataclasses.asdict(self), "kind": str(self.kind)}


def is_member(node: cluster_pb2.NodeStatus) -> bool:
    """Returns whether the node has not been removed from the cluster."""
    return node.member != "removed"

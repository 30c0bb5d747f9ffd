"""Assesses the cluster's health every few seconds, as this node sees it.

The result feeds the node's metrics, its log and the cluster page, and decides what the node refuses
because its own clock is off. The rules are in `assessment.py`.
"""

import collections
import dataclasses
import logging
import time
from collections.abc import Mapping
from typing import get_args

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.health.assessment import Assessment, Verdict, assess
from quorepo.rpc.edge.health.clock_problems import clock_offsets_s, clock_text, is_refused
from quorepo.rpc.edge.health.cluster_status import ClusterStatus
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.storage.processes.logs import fields
from quorepo.v1 import cluster_pb2

log = logging.getLogger(__name__)

_INTERVAL_S = 5.0


@dataclasses.dataclass(frozen=True, slots=True)
class HealthCheck:
    """The result of one check of the cluster's health. `at_s` is its end time in Unix seconds."""

    status: cluster_pb2.GetStatusResponse
    assessment: Assessment
    at_s: float


class HealthWatch:
    """Checks the cluster's health every few seconds, updates the metrics and logs changes.

    Runs in the edge's event loop.
    """

    def __init__(
        self,
        cluster_status: ClusterStatus,
        push_slots: PushSlots,
        readiness: Readiness,
        metrics: EdgeMetrics,
        node: NodeSection,
    ) -> None:
        self._cluster_status = cluster_status
        self._push_slots = push_slots
        self._readiness = readiness
        self._metrics = metrics
        self._node = node
        self._logged: object = ("healthy", [])
        self._seen: object = None
        self._cluster_id = ""
        self._last: HealthCheck | None = None

    def job(self) -> BackgroundJob:
        """Returns the job that assesses the cluster's health. An error keeps the last result."""
        return BackgroundJob("health", self.check, _INTERVAL_S, starts_immediately=True)

    async def last_check(self) -> HealthCheck:
        """Returns the last check's result, and runs a check only if there is none yet."""
        return self._last or await self.check()

    async def check(self) -> HealthCheck:
        """Assesses the cluster once, for all consumers."""
        status = await self._cluster_status.take()
        assessment = assess(status)
        kinds = collections.Counter[str](problem.kind for problem in assessment.problems)
        self._count(assessment.verdict, kinds, status.cluster_id)
        self._metrics.backup.status = status.backup
        for field, gauge in self._metrics.tier.items():
            gauge.set(getattr(status.tier, field))
        self._check_clock_offset(status)
        self._readiness.note_services(assessment.services)
        self._log_change(assessment)
        self._last = HealthCheck(status, assessment, time.time())
        return self._last

    def _count(self, verdict: Verdict, kinds: Mapping[str, int], cluster_id: str) -> None:
        """Records the number of problems of each kind in the cluster."""
        for name in get_args(Verdict):
            self._metrics.health.labels(name).set(name == verdict)
        for kind in Kind:
            self._metrics.health_problems.labels(kind).set(kinds.get(kind, 0))
        if cluster_id != self._cluster_id:
            self._metrics.cluster_info.clear()
            self._cluster_id = cluster_id
        if cluster_id:
            self._metrics.cluster_info.labels(cluster_id).set(1)

    def _check_clock_offset(self, status: cluster_pb2.GetStatusResponse) -> None:
        """Records this clock's offset, and refuses pushes if the log would refuse their times."""
        own = self._node.name
        offset_s = clock_offsets_s(status.nodes).get(own, 0.0)
        self._readiness.clock_offset_s = offset_s
        self._metrics.clock_offset.set(offset_s)
        self._push_slots.problem = (
            f"the clock of this node is {clock_text(offset_s)}" if is_refused(offset_s) else ""
        )

    def _log_change(self, assessment: Assessment) -> None:
        """Logs a change once it has lasted for two checks, so that an election causes no line."""
        serious = [p for p in assessment.problems if p.severity != "info"]
        summary = (assessment.verdict, [(p.kind, p.severity) for p in serious])
        before, self._seen = self._seen, summary
        if summary == self._logged or summary != before:
            return
        self._logged = summary
        log.log(
            logging.WARNING if serious else logging.INFO,
            "cluster health",
            extra=fields(
                verdict=assessment.verdict,
                served=assessment.served,
                next_failure=assessment.next_failure,
                problems="; ".join(problem.what for problem in serious),
            ),
        )

"""Collects the tier's counters and problems for this node's status."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from prometheus_client import Counter

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.tier.cached_disk import StoreFails
from quorepo.cluster.tier.eviction import Evictor
from quorepo.internal.v1 import archiver_pb2, core_pb2
from quorepo.storage.disk.presence import exists

OUTDATED = "tier-outdated"  # a file in the data directory: a clone of this cluster was ahead of it
_SUSPECTS_MAX = 100
_FAILURE_SHOWN_S = 300.0


class TierState:
    """Collects this node's tier counters and problems for its status, in the core's event loop."""

    def __init__(self, evictor: Evictor, metrics: ClusterMetrics, url: str, data_dir: Path) -> None:
        self._outdated = data_dir / OUTDATED
        self._evictor, self._metrics = evictor, metrics
        self._status = archiver_pb2.CoreTier(url=url)
        self._called_at = time.monotonic()
        self._failure: tuple[float, StoreFails] | None = None  # of an operator's last command

    @contextlib.contextmanager
    def noting_failure(self) -> Iterator[None]:
        """Records a StoreFails from the `with` block for the health report, because the uploader
        may not notice the failure for an hour.
        """
        try:
            yield
        except StoreFails as failure:
            self._failure = time.monotonic(), failure
            raise
        self._failure = None

    def report(self, report: archiver_pb2.TierReport) -> None:
        """Stores the archiver's latest report on the tier."""
        self._status.report.CopyFrom(report)
        self._called_at = time.monotonic()

    def note_failed_load(self, answer: core_pb2.LoadResponse) -> None:
        """Records a failed download of evicted files, for the health report.

        Lost files become suspects, which the archiver reports, because it also sees when they are
        back.
        """
        status, now_ms = self._status, time.time_ns() // 1_000_000
        if not answer.lost_names:
            status.load_problem, status.load_failed_ms = answer.problem, now_ms
        status.suspects.update({name.hex(): now_ms for name in answer.lost_names})
        for name in sorted(status.suspects, key=status.suspects.__getitem__)[:-_SUSPECTS_MAX]:
            del status.suspects[name]

    def describe(self) -> archiver_pb2.CoreTier:
        """Builds the tier's part of this node's status."""
        metrics = self._metrics
        tier = archiver_pb2.CoreTier(
            silent_ms=int((time.monotonic() - self._called_at) * 1000),
            eviction_problem=self._evictor.problem,
            was_outdated=exists(self._outdated, on_error=True),
            loads=_total(metrics.tier_loads.labels("loaded")),
            failed_loads=_total(metrics.tier_loads.labels("failed")),
            loaded_bytes=_total(metrics.tier_loaded_bytes),
            evictions=_total(metrics.tier_evictions),
            evicted_bytes=_total(metrics.tier_evicted_bytes),
        )
        tier.MergeFrom(self._status)
        if self._failure and time.monotonic() < self._failure[0] + _FAILURE_SHOWN_S:
            failure = self._failure[1]
            if all(one.what != failure.message for one in tier.report.problems):
                step = failure.next_step or "fix the store, and repeat the command that failed"
                tier.report.problems.add(what=failure.message, next_step=step)
        return tier


def _total(counter: Counter) -> int:
    samples = (sample for metric in counter.collect() for sample in metric.samples)
    return int(sum(sample.value for sample in samples if sample.name.endswith("_total")))

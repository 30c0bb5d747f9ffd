"""The backup's metrics. Every edge shows the whole cluster's backup, as its health watch saw it."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from quorepo.v1 import backup_pb2


class BackupMetrics(Collector):
    """Has no series for a figure that is not known, because "0 seconds behind" would be false."""

    def __init__(self) -> None:
        self.status = backup_pb2.BackupStatus()

    def collect(self) -> Iterator[Metric]:
        status = self.status
        if not status.groups:
            return
        entries = sum(group.behind_entries for group in status.groups)
        base_s = min(group.base_time.seconds for group in status.groups)
        verified_s = status.verification_time.seconds
        gauges: list[tuple[str, str, float]] = []
        if status.HasField("behind_s"):
            meaning = "Age of the oldest change that the archive lacks."
            gauges += [
                ("behind_seconds", meaning, status.behind_s),
                ("behind_entries", "Committed log entries that the archive lacks.", entries),
            ]
        if base_s:
            meaning = "Every group has a base of this time or later."
            gauges.append(("base_timestamp_seconds", meaning, base_s))
        if status.size_bytes:  # the archive was surveyed
            gauges += [
                ("archive_bytes", "Size of the archive at its last listing.", status.size_bytes),
                ("verification_timestamp_seconds", "The last verification; 0: none.", verified_s),
                ("verification_passed", "1 if it passed.", status.verification_passed),
            ]
        for name, meaning, value in gauges:
            yield GaugeMetricFamily(f"quorepo_backup_{name}", meaning, value)
        meaning = "Bytes that this node sent to the archive."
        yield CounterMetricFamily("quorepo_backup_written_bytes", meaning, status.written_bytes)

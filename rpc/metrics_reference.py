"""Writes docs/metrics.md from the declarations of the metrics; `make generate` runs it."""

import sys
from collections.abc import Iterable, Iterator
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics import MetricWrapperBase

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.rpc.edge.health.process_metrics import ProcessMetrics
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.v1 import backup_pb2

_INTRODUCTION = """\
# Metrics

Generated from the declarations of the metrics by `make generate`; do not edit.

Each node serves these metrics at `/metrics` on `listen.metrics`. [Monitoring](monitoring.md)
describes the alerts and dashboards.

- A metric with labels may have no series until its first event.
- A histogram has the series `NAME_bucket`, `NAME_sum` and `NAME_count`.
- Counters and histograms of the edge and the core also have `NAME_created`, the Unix time at which
  the series began. It takes the place of a counter's `_total`.
"""
_PROCESSES = """\
The label `process` is `supervisor`, `core`, `edge`, `template` (which starts the workers),
`archiver` (only with a `backup.url`), `front-1` and so on (only with `workers.fronts`), or
`workers`. `workers` is the sum of all other processes: those that check and build packs, imports
and trial restores. Its CPU time includes the workers that have ended."""
_BACKUP = """\
The archivers report these figures, and every node's edge serves them. An unknown figure has no
series."""
_CORE = "These metrics are missing while `quorepo_core_up` is 0."


def reference() -> str:
    """Returns the reference of all metrics as Markdown."""
    edge = EdgeMetrics()
    edge.registry.unregister(edge.backup)
    group = backup_pb2.BackupGroup()  # with every figure known
    group.base_time.seconds = 1
    edge.backup.status = backup_pb2.BackupStatus(groups=[group], behind_s=0, size_bytes=1)
    core_up = GaugeMetricFamily("quorepo_core_up", "Whether this node's core process answered.")
    sections: tuple[tuple[str, str, list[Any], list[Any]], ...] = (
        ("Processes", _PROCESSES, [ProcessMetrics()], []),
        ("Edge", "Requests of clients, and maintenance.", _collectors(edge.registry), [core_up]),
        ("Core", _CORE, _collectors(ClusterMetrics(CollectorRegistry()).registry), []),
        ("Archiver", _BACKUP, [edge.backup], []),
    )
    lines = [_INTRODUCTION]
    for title, text, collectors, families in sections:
        lines += [f"## {title}\n", f"{text}\n", "| name | type | labels | meaning |"]
        rows = [*_rows(collectors), *(_row(family, ()) for family in families)]
        lines += ["|---|---|---|---|", *sorted(rows), ""]
    return "\n".join(lines)


# prometheus_client has no public way to list collectors, or the labels of a metric without series.
def _collectors(registry: CollectorRegistry) -> list[Any]:
    return list(registry._collector_to_names)


def _rows(collectors: Iterable[Any]) -> Iterator[str]:
    for collector in collectors:
        for family in collector.collect():
            declared = collector if isinstance(collector, MetricWrapperBase) else family
            yield _row(family, declared._labelnames)


def _row(family: Any, labels: Iterable[str]) -> str:
    name = family.name + ("_total" if family.type == "counter" else "")
    meaning = family.documentation.replace("|", "\\|").replace("<", "&lt;")
    return f"| `{name}` | {family.type} | {', '.join(f'`{x}`' for x in labels)} | {meaning} |"


if __name__ == "__main__":
    sys.stdout.write(reference())

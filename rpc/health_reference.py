"""Writes docs/health.md from the kinds of health problems; `make generate` runs it."""

import sys

from quorepo.cluster.problem_kinds import Kind, Subject

_INTRODUCTION = """\
# Health problems

Generated from `cluster/problem_kinds.py` by `make generate`; do not edit.

Each problem of [`quorepo cluster health`](monitoring.md#cluster-health) has one of these kinds.
Scripts find it as `kind` in `-o json`, and alerts as the label of `quorepo_health_problems`.
A problem's severity is `critical`, `warning` or `info`, and only `info` leaves the cluster
`healthy`. The last column has the verdict that a critical problem causes, if it is not `degraded`.
"""


def reference() -> str:
    """Returns the reference of all kinds of health problems as Markdown."""
    lines = [_INTRODUCTION]
    for subject in Subject:
        lines += [f"## {subject}\n", "| `kind` | meaning | if critical |", "|---|---|---|"]
        lines += [_row(kind) for kind in Kind if kind.properties.subject is subject]
        lines.append("")
    return "\n".join(lines)


def _row(kind: Kind) -> str:
    verdict = "`unavailable` " if kind.properties.stops_service else ""
    return f"| `{kind}` | {kind.properties.meaning} | {verdict}|"


if __name__ == "__main__":
    sys.stdout.write(reference())

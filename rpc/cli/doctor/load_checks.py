"""Checks whether the CPU use of the single edge process is a running node's bottleneck.

Only reads /proc.
"""

import contextlib
from collections.abc import Iterator

import psutil

from quorepo.rpc.cli.doctor.findings import Finding, Machine
from quorepo.storage.processes.process_tree import children

_SAMPLE_S = 1.0
_SATURATED_CORES = 0.8  # as in the alert QuorepoEdgeSaturated


def check_edge_load(machine: Machine) -> Iterator[Finding]:
    """Measures the edge's CPU use, and suggests fronts if the edge is saturated."""
    try:
        commands = _sibling_commands(machine.core_pid) if machine.core_pid else {}
        edges = [pid for pid, words in commands.items() if "quorepo.rpc.node.edge_main" in words]
        cores = _cores_used(edges[0]) if edges else None
    except psutil.Error, OSError:  # the process has ended, or is hidden from this user or container
        cores = None
    if cores is None:
        yield Finding(18, "skipped", "no running edge found", "run doctor while the node is busy")
        return
    fronts = sum("quorepo.rpc.node.front_main" in words for words in commands.values())
    what = f"the edge uses {cores:.0%} of a core; fronts: {fronts}"
    if cores < _SATURATED_CORES:
        yield Finding(18, "ok", what)
        return
    if fronts:
        step = "more fronts will not help: spread the clients over more nodes"
    elif machine.config.workers.fronts == "auto":
        step = "give the node at least four cores and 2 GiB (in a pod: as limits), and restart it"
    else:
        step = (
            'if `quorepo top` shows mostly reads, set workers.fronts = "auto" and restart the '
            "node; that needs four cores. Otherwise spread the clients over more nodes"
        )
    # No warning, because one busy second must not fail a script that runs `doctor --strict`.
    yield Finding(18, "info", f"saturated: {what}", step)


def _sibling_commands(pid: int) -> dict[int, list[str]]:
    """Returns the command line of each child of this process's parent."""
    commands = {}
    for child in children(psutil.Process(pid).ppid()):
        with contextlib.suppress(psutil.NoSuchProcess):  # it has just ended
            commands[child] = psutil.Process(child).cmdline()
    return commands


def _cores_used(pid: int) -> float:
    return psutil.Process(pid).cpu_percent(_SAMPLE_S) / 100

"""Turns the signs of an unfit node, such as a slow disk, into health problems. Only
cluster/members/fitness.py decides whether a node is unfit.

Signs that have their own kind of problem, such as a full disk, are left to those rules.
"""

from collections.abc import Iterator

from quorepo.cluster.members.fitness import Sign
from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.group_problems import has_working_majority
from quorepo.rpc.edge.health.problem import Problem
from quorepo.rpc.edge.health.shared_causes import nodes_stalled_in_apply
from quorepo.v1 import cluster_pb2

_CHECK_DISK = "on {name}: dmesg, iostat -x 1"
RESTART_ADVICE = (
    "the node restarts a hung process after about a minute; if this persists, check the log of "
    "{name} and restart it"
)

# What is wrong, and the next step.
_TEXTS: dict[str, tuple[str, str]] = {
    Sign.DISK_SLOW: (
        "the disk of {name} takes {sync_ms} ms for a sync, far longer than those of most voters: "
        "requests there are slow",
        f"{_CHECK_DISK}; check the volume's IOPS limit, and what else uses it",
    ),
    Sign.PACKS_STALLED: (
        "a pack write hangs on {name}: it cannot store large pushes",
        f"{_CHECK_DISK}; if the disk works, restart {{name}}",
    ),
    Sign.APPLY_STALLED: (
        "{name} has stopped applying its log: requests there wait or fail",
        f"after a push of very many refs, wait. Otherwise {_CHECK_DISK}; if the disk works, "
        "restart {name}",
    ),
    Sign.EDGE_SILENT: (
        "the edge process of {name} is silent, though its core runs and still replicates",
        RESTART_ADVICE,
    ),
    Sign.WORKERS_STALLED: (
        "the worker processes of {name} make no progress: pushes and clones there hang",
        RESTART_ADVICE,
    ),
}
_DRAIN = ". To send its clients to the other nodes meanwhile: quorepo node drain {name}"
_OF_DISK = (Sign.DISK_SLOW, Sign.PACKS_STALLED, Sign.APPLY_STALLED, Sign.WORKERS_STALLED)


def fitness_problems(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields a problem for each sign that a node is unfit, such as a slow disk, unless another
    problem explains it.
    """
    explained = set(_OF_DISK if node.condition.write_stalled_ms else ())
    if node.name in nodes_stalled_in_apply(status):
        explained.add(Sign.APPLY_STALLED)
    values = {"name": node.name, "sync_ms": node.condition.sync_ms}

    for sign in node.condition.unfit:
        if sign in _TEXTS and sign not in explained:
            what, step = (text.format(**values) for text in _TEXTS[sign])
            if sign == Sign.DISK_SLOW and has_working_majority(status):
                step += _DRAIN.format(**values)
            yield Problem(Kind.NODE_UNFIT, "warning", what, step)

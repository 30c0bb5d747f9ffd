"""Assesses a cluster's health: what each node serves now, what would happen if one more node
failed, and what the operator should do.

One pure function of a status of the cluster. `quorepo cluster health`, `status` and `doctor`, the
cluster page, /readyz, the metrics and so the alerts all come from here, so that they never differ.
Owns the verdict; the modules that it imports have the rules for each subject.
"""

import dataclasses
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.certificate_problems import certificate_problems
from quorepo.rpc.edge.health.clock_problems import (
    clock_offsets_s,
    clock_problems,
    is_refused,
    log_time_ahead_s,
    log_time_problems,
)
from quorepo.rpc.edge.health.group_problems import group_problems, next_failure_text
from quorepo.rpc.edge.health.link_problems import broken_links, is_cut_off
from quorepo.rpc.edge.health.member_problems import (
    blocked_by_old_level,
    fence_problems,
    membership_problems,
    node_problems,
    own_removal,
)
from quorepo.rpc.edge.health.problem import SEVERITIES, Problem, is_member
from quorepo.rpc.edge.health.procedures import leave_old_cluster
from quorepo.rpc.edge.health.services import CUT_OFF, LEVEL_TOO_LOW, Service, service_of
from quorepo.rpc.edge.health.setting_problems import (
    access_problems,
    pending_restarts,
    setting_problems,
    ssh_algorithm_problems,
)
from quorepo.rpc.edge.health.shared_causes import (
    no_service,
    slow_entry_problems,
    takes_pushes,
    with_safe_advice,
)
from quorepo.rpc.edge.health.slowness import lagging_nodes, slow_links, unstable_links
from quorepo.rpc.edge.health.tier_status import refusing_pushes
from quorepo.rpc.edge.health.url_problems import nodes_with_url_down, url_problems
from quorepo.v1 import cluster_pb2

Verdict = Literal["healthy", "degraded", "unavailable"]

# They explain other problems, and so come before those of their severity.
_CAUSES = (Kind.ENTRY_FAILS, Kind.CORE_FAILED, Kind.LEVEL_HELD, Kind.TOO_OLD)

_MEANINGS = {
    "healthy": "everything is served, every node answers",
    "degraded": "everything is served, but act before the next failure",
    "unavailable": "pushes or reads are not served",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Assessment:
    """The verdict on a cluster's health, with its problems and what each node serves.

    `problems` lists the worst problem first. `next_failure` describes for the operator what would
    happen after one more failure.
    """

    verdict: Verdict
    problems: tuple[Problem, ...]
    services: tuple[Service, ...]
    next_failure: str

    def document(self) -> dict[str, Any]:
        """Returns the cluster's health as the dict that the command line prints with `-o json`."""
        return {
            "verdict": self.verdict,
            "served": [dataclasses.asdict(service) for service in self.services],
            "next_failure": self.next_failure,
            "problems": [problem.document() for problem in self.problems],
        }

    @property
    def meaning(self) -> str:
        """A short explanation, for operators, of the cluster's overall health verdict, such as
        `degraded`.
        """
        headlines = [problem.headline for problem in self.problems if problem.headline]
        if self.verdict == "degraded" and headlines:
            return min(headlines).text
        return _MEANINGS[self.verdict]

    @property
    def served(self) -> str:
        """One line that says what each node serves now."""
        alike: dict[tuple[str, str], list[str]] = {}
        for service in self.services:
            why = f" ({service.why})" if service.why else ""
            alike.setdefault((service.what, why), []).append(service.node)
        return "; ".join(
            f"{what} at {', '.join(nodes)}{why}" for (what, why), nodes in alike.items()
        )


def assess(status: cluster_pb2.GetStatusResponse) -> Assessment:
    """Assesses the cluster's health: lists its problems by severity, and what each node serves."""
    offsets_s = clock_offsets_s(status.nodes)
    services = _services(status, offsets_s)
    if (removal := own_removal(status)) and not _is_given_up(status):
        own = Service(status.answered_by, clones=False, pushes=False, why="it was removed")
        return Assessment("unavailable", (removal,), (own,), "only a member knows")

    problems = _problems(status, offsets_s, services)
    if _verdict(problems) != "unavailable" and (outage := no_service(status, services)):
        causes = itertools.takewhile(lambda problem: problem.kind in _CAUSES, problems)
        problems.insert(sum(cause.severity == "critical" for cause in causes), outage)

    return Assessment(
        verdict=_verdict(problems),
        problems=tuple(_with_superseded_advice(with_safe_advice(problems, status), status)),
        services=tuple(services),
        next_failure=next_failure_text(status, takes_pushes=takes_pushes(services)),
    )


def _problems(
    status: cluster_pb2.GetStatusResponse,
    offsets_s: Mapping[str, float],
    services: Sequence[Service],
) -> list[Problem]:
    """Returns all problems, the worst first. Those of one severity keep the order below."""
    members = list(filter(is_member, status.nodes))
    found = [
        *(Problem.of(one) for node in members for one in node.condition.state_problems),
        *membership_problems(status),
        *fence_problems(status),
        *clock_problems(offsets_s),
        *certificate_problems(members),
        *log_time_problems(status),
        *(problem for node in status.nodes for problem in node_problems(node, status)),
        *url_problems(members),
        *broken_links(status),
        *unstable_links(status),
        *slow_links(status),
        *lagging_nodes(status),
        *group_problems(status),
        *slow_entry_problems(status, services),
        *map(Problem.of, status.backup.problems),
        *map(Problem.of, status.tier.problems),
        *_of_mirrors(status),
        *map(_of_stalled_move, status.stalled_moves),
        *setting_problems(members),
        *pending_restarts([node for node in members if node.reachable]),
        *ssh_algorithm_problems(members),
        *access_problems([node for node in members if node.reachable]),
    ]
    return sorted(found, key=lambda one: (SEVERITIES.index(one.severity), one.kind not in _CAUSES))


def _services(
    status: cluster_pb2.GetStatusResponse, offsets_s: Mapping[str, float]
) -> list[Service]:
    """Returns what each member serves, given its own condition and that of the cluster."""
    members = list(filter(is_member, status.nodes))
    url_down = nodes_with_url_down(members)
    is_log_time_ahead = is_refused(-log_time_ahead_s(status))
    over_backlog_limit = refusing_pushes(status.tier)
    below_base = {node.name for node in blocked_by_old_level(status)}

    services = []
    for node in members:
        service = service_of(node, offsets_s.get(node.name, 0.0))
        if is_cut_off(node, status):
            service = dataclasses.replace(service, why=CUT_OFF)
        elif node.name in url_down and not service.why:
            # Only `why` changes, because readiness depends on the other fields.
            service = dataclasses.replace(service, why="but its URL is down")

        if service.pushes and is_log_time_ahead:
            service = dataclasses.replace(service, pushes=False, why="log time is ahead")
        elif service.pushes and node.name in below_base:
            service = dataclasses.replace(service, pushes=False, why=LEVEL_TOO_LOW)
        elif service.pushes and node.name in over_backlog_limit:
            why = "the tier's backlog is above its limit"
            service = dataclasses.replace(service, pushes=False, why=why)
        services.append(service)

    if _has_only_full_leaders(status, services):
        why = "the leader's disk is full"
        return [
            Service(one.node, one.clones, False, why) if one.pushes else one for one in services
        ]
    return services


def _has_only_full_leaders(
    status: cluster_pb2.GetStatusResponse, services: Sequence[Service]
) -> bool:
    """Returns whether a leader is below its reserve, and no voter with space can take over."""
    leaders = {group.leader for group in status.groups}
    voters = {node.name for node in status.nodes if node.member == "voter"}
    is_low = any(node.name in leaders and node.condition.disk_lacks for node in status.nodes)
    return is_low and not takes_pushes([one for one in services if one.node in voters])


def _with_superseded_advice(
    problems: Sequence[Problem], status: cluster_pb2.GetStatusResponse
) -> Sequence[Problem]:
    """Replaces the problems' advice if another cluster has taken over.

    All repairs here are wrong then, and a second take-over harms.
    """
    if not _is_given_up(status):
        return problems
    first = min(problems, key=lambda p: (p.kind != Kind.SUPERSEDED, p.kind != Kind.SECOND_CLUSTER))
    rest = (p for p in problems if p is not first and p.severity != "info")
    return [
        dataclasses.replace(first, next_step=leave_old_cluster(status)),
        *(
            dataclasses.replace(p, next_step="no action: another cluster has taken over")
            for p in rest
        ),
    ]


def _is_given_up(status: cluster_pb2.GetStatusResponse) -> bool:
    return any(
        node.other_cluster_removed_us or (node.condition.superseded_by and is_member(node))
        for node in status.nodes
    )


def _verdict(problems: Iterable[Problem]) -> Verdict:
    """Returns the overall health. `degraded`: the cluster serves, but an operator should act."""
    if any(problem.stops_service for problem in problems):
        return "unavailable"
    return "degraded" if any(p.severity != "info" for p in problems) else "healthy"


def _of_stalled_move(paths: str) -> Problem:
    what = f"a folder's move is unfinished, and stands still{paths and ': '}{paths}"
    advice = f"quorepo repo rename {paths}; or swap the paths to move back"
    unnamed = "quorepo cluster health; it names the folders to an admin of '/'"
    return Problem(Kind.MOVE_STALLED, "warning", what, advice if paths else unnamed)


def _of_mirrors(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    if count := status.troubled_mirrors:
        what = f"mirrors that need an admin, are failing, or are incomplete: {count}"
        if paths := status.troubled_mirror_paths:
            what += f" ({', '.join(paths)}{', …' if count > len(paths) else ''})"
        advice = "quorepo mirror status [PATH]; it lists them all, with their causes"
        yield Problem(Kind.MIRROR_STUCK, "warning", what, advice)

"""What is wrong with a cluster: what each node serves now, what the next failure costs, what to do.

One pure function of a status of the cluster. `quorepo cluster health`, `status` and `doctor`, the
cluster page, /readyz, the metrics and so the alerts all come from here, so that they never differ.
Owns the rules and the words. Must not know how the status was taken or how problems are shown.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

from quorepo.cluster.backup.site.fence_record import superseded_text
from quorepo.cluster.members.cluster_record import FIND_THE_CLUSTER, MEND_THE_RECORD
from quorepo.cluster.members.lag import is_lagging
from quorepo.cluster.node_phase import DRAIN_PHASES, NodePhase
from quorepo.cluster.state.commands import FIRST_SEEN_AHEAD_MS_MAX, REQUEST_WINDOW_MS
from quorepo.rpc.common.loopback import stays_here
from quorepo.rpc.edge.health.certificate_problems import certificate_problems
from quorepo.rpc.edge.health.problem import Problem, Severity
from quorepo.rpc.edge.health.procedures import (
    add_new_node,
    come_back,
    go_on_alone,
    leave_old_cluster,
)
from quorepo.rpc.edge.health.slowness import (
    copy_text,
    dead_links,
    lagging_nodes,
    misplaced_leader,
    round_trips,
    slow_links,
)
from quorepo.rpc.edge.health.tier_status import refusing_pushes
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.v1 import cluster_pb2

Verdict = Literal["healthy", "degraded", "unavailable"]

# What a problem is called by programs: the field `kind`, the label of quorepo_health_problems.
KINDS = (
    *("no_group", "no_majority", "no_leader", "out_of_service", "second_cluster"),
    *("superseded", "no_lease", "majority_behind", "nothing_served"),
    *("log_time_ahead", "deletion_paused"),
    *("next_failure", "node_silent", "node_not_ready", "disk_full", "disk_stalled", "clock_off"),
    *("packs_missing", "replica_behind", "learner_behind", "disconnected", "versions"),
    *("certificate_expires", "ca_expires", "certificate_unusable", "handshake_failed"),
    *("link_slow", "link_long", "node_slow", "leader_misplaced"),
    *("users_files_differ", "users_file_unusable", "file_users_only", "issuer_keys_old"),
    *("callback_stopped", "webhook_stuck", "mirror_stuck", "job_failing", "settings_differ"),
    *("backup_behind", "backup_backlog", "backup_gap", "backup_failing", "backup_differs"),
    *("backup_unsound", "backup_unverified", "job_overdue"),
    *("tier_failing", "tier_differs", "tier_backlog", "tier_full", "tier_behind"),
    *("tier_no_room", "tier_loads_fail", "tier_lost", "tier_shared", "tier_one_copy"),
    *("removed_member", "drained", "learner", "ssh_algorithms_differ"),
)
OFFERED_HOST_KEYS = "the set of SSH host keys"  # nodes compare it like a key that must agree
_MEANINGS = {
    "healthy": "everything is served, every node answers",
    "degraded": "everything is served, but act before the next failure",
    "unavailable": "pushes or reads are not served",
}
_DEGRADED_MEANINGS = {  # the worst first
    "tier_lost": "stored files are lost, and their repositories cannot be read",
    "majority_behind": "pushes wait for a voter that is behind",
    "tier_full": "some nodes refuse pushes",
    "tier_loads_fail": "reads of cold repositories have failed",
    "tier_failing": "the tier fails, so cold repositories may not be served",
    "tier_differs": "a node without the cluster's tier.url cannot read cold repositories",
    "tier_no_room": "a node has no disk space to load cold repositories",
    "callback_stopped": "a stopped callback may refuse the pushes to its path",
}
_ORDER: tuple[Severity, ...] = ("critical", "warning", "info")
_NOT_SERVED = frozenset(
    {
        "no_group",
        "no_majority",
        "no_leader",
        "majority_behind",
        "nothing_served",
        "out_of_service",
        "superseded",
        "no_lease",
        "log_time_ahead",
        "tier_full",
    }
)

LAG_ENTRIES_MAX = 1000
_BEHIND_S_MAX = 60.0
_MAY_BE_OLD = "there is no majority: they may be old"
_LEARNER_MAY_BE_OLD = "this learner is behind, or has no majority: clones may be old"
_WHAT_A_CACHE_KEEPS = (
    ". It cannot evict the backlog or a repository that is in use: quorepo tier status"
)
_SUPERSEDED = "its cluster was superseded: they lack the pushes to the new cluster"

# A clock that is off by more is reported. The log refuses what a clock made that is off by hours.
_CLOCK_OFF_S = 60.0
_CLOCK_BEHIND_S_MAX = REQUEST_WINDOW_MS / 1000
_CLOCK_AHEAD_S_MAX = FIRST_SEEN_AHEAD_MS_MAX / 1000


@dataclasses.dataclass(frozen=True, slots=True)
class Service:
    """Whether a node serves clones and pushes now. `why` gives the cause of any restriction."""

    node: str
    clones: bool
    pushes: bool
    why: str = ""

    @property
    def what(self) -> str:
        """What the node serves, in words."""
        if not self.clones:
            return "nothing"
        return "pushes and clones" if self.pushes else "clones only"

    @property
    def may_be_old(self) -> bool:
        """Whether its clones may lack acknowledged pushes."""
        return self.why in (_MAY_BE_OLD, _LEARNER_MAY_BE_OLD, _SUPERSEDED)


@dataclasses.dataclass(frozen=True, slots=True)
class Judgement:
    """The verdict on a cluster's health, with its problems and what each node serves.

    `problems` lists the worst problem first. `next_failure` tells the operator in words what would
    happen after one more failure.
    """

    verdict: Verdict
    problems: tuple[Problem, ...]
    services: tuple[Service, ...]
    next_failure: str

    def document(self) -> dict[str, Any]:
        """Returns the document that `-o json` prints."""
        return {
            "verdict": self.verdict,
            "served": [dataclasses.asdict(service) for service in self.services],
            "next_failure": self.next_failure,
            "problems": [dataclasses.asdict(problem) for problem in self.problems],
        }

    @property
    def meaning(self) -> str:
        """What the verdict means."""
        kinds = {problem.kind for problem in self.problems if self.verdict == "degraded"}
        special = (text for kind, text in _DEGRADED_MEANINGS.items() if kind in kinds)
        return next(special, _MEANINGS[self.verdict])

    @property
    def served(self) -> str:
        """One line that says what each node serves now."""
        alike: dict[str, list[str]] = {}
        for service in self.services:
            why = f" ({service.why})" if service.why else ""
            alike.setdefault(f"{service.what} at {{}}{why}", []).append(service.node)
        return "; ".join(text.format(", ".join(nodes)) for text, nodes in alike.items())


def judge(status: cluster_pb2.GetStatusResponse) -> Judgement:
    """Judges the cluster's health: lists its problems by severity, and what each node serves."""
    offsets_s = clock_offsets_s(status.nodes)
    found = [
        *_of_the_cluster(status),
        *_of_fences(status),
        *_of_clocks(offsets_s),
        *certificate_problems(list(filter(_member, status.nodes))),
        *_of_log_time(status),
        *(problem for node in status.nodes for problem in _of_node(node, status)),
        *dead_links(status),
        *slow_links(status),
        *lagging_nodes(status),
        *_of_groups(status),
        *_of_backup(status),
        *_of_tier(status),
        *_of_mirrors(status),
        *_of_settings(filter(_member, status.nodes)),
        *_of_ssh_algorithms(filter(_member, status.nodes)),
        *_of_users([node for node in status.nodes if node.reachable and _member(node)]),
    ]
    problems = sorted(found, key=lambda problem: _ORDER.index(problem.severity))
    has_leaders = all(group.leader for group in status.groups)
    services = [
        service_of(node, offsets_s.get(node.name, 0.0), has_leaders=has_leaders)
        for node in status.nodes
        if _member(node)
    ]
    if services and not any(one.clones for one in services) and _verdict(problems) != "unavailable":
        step = "after a start or an election, wait a few seconds; otherwise see the other problems"
        problems.insert(0, Problem("nothing_served", "critical", "no node is serving", step))
    if is_refused(-_log_time_ahead_s(status)):
        services = [
            dataclasses.replace(one, pushes=False, why="log time is ahead") if one.pushes else one
            for one in services
        ]
    refusing = refusing_pushes(status.tier)
    return Judgement(
        _verdict(problems),
        tuple(_of_a_cluster_given_up(problems, status)),
        tuple(
            dataclasses.replace(one, pushes=False, why="the tier's backlog is above its limit")
            if one.pushes and one.node in refusing
            else one
            for one in services
        ),
        _next_failure(status),
    )


def _of_a_cluster_given_up(
    problems: Sequence[Problem], status: cluster_pb2.GetStatusResponse
) -> Sequence[Problem]:
    """Replaces the problems' advice if another cluster has taken over.

    All repairs here are wrong then, and a second take-over harms.
    """
    if not _is_given_up(status):
        return problems
    first = min(problems, key=lambda p: (p.kind != "superseded", p.kind != "second_cluster"))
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
        node.other_cluster_removed_us or (node.condition.superseded_by and _member(node))
        for node in status.nodes
    )


def _verdict(problems: Iterable[Problem]) -> Verdict:
    """Returns the overall health. `degraded`: the cluster serves, but an operator should act."""
    if any(p.severity == "critical" and p.kind in _NOT_SERVED for p in problems):
        return "unavailable"
    return "degraded" if any(p.severity != "info" for p in problems) else "healthy"


def _member(node: cluster_pb2.NodeStatus) -> bool:
    return node.member != "removed"


# ---- what each node serves


def service_of(
    node: cluster_pb2.NodeStatus, clock_offset_s: float = 0.0, *, has_leaders: bool = True
) -> Service:
    """What git clients get from a node.

    Args:
        clock_offset_s: its clock against those of most members.
    """
    can_read = has_leaders or node.serves_without_majority
    if node.condition.superseded_by and can_read and not _is_unfit(node):
        return Service(node.name, clones=True, pushes=False, why=_SUPERSEDED)
    if node.serves_without_majority and not _is_unfit(node):
        why = _LEARNER_MAY_BE_OLD if node.ready else _MAY_BE_OLD  # a ready node knows a leader
        return Service(node.name, clones=True, pushes=False, why=why)
    if why := _serves_nothing(node):
        return Service(node.name, clones=False, pushes=False, why=why)
    why = ""
    if node.phase in DRAIN_PHASES or node.draining:
        why = "it is drained"
    elif node.condition.disk_lacks:
        why = f"its disk is full: fewer free {node.condition.disk_lacks} than its reserve"
    elif node.condition.lease_problem:
        why = "it has no lease from the archive"
    elif is_refused(clock_offset_s):
        why = f"its clock is {clock_text(clock_offset_s)}"
    return Service(node.name, clones=True, pushes=not why, why=why)


def _is_unfit(node: cluster_pb2.NodeStatus) -> str:
    """Returns the node's own fault that keeps it from serving; empty if it has none."""
    if not node.reachable:
        return "it does not answer"
    if node.problem:
        return "it is out of service"
    if node.other_cluster_id:
        return "it belongs to another cluster"
    if node.condition.write_stalled_ms:
        return "its disk hangs"
    return ""


def _serves_nothing(node: cluster_pb2.NodeStatus) -> str:
    if why := _is_unfit(node):
        return why
    if node.condition.disk_full:  # it is behind from the next push on
        lacks = node.condition.disk_lacks or "bytes"
        return f"its disk is full: fewer free {lacks} than half of its reserve"
    if not node.ready and node.phase not in DRAIN_PHASES:
        return _why_not_ready(node)
    return ""


def _why_not_ready(node: cluster_pb2.NodeStatus) -> str:
    phase = node.phase if node.phase != NodePhase.SERVING else ""
    return phase or "it has no leader, or has not caught up"


# ---- the members


def _of_the_cluster(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    asked = status.answered_by
    refused = any(node.name == asked and node.problem for node in status.nodes)
    if not status.groups and not refused:
        own = next((node for node in status.nodes if node.name == asked), cluster_pb2.NodeStatus())
        phase = own.phase
        yield Problem(
            "no_group",
            "critical",
            f"{asked} is not in any Raft group ({phase or 'phase unknown'}): it serves nothing",
            _into_a_group(asked, own.peer_address, phase),
        )
    versions: dict[str, list[str]] = {}
    for node in status.nodes:
        if node.version and _member(node):
            versions.setdefault(node.version, []).append(node.name)
    if len(versions) > 1:
        listed = "; ".join(f"{', '.join(names)}: {v}" for v, names in sorted(versions.items()))
        yield Problem(
            "versions",
            "warning",
            f"nodes run different versions ({listed})",
            "install the same version on every node, one node at a time",
        )


def _into_a_group(name: str, peer_address: str, phase: str) -> str:
    if phase == NodePhase.WAITS_FOR_RECORD:
        return MEND_THE_RECORD
    if phase == NodePhase.WAITS_FOR_CLUSTER:
        return FIND_THE_CLUSTER
    if phase == NodePhase.WAITS_FOR_REPLACE:
        return f"on another node: quorepo node replace {name}"
    if phase == NodePhase.WAITS_FOR_ADD:
        return (
            f"on another node: quorepo node add {name} --peer-address {peer_address}; at a second "
            "site, with --learner"
        )
    return f"check {name}'s log, and run quorepo doctor --config FILE on it"


def _of_fences(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    nodes = [node for node in status.nodes if _member(node)]
    if later := max((node.condition.superseded_by for node in nodes), default=0):
        yield Problem("superseded", "critical", superseded_text(later), leave_old_cluster(status))
    elif without := [node for node in nodes if node.condition.lease_problem]:
        yield Problem(
            "no_lease",
            "warning" if any(service_of(node).pushes for node in nodes) else "critical",
            f"no lease on {', '.join(node.name for node in without)}, so writes are refused: "
            f"{without[0].condition.lease_problem}",
            "make backup.url reachable from the node; writes then resume automatically",
        )


def _of_backup(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields the backup's problems.

    cluster/backup/archiver/backup_status.py finds them, as that needs the node's configuration.
    """
    for one in status.backup.problems:
        severity: Severity = "info" if one.severity == "info" else "warning"
        yield Problem(one.kind, severity, one.what, one.next_step)


def _of_tier(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields the tier's problems, which tier_status.py finds for `quorepo tier status` too."""
    for one in status.tier.problems:
        severity = next((known for known in _ORDER if known == one.severity), _ORDER[1])
        yield Problem(one.kind, severity, one.what, one.next_step)


def _of_mirrors(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    if count := status.troubled_mirrors:
        what = f"mirrors that need an admin, are failing, or are incomplete: {count}"
        if paths := status.troubled_mirror_paths:
            what += f" ({', '.join(paths)}{', …' if count > len(paths) else ''})"
        advice = "quorepo mirror status [PATH]; it lists them all, with their causes"
        yield Problem("mirror_stuck", "warning", what, advice)


def _of_settings(nodes: Iterable[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    keys: dict[str, dict[int, list[str]]] = {}
    for node in nodes:
        for one in node.differing_settings:
            keys.setdefault(one.key, {}).setdefault(one.variant, []).append(node.name)
    for key, variants in keys.items():
        if len(variants) > 1:
            listed = "; another on ".join(", ".join(names) for names in variants.values())
            step = (
                "compare the log lines `ssh serving`, and the files of cluster.tls.ca_key_file. "
                "To choose the types of derived keys, set ssh.derived_host_keys on all nodes"
                if key == OFFERED_HOST_KEYS
                else "during a rolling change, continue with the next node. Otherwise compare the "
                "files with quorepo config show, and correct them. Every key except git.fsck then "
                "needs a restart, one node at a time, even where the file is already correct"
            )
            what = f"{key} differs between nodes (one value on {listed})"
            yield Problem("settings_differ", "warning", what, step)


def _of_ssh_algorithms(nodes: Iterable[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    variants: dict[int, list[str]] = {}
    for node in nodes:
        if node.ssh_algorithms_variant:
            variants.setdefault(node.ssh_algorithms_variant, []).append(node.name)
    if len(variants) > 1:
        listed = "; another on ".join(", ".join(names) for names in variants.values())
        what = f"nodes offer different SSH algorithms (one set on {listed})"
        step = "to make them equal, set ssh.ciphers, ssh.macs and ssh.key_exchanges on all nodes"
        yield Problem("ssh_algorithms_differ", "info", what, step)


def _of_users(nodes: Iterable[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    variants: dict[int, list[str]] = {}
    for node in nodes:
        if node.users_file_variant:
            variants.setdefault(node.users_file_variant, []).append(node.name)
        if node.users_file_unusable:
            yield Problem(
                "users_file_unusable",
                "warning",
                f"auth.tokens_file of {node.name} is not usable: the previous users remain in "
                "effect, and a restart would fail",
                f"on {node.name}: quorepo config validate --files; it says what to fix",
            )
        if node.stuck_webhooks:
            yield Problem(
                "webhook_stuck",
                "warning",
                f"webhooks need an admin: {'; '.join(node.stuck_webhooks)}",
                "quorepo webhook deliveries PATH --id ID; then fix the receiver. If its owner has "
                "lost access, remove the webhook unless you trust its URL",
            )
        if node.stopped_callbacks:
            yield Problem(
                "callback_stopped",
                "warning",
                f"stopped callbacks: {node.stopped_callbacks}; pushes to their paths are refused, "
                "or go unchecked with --fail-open",
                "quorepo access callback list shows which and why; set them again or remove them",
            )
        if node.failing_issuers:
            yield Problem(
                "issuer_keys_old",
                "warning",
                f"{node.name} has failed to fetch the keys of issuer "
                f"{', '.join(node.failing_issuers)} for an hour: it may refuse tokens signed with "
                "a new key, and still trust a withdrawn key",
                f'search the log of {node.name} for "issuer\'s keys not refreshed"',
            )
        if node.file_users_only:
            yield Problem(
                "file_users_only",
                "warning",
                f"{node.name} has not reached a majority for longer than auth.stale_max_s: only "
                "the users in auth.tokens_file can log in",
                f"bring a majority back, or fix {node.name}'s network connection",
            )
    if len(variants) > 1:
        listed = "; another on ".join(", ".join(names) for names in variants.values())
        yield Problem(
            "users_files_differ",
            "warning",
            f"auth.tokens_file differs between nodes (one set of users on {listed})",
            "copy the right file to every node; no restart is needed",
        )


def clock_offsets_s(nodes: Iterable[cluster_pb2.NodeStatus]) -> dict[str, float]:
    """Returns each member's clock offset from the log time, in seconds.

    The log time is the latest time that a majority's clocks have reached
    (cluster/raft/log_time.py).
    """
    known = {
        node.name: node.condition.clock_offset_ms / 1000
        for node in nodes
        if node.HasField("condition") and _member(node)
    }
    if not known:
        return {}
    agreed_s = sorted(known.values(), reverse=True)[len(known) // 2]
    return {name: offset_s - agreed_s for name, offset_s in known.items()}


def is_refused(offset_s: float) -> bool:
    """Returns whether a node with this clock offset gets its commands refused."""
    return not -_CLOCK_BEHIND_S_MAX < offset_s < _CLOCK_AHEAD_S_MAX


def clock_text(offset_s: float, whose: str = "the other members") -> str:
    """How far a clock is off, for people."""
    for unit, seconds in (("days", 86_400), ("hours", 3600), ("minutes", 60), ("seconds", 1)):
        if abs(offset_s) >= 2 * seconds or unit == "seconds":
            break
    direction = "ahead of" if offset_s > 0 else "behind"
    return f"{abs(offset_s) / seconds:.1f} {unit} {direction} the clocks of {whose}"


def _of_clocks(offsets_s: Mapping[str, float]) -> Iterator[Problem]:
    for name, offset_s in offsets_s.items():
        if abs(offset_s) < _CLOCK_OFF_S:
            continue
        yield Problem(
            "clock_off",
            "warning",
            f"the clock of {name} is {clock_text(offset_s)}"
            + (": pushes there are refused" if is_refused(offset_s) else ""),
            f"compare timedatectl on {name} with a trusted clock, and check that chrony or "
            "systemd-timesyncd is running",
        )


def _log_time_ahead_s(status: cluster_pb2.GetStatusResponse) -> float:
    """Returns how far the answering node's log time is ahead of the members' fastest clock."""
    conditions = {node.name: node.condition for node in status.nodes if _member(node)}
    if (own := conditions.get(status.answered_by)) is None:
        return 0.0
    fastest_ms = max(one.clock_offset_ms for one in conditions.values()) - own.clock_offset_ms
    return max(0, own.log_time_ahead_ms - fastest_ms) / 1000


def _of_log_time(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    pauses = {n.name: left_s for n in status.nodes if (left_s := n.condition.deletion_pause_s)}
    if (ahead_s := _log_time_ahead_s(status)) > _CLOCK_OFF_S:
        yield Problem(
            "log_time_ahead",
            "critical" if is_refused(-ahead_s) else "warning",
            f"log time is {clock_text(ahead_s, 'all nodes')}: tokens expire early"
            + (", and writes are refused" if is_refused(-ahead_s) else ""),
            "check timedatectl on each node, and correct a clock that is behind. If the clocks are "
            "right, use an admin token from auth.tokens_file to run: quorepo cluster rewind-time",
        )
    elif pauses:
        yield Problem(
            "deletion_paused",
            "info",
            f"time-based deletion pauses on {', '.join(pauses)} for up to "
            f"{math.ceil(max(pauses.values()) / 60)} more minutes, after downtime or a clock jump",
            "no action if timedatectl shows the right date there; otherwise correct the clock now",
        )


def _of_node(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    if node.behind_s > _BEHIND_S_MAX:
        yield Problem(
            "learner_behind",
            "warning",
            f"the learner {node.name} may be missing the last {node.behind_s:.0f} s of writes",
            f"check the link between {node.name} and the voters, and its disk",
        )
    if node.failing_jobs and _member(node):
        yield Problem(
            "job_failing",
            "warning",
            f"background jobs keep failing on {node.name}, so their work is not done there: "
            f"{', '.join(node.failing_jobs)}",
            f'search the log of {node.name} for "background job failed"; the node keeps retrying',
        )
    if node.overdue_jobs and _member(node):
        yield Problem(
            "job_overdue",
            "info",
            f"periodic jobs are overdue on {node.name}: {', '.join(node.overdue_jobs)}",
            "check its log for errors and restarts; for the scrub, raise storage.scrub_bytes_per_s",
        )
    if node.other_cluster_id:
        yield _second_cluster(node, status)
    elif not _member(node):
        yield Problem(
            "removed_member",
            "info",
            f"{node.name} was removed from this cluster",
            _for_a_removed_node(node, status),
        )
    elif not node.reachable:
        yield Problem(
            "node_silent",
            "warning",
            f"{node.name} does not answer at {node.grpc_address or 'its gRPC address'}",
            _for_a_silent_node(node, status),
        )
    elif not node.condition.superseded_by:
        yield from _of_disk(node, is_cache=status.tier.enabled)
        yield from _of_part(node, status)


def _for_a_silent_node(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> str:
    if any(one.peer == node.name for other in status.nodes for one in other.failed_handshakes):
        return "fix the TLS handshake with it"
    step = _how_to_start(node)
    if heard_by := sorted(one for one, peer in round_trips(status) if peer == node.name):
        step += (
            f". It answered {', '.join(heard_by)} seconds ago: if it is running, check the link "
            f"between {status.answered_by} and {node.name}"
        )
    return step


def _how_to_start(node: cluster_pb2.NodeStatus) -> str:
    if stays_here(node.grpc_address):
        return f"check {node.name}'s log, and start it if it has stopped"
    if pod := re.match(r"([^.]+)\.[^.]+\.([^.]+)\.svc\.", node.grpc_address):
        return f"kubectl -n {pod[2]} describe pod {pod[1]}; check the pod's log too"
    return f"on {node.name}: systemctl status quorepo; check its log, then systemctl start quorepo"


def _for_a_removed_node(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> str:
    if node.name == status.answered_by:
        return f"stop {node.name}: its data no longer belongs to this cluster"
    if node.phase == NodePhase.WAITS_FOR_ADD:
        return come_back(node, status)
    return (
        f"to add it again: {come_back(node, status)}. To retire it, leave it stopped and run: "
        f"quorepo node remove {node.name}"
    )


def _second_cluster(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that a node serves another cluster, so that a push reaches only one."""
    asked, other = status.answered_by, node.other_cluster_id
    if node.other_cluster_removed_us:
        what = (
            f"{node.name} belongs to cluster {other}, which was recovered without {asked}: pushes "
            f"to {asked} do not reach that cluster"
        )
        step = leave_old_cluster(status)
    elif not _member(node):
        what = (
            f"{node.name} was removed from this cluster, and serves another one ({other}): pushes "
            "to it never arrive here"
        )
        step = come_back(node, status)
    else:
        what = f"{node.name} belongs to another cluster ({other}): pushes to it never arrive here"
        step = f"stop {node.name} or {asked}, whichever your users should not push to"
    return Problem("second_cluster", "critical", what, step)


def _of_disk(node: cluster_pb2.NodeStatus, *, is_cache: bool) -> Iterator[Problem]:
    name, condition = node.name, node.condition
    if condition.write_stalled_ms:
        yield Problem(
            "disk_stalled",
            "warning",
            f"the disk of {name} has not finished a write for "
            f"{condition.write_stalled_ms / 1000:.0f} s: {name} does not count toward the majority",
            f"on {name}: dmesg, iostat -x 1; if the disk is broken: "
            f"{advice_to_empty(name, is_damaged=True)}; start {name} on a healthy disk; quorepo "
            f"node replace {name}",
        )
    elif condition.disk_lacks:
        inodes = condition.disk_lacks == "inodes"
        left = (
            f"{condition.disk_free_inodes} inodes" if inodes else _size(condition.disk_free_bytes)
        )
        yield Problem(
            "disk_full",
            "warning",
            f"the disk of {name} is full ({left} free, less than "
            f"storage.reserve_{condition.disk_lacks}): {name} refuses pushes"
            + (", and does not count toward the majority" if condition.disk_full else ""),
            f"on {name}: {'df -i' if inodes else 'df'}; free up space on its data disk, or enlarge "
            "the disk; the node resumes automatically" + (_WHAT_A_CACHE_KEEPS if is_cache else ""),
        )


def _of_part(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields the first problem that keeps a reachable node from its full role, if any."""
    name = node.name
    if node.draining:
        yield Problem(
            "drained",
            "info",
            f"{name} is drained: it leads no group and refuses pushes",
            f"quorepo node undrain {name}, once its maintenance is over",
        )
    elif node.member == "learner":
        yield _learner(node, status)
    elif node.problem:
        what, _, next_step = node.problem.partition("; ")
        yield Problem(
            "out_of_service",
            "critical" if name == status.answered_by else "warning",
            f"{name} is out of service: {what}",
            next_step,
        )
    elif node.packs_missing:
        yield Problem(
            "packs_missing",
            "warning",
            f"{name} is missing {node.packs_missing} of {node.packs_total} packs "
            f"({node.missing_bytes / 2**20:.1f} MiB): its disk lost them, and it is fetching them "
            "from the other nodes",
            "quorepo status -W shows the progress; if they stay missing, quorepo cluster verify "
            "names them",
        )
    elif not node.ready and status.groups and not node.serves_without_majority:
        yield Problem(
            "node_not_ready",
            "warning",
            f"{name} is reachable but not serving ({_why_not_ready(node)})",
            f"it has no data; to make it a member again: quorepo node replace {name}"
            if node.phase == NodePhase.WAITS_FOR_REPLACE
            else f"quorepo --endpoint {node.grpc_address} status; it serves once every group has a "
            "leader it can reach and it has caught up; if this persists, check its log",
        )


def _learner(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> Problem:
    name, how_far = node.name, f"{node.catch_up.doing or 'waiting'}, {node.catch_up.percent} %"
    promote = f"quorepo node promote {name}"
    step = f"it votes once it has caught up; if it was added as a permanent learner: {promote}"
    if not all(group.leader for group in status.groups):
        how_far, step = "lag unknown", "no action until there is a majority"
    elif node.phase == NodePhase.SERVING:  # only a learner that is kept one serves
        step = f"no action if it should remain a learner. To make it a voter: {promote}"
    what = f"{name} is a learner ({how_far}): it does not count toward the majority"
    return Problem("learner", "info", what, step)


# ---- the groups


@dataclasses.dataclass(frozen=True, slots=True)
class _Votes:
    """Counts the voters of one Raft group against its majority.

    A voter counts as `working` if it is reachable and stores the data that is sent to it.
    """

    voters: Sequence[str]
    silent: Sequence[str]
    idle: Sequence[str]  # answer, and store nothing
    lagging: Sequence[str]  # work, but acknowledge nothing new until they have caught up

    @property
    def spare(self) -> int:
        """How many more voters may fail without stopping commits."""
        return self.working - len(self.lagging) - self.majority

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def working(self) -> int:
        return len(self.voters) - len(self.silent) - len(self.idle)

    def __str__(self) -> str:
        reachable = f"{len(self.voters)} voters, {len(self.voters) - len(self.silent)} reachable"
        idle = f", {', '.join(self.idle)} cannot write" if self.idle else ""
        lagging = f", {', '.join(self.lagging)} behind" if self.lagging else ""
        return f"{reachable}{idle}{lagging}, majority {self.majority}"


def _votes(group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse) -> _Votes:
    nodes = {node.name: node for node in status.nodes}
    voters = [replica for replica in group.replicas if replica.votes]
    silent = [replica.node for replica in voters if not _answers(replica, status)]
    idle = [
        replica.node
        for replica in voters
        if replica.node not in silent
        and (node := nodes.get(replica.node)) is not None
        and (node.condition.disk_full or node.condition.write_stalled_ms or node.problem)
    ]
    lagging = [
        replica.node
        for replica in voters
        if replica.node in nodes.keys() - {*silent, *idle, group.leader}
        and is_lagging(
            nodes[replica.node].condition.lag_ms, replica.match_index, group.commit_index
        )
    ]
    return _Votes([replica.node for replica in voters], silent, idle, lagging)


def awaited_voters(status: cluster_pb2.GetStatusResponse) -> list[str]:
    """Returns the lagging voters that must catch up before another voter may stop."""
    votes = (_votes(group, status) for group in status.groups)
    return sorted({name for one in votes if one.spare <= 0 for name in one.lagging})


def _answers(replica: cluster_pb2.ReplicaStatus, status: cluster_pb2.GetStatusResponse) -> bool:
    """Returns whether a replica's core is reachable. A node whose edge is down still votes."""
    return replica.reachable or replica.node == status.answered_by


def _of_groups(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    alike: dict[Problem, list[str]] = {}  # one line for what several groups have
    for group in status.groups:
        for problem in _of_group(group, status):
            alike.setdefault(problem, []).append(str(group.group))
    for problem, groups in alike.items():
        where = f"group {groups[0]}" if len(groups) == 1 else f"groups {', '.join(groups)}"
        yield dataclasses.replace(problem, what=f"{where}: {problem.what}")


def _of_group(
    group: cluster_pb2.GroupStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    votes = _votes(group, status)
    if votes.voters and votes.working < votes.majority:
        yield Problem(
            "no_majority",
            "critical",
            f"no majority ({votes}): pushes and up-to-date reads fail",
            _to_a_majority(votes, status),
        )
    elif not group.leader:
        yield Problem(
            "no_leader",
            "critical",
            f"no leader ({votes}): pushes wait for an election",
            "an election takes seconds: quorepo status -W; if no leader is elected, the nodes "
            "cannot reach each other: run quorepo doctor --config FILE on each",
        )
    elif votes.lagging and votes.spare <= 0:
        if votes.spare < 0:
            yield _majority_behind(group.leader, votes, status)
        step = f"do not stop another voter until {', '.join(votes.lagging)} has caught up"
        yield Problem("next_failure", "warning", f"tolerates no further failure ({votes})", step)
    elif votes.working == votes.majority and len(votes.voters) > 1:
        away = [*votes.silent, *votes.idle]
        yield Problem(
            "next_failure",
            "warning" if away else "info",
            f"tolerates no further failure ({votes})",
            f"bring back {', '.join(away)}"
            if away
            else f"three voters tolerate one failure, so add a node: {add_new_node(status)}",
        )
    elif len(votes.voters) == 1:
        yield from _of_a_lone_voter(votes.voters[0], status)
    yield from misplaced_leader(group, status)
    for replica in group.replicas:
        if _answers(replica, status):
            yield from _of_replica(replica, group, status)


def _majority_behind(leader: str, votes: _Votes, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that commits wait for a lagging voter. A new leader's reads do too."""
    awaited = " or ".join(
        f"{node.name}, which is behind and {copy_text(node)}"
        for node in status.nodes
        if node.name in votes.lagging
    )
    reads = any(node.name == leader and service_of(node).clones for node in status.nodes)
    steps = [
        *(f"start {name}" for name in votes.silent),
        *(f"fix the disk of {name}" for name in votes.idle),
        f"wait until {', '.join(votes.lagging)} has caught up",
    ]
    return Problem(
        "majority_behind",
        "warning" if reads else "critical",
        f"the leader {leader} is waiting for {awaited}: "
        + ("pushes wait too" if reads else "pushes and up-to-date reads fail"),
        f"{', or '.join(steps)}; waiting loses no acknowledged push",
    )


def _of_a_lone_voter(name: str, status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields the problem of a single voter, but only after a removal or a restore."""
    removed = [node.name for node in status.nodes if not _member(node)]
    if not removed and not status.restored_voters:
        return
    what = f"{name} is the only voter: nothing is served without it"
    step = f"add nodes until there are three voters: {add_new_node(status)}"
    if removed:
        step = f"add {', '.join(removed)} again, as described here for each. Or {step}"
    else:
        what += f" (it was restored from a cluster of {status.restored_voters})"
    is_fewer = removed or status.restored_voters > 1
    yield Problem("next_failure", "warning" if is_fewer else "info", what, step)


def _to_a_majority(votes: _Votes, status: cluster_pb2.GetStatusResponse) -> str:
    missing = votes.majority - votes.working
    steps = []
    if votes.idle:
        steps.append(f"fix the disk of {', '.join(votes.idle)}")
    if votes.silent:
        steps.append(f"start {min(missing, len(votes.silent))} of {', '.join(votes.silent)}")
    return (
        f"{', or '.join(steps)}; waiting loses no acknowledged push. Only if their disks are "
        f"permanently lost: {go_on_alone(status)}"
    )


def _of_replica(
    replica: cluster_pb2.ReplicaStatus,
    group: cluster_pb2.GroupStatus,
    status: cluster_pb2.GetStatusResponse,
) -> Iterator[Problem]:
    name, asked = replica.node, status.answered_by
    if not replica.connected and name != asked:
        yield Problem(
            "disconnected",
            "warning",
            f"{asked} has no connection to {name}, although {name} is running",
            "check that the peer port is open both ways and that the certificates are from the "
            "same CA: run quorepo doctor --config FILE on both nodes",
        )
    lag = group.commit_index - replica.applied_index
    if lag > LAG_ENTRIES_MAX:
        yield Problem(
            "replica_behind",
            "warning",
            f"{name} is {lag} entries behind",
            f"it should catch up (quorepo status -W); if it does not, check {name}'s disk and log",
        )


def _next_failure(status: cluster_pb2.GetStatusResponse) -> str:
    votes = [_votes(group, status) for group in status.groups]
    if not votes:
        return "this node is already not serving"
    worst = min(votes, key=lambda one: one.spare)
    spare = worst.spare
    if (
        any(one.working < one.majority for one in votes)
        or any(not group.leader for group in status.groups)
        or not any(service_of(node).clones for node in status.nodes)
    ):
        return "pushes and up-to-date clones have already stopped"
    if any(node.condition.superseded_by for node in status.nodes):
        return "pushes have already stopped"
    if len(worst.voters) == 1:
        if any(node.member == "learner" for node in status.nodes):
            return f"if {worst.voters[0]} fails, pushes stop until a learner takes over"
        return f"if {worst.voters[0]} fails, nothing is served, and its disk has the only copy"
    if spare < 0:
        return f"pushes are already waiting for {', '.join(worst.lagging)}"
    if spare == 0:
        working = [v for v in worst.voters if v not in (*worst.silent, *worst.idle, *worst.lagging)]
        return f"if {' or '.join(working)} fails, pushes and up-to-date clones stop"
    outlook = "pushes and clones continue"
    if refusing := refusing_pushes(status.tier):
        outlook = f"clones continue, but pushes are already refused at {', '.join(refusing)}"
    return f"any {'one node' if spare == 1 else f'{spare} nodes'} may fail: {outlook}"


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:.0f} MiB"

"""The health problems of members: their roles, disks, versions and leases. Must not count votes."""

import re
from collections.abc import Iterator, Sequence

from quorepo.cluster.backup.fence_record import superseded_text
from quorepo.cluster.members.cluster_record import FIND_THE_CLUSTER, FIX_THE_RECORD
from quorepo.cluster.members.fitness import Sign
from quorepo.cluster.members.lag import LAG_MS_MAX
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.state.levels import (
    BASE_LEVEL,
    BASE_RELEASE,
    OLDER_RELEASE_GUIDE,
    Wait,
    is_below_base,
    is_too_old,
)
from quorepo.cluster.wrong_disk import OTHER_LOG, REVERTED, SNAPSHOTS_GUIDE
from quorepo.cluster.wrong_disk import next_step as wrong_disk_step
from quorepo.rpc.common.loopback import is_local_endpoint
from quorepo.rpc.common.units import size_text
from quorepo.rpc.edge.health.fitness_problems import RESTART_ADVICE, fitness_problems
from quorepo.rpc.edge.health.group_problems import EMPTY_DISK_PHASES, has_working_majority, is_heard
from quorepo.rpc.edge.health.link_problems import is_cut_off
from quorepo.rpc.edge.health.problem import Problem, Severity, is_member
from quorepo.rpc.edge.health.procedures import leave_old_cluster, rejoin_steps
from quorepo.rpc.edge.health.services import service_of, why_not_ready
from quorepo.storage.disk.disk_space import RECOVERY_PERCENT
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.processes.external_calls import DNS
from quorepo.v1 import cluster_pb2

_BEHIND_S_MAX = 60.0
_KEEP_THE_DISK = "keep its disk; no other action until there is a majority"
_FIX_THE_HANDSHAKE = "fix the TLS handshake with it"
_WHAT_A_CACHE_KEEPS = (
    ". It cannot evict the backlog or a repository that is in use: quorepo tier status"
)


def membership_problems(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields a health problem if the node that reported `status` is in no Raft group, and if the
    members run different releases.
    """
    asked = status.answered_by
    refused = any(node.name == asked and node.problem for node in status.nodes)
    if not status.groups and not refused:
        own = next((node for node in status.nodes if node.name == asked), cluster_pb2.NodeStatus())
        phase = own.phase
        yield Problem(
            Kind.NO_GROUP,
            "critical",
            f"{asked} is not in any Raft group ({phase or 'phase unknown'}): it serves nothing",
            _into_a_group(asked, own.peer_address, phase),
        )
    versions: dict[str, list[str]] = {}
    for node in status.nodes:
        if node.version and is_member(node):
            versions.setdefault(node.version, []).append(node.name)
    if problems := [one for one in (unfinished_upgrade(status), too_old_members(status)) if one]:
        yield from problems
    elif len(versions) > 1:
        listed = "; ".join(f"{', '.join(names)}: {v}" for v, names in sorted(versions.items()))
        yield Problem(
            Kind.VERSIONS,
            "warning",
            f"nodes run different versions ({listed})",
            "install the same version on every node, one node at a time",
        )


def blocked_by_old_level(status: cluster_pb2.GetStatusResponse) -> list[cluster_pb2.NodeStatus]:
    """Returns the upgraded members that refuse writes because older members keep the cluster's
    feature level below the minimum that this release supports.
    """
    if not _holders(status):
        return []
    admitted = (node for node in status.nodes if is_member(node) and node.level >= BASE_LEVEL)
    return [node for node in admitted if node.reachable and node.version != BASE_RELEASE]


def _holders(status: cluster_pb2.GetStatusResponse) -> list[str]:
    nodes = status.nodes if is_below_base(status.level) else ()
    return [one.name for one in nodes if one.level_wait == Wait.HELD and one.level >= BASE_LEVEL]


def unfinished_upgrade(status: cluster_pb2.GetStatusResponse) -> Problem | None:
    """Returns a health problem if nodes refuse writes because they were upgraded again before the
    cluster's previous upgrade was finished.
    """
    if not (stopped := blocked_by_old_level(status)):
        return None
    # Through such a node, because the base release does not finish while a member is stopped.
    through = max(stopped, key=lambda node: node.ready)
    return Problem(
        Kind.LEVEL_HELD,
        "critical",
        f"level {status.level} is held by {', '.join(_holders(status))}, so every write fails on "
        f"{', '.join(node.name for node in stopped)}",
        f"upgrade no other node; run quorepo --endpoint {through.grpc_address} cluster "
        f"finish-upgrade, which rules out a rollback to a release before {BASE_RELEASE}",
    )


def too_old_members(status: cluster_pb2.GetStatusResponse) -> Problem | None:
    """Returns a health problem if some members run a release that is too old to replicate with this
    one.
    """
    old = [node for node in status.nodes if is_member(node) and is_too_old(node.level)]
    if not old:
        return None

    # An old node never learns that a peer was upgraded, but such a peer does not connect to it.
    if (asked := status.answered_by) in (node.name for node in old):
        connected = {one.node for group in status.groups for one in group.replicas if one.connected}
        old = [node for node in old if node.name in {asked, *connected}]
        peers = [node for node in status.nodes if is_member(node) and node not in old]
    else:
        peers = old
    is_cause = any(node.reachable for node in peers) and not has_working_majority(status)

    what, step = too_old_advice([(node.name, node.version) for node in old])
    return Problem(Kind.TOO_OLD, "critical" if is_cause else "warning", what, step)


def too_old_advice(nodes: Sequence[tuple[str, str]]) -> tuple[str, str]:
    """Returns a health problem's description and advice for nodes, given as (name, version), whose
    release is too old to replicate with this one.
    """
    listed = ", ".join(f"{name} ({version})" for name, version in nodes)
    names = ", ".join(name for name, _ in nodes)
    return (
        f"too old for this release, which refuses peers before {BASE_RELEASE}: {listed}",
        f"keep every disk; install this release on {names}, and on any other old node, without "
        f"waiting for each to serve; see {OLDER_RELEASE_GUIDE}",
    )


def own_removal(status: cluster_pb2.GetStatusResponse) -> Problem | None:
    """Returns a health problem if the answering node was removed, and so no longer sees the
    cluster.

    The members refuse its calls, so to this node they seem to have no majority or broken links.
    """
    asked = status.answered_by
    own = next((node for node in status.nodes if node.name == asked), None)
    if own is None or is_member(own):
        return None

    replicas = (one for group in status.groups for one in group.replicas if one.node == asked)
    if any(one.replica_id != own.replica_id for one in replicas):
        return Problem(
            Kind.REMOVED_MEMBER,
            "critical",
            f"{asked} was replaced, and this is its former disk: it serves nothing",
            f"stop {asked} on this machine; unless it runs on another one by now, check the "
            "mounts, and start it on its new disk",
        )
    if has_working_majority(status):
        return None

    members = [node for node in status.nodes if is_member(node) and node.grpc_address]
    member = max(members, key=lambda node: (node.ready, node.reachable), default=None)
    ask = f"--endpoint {member.grpc_address} cluster health" if member else "cluster health"
    return Problem(
        Kind.REMOVED_MEMBER,
        "critical",
        f"{asked} was removed from this cluster: it serves nothing, and cannot see how the "
        "cluster is",
        f"stop {asked}, and take it out of DNS, the load balancer and the clients' endpoints; ask "
        f"a member: quorepo {ask}",
    )


def _into_a_group(name: str, peer_address: str, phase: str) -> str:
    if phase == NodePhase.DAMAGED:
        return "it takes part again once its state is repaired"
    if phase == NodePhase.WAITS_FOR_RECORD:
        return FIX_THE_RECORD
    if phase == NodePhase.WAITS_FOR_CLUSTER:
        return FIND_THE_CLUSTER
    if phase in EMPTY_DISK_PHASES:  # this node cannot know whether the others have a majority
        return (
            f"its data directory is empty: check the mounts on {name}, and keep every disk; "
            "quorepo cluster health on another node says what to do next"
        )
    if phase == NodePhase.WAITS_FOR_ADD:
        return (
            f"on another node: quorepo node add {name} --peer-address {peer_address}; at a second "
            "site, with --learner"
        )
    return f"check {name}'s log, and run quorepo doctor --config FILE on it"


def fence_problems(status: cluster_pb2.GetStatusResponse) -> Iterator[Problem]:
    """Yields a problem if a newer cluster has superseded this one, or if nodes refuse writes
    because they lack a lease from the backup store.
    """
    nodes = [node for node in status.nodes if is_member(node)]
    if later := max((node.condition.superseded_by for node in nodes), default=0):
        yield Problem(
            Kind.SUPERSEDED, "critical", superseded_text(later), leave_old_cluster(status)
        )
    elif without := [node for node in nodes if node.condition.lease_problem]:
        yield Problem(
            Kind.NO_LEASE,
            "warning" if any(service_of(node).pushes for node in nodes) else "critical",
            f"no lease on {', '.join(node.name for node in without)}, so writes are refused: "
            f"{without[0].condition.lease_problem}",
            "make backup.url reachable from the node; writes then resume automatically",
        )


def node_problems(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields one node's health problems, such as overdue background jobs, replication lag, an
    unresolvable host name or a full disk.
    """
    if node.behind_s > _BEHIND_S_MAX:
        yield Problem(
            Kind.LEARNER_BEHIND,
            "warning",
            f"the learner {node.name} may be missing the last {node.behind_s:.0f} s of writes",
            f"check the link between {node.name} and the voters, and its disk",
        )

    if is_member(node):
        yield from _of_background_work(node)

    if node.unresolved_host and _is_running(node, status):
        yield Problem(
            Kind.NAME_UNRESOLVED,
            "warning",
            f"{status.answered_by} cannot resolve {node.unresolved_host}, which {node.name} "
            "advertises: clients may not reach it, and the nodes may not reconnect after a restart",
            name_advice(node.name),
        )

    # The disk and the role matter only for a member that answers and is not superseded.
    if node.other_cluster_id:
        yield _second_cluster(node, status)
    elif not is_member(node):
        yield Problem(
            Kind.REMOVED_MEMBER,
            "info",
            f"{node.name} was removed from this cluster",
            _for_a_removed_node(node, status),
        )
    elif not node.reachable and Sign.EDGE_SILENT in node.condition.unfit:
        yield from fitness_problems(node, status)
    elif not node.reachable and _has_never_answered(node) and not _is_running(node, status):
        yield _never_reached(node, status)
    elif not node.reachable:
        yield Problem(
            Kind.NODE_SILENT,
            "warning",
            f"{node.name} does not answer at {node.grpc_address or 'its gRPC address'}",
            _for_a_silent_node(node, status),
        )
    elif not node.condition.superseded_by:
        yield from _of_disk(node, status)
        yield from fitness_problems(node, status)
        yield from _of_role(node, status)


def name_advice(node: str) -> str:
    """Returns the advice for an operator when a node's advertised host name does not resolve."""
    return (
        f"check DNS; or on {node}, set advertise.host to a name or address that nodes and clients "
        "can reach, and restart it"
    )


def _is_running(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> bool:
    replicas = (one for group in status.groups for one in group.replicas if one.node == node.name)
    return any(is_heard(replica, status) for replica in replicas)


def _has_never_answered(node: cluster_pb2.NodeStatus) -> bool:
    """Returns whether nothing is known about a node but the address with which it was added."""
    return bool(node.peer_address) and not node.grpc_address


def _never_reached(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that a new member is silent, and has not registered its addresses."""
    name, address = node.name, node.peer_address
    step = (
        f"check that {name} is running, and that {status.answered_by} can reach {address}. If that "
        f"address is wrong, correct advertise.host or advertise.peer_address on {name}, and "
        "restart it"
    )
    if _fails_handshake(node, status):
        step = _FIX_THE_HANDSHAKE
    what = f"the new node {name} does not answer at its peer address {address}"
    return Problem(Kind.NODE_SILENT, "warning", what, step)


def _fails_handshake(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> bool:
    return any(one.peer == node.name for other in status.nodes for one in other.failed_handshakes)


def _for_a_silent_node(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> str:
    if _fails_handshake(node, status):
        return _FIX_THE_HANDSHAKE
    is_running = node.HasField("condition") or _is_running(node, status)
    step = _how_to_start(node)
    if node.unresolved_host and ".svc." not in node.unresolved_host:  # a stopped pod has no name
        advice = f"{node.unresolved_host} does not resolve: {name_advice(node.name)}"
        return advice if is_running else f"{step}. Also, {advice}"
    if is_running:
        return (
            f"its core answers, so {node.name} is running: check its log and its load, and that "
            f"{status.answered_by} can reach its gRPC port"
        )
    if is_cut_off(node, status):
        return (
            f"check the link between {status.answered_by} and {node.name}, because it answered "
            f"another node seconds ago. If it has stopped since, {step}"
        )
    return step


def _how_to_start(node: cluster_pb2.NodeStatus) -> str:
    if is_local_endpoint(node.grpc_address):
        return f"check {node.name}'s log, and start it if it has stopped"
    if pod := re.match(r"([^.]+)\.[^.]+\.([^.]+)\.svc\.", node.grpc_address):
        return f"kubectl -n {pod[2]} describe pod {pod[1]}; check the pod's log too"
    return f"on {node.name}: systemctl status quorepo; check its log, then systemctl start quorepo"


def _for_a_removed_node(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> str:
    if node.name == status.answered_by:
        return f"stop {node.name}: its data no longer belongs to this cluster"
    if not has_working_majority(status):
        return _KEEP_THE_DISK
    if node.phase == NodePhase.WAITS_FOR_ADD:
        return rejoin_steps(node, status)
    return (
        f"to add it again: {rejoin_steps(node, status)}. To retire it, leave it stopped and run: "
        f"quorepo node remove {node.name}"
    )


def _of_background_work(node: cluster_pb2.NodeStatus) -> Iterator[Problem]:
    """Yields a member's failing jobs, hanging calls and overdue jobs."""
    if node.failing_jobs:
        yield Problem(
            Kind.JOB_FAILING,
            "warning",
            f"background jobs keep failing on {node.name}, so their work is not done there: "
            f"{', '.join(node.failing_jobs)}",
            f'search the log of {node.name} for "background job failed"; the node keeps retrying',
        )

    yield from _stalled_calls(node)

    if node.overdue_jobs:
        yield Problem(
            Kind.JOB_OVERDUE,
            "info",
            f"periodic jobs are overdue on {node.name}: {', '.join(node.overdue_jobs)}",
            "check its log for errors and restarts; for the scrub, raise storage.scrub_bytes_per_s",
        )


def _stalled_calls(node: cluster_pb2.NodeStatus) -> Iterator[Problem]:
    if files := [subject for subject in node.stalled_on if subject != DNS]:
        yield Problem(
            Kind.FILE_STALLED,
            "warning",
            f"reading {', '.join(files)} hangs on {node.name}: it uses what it last read, so "
            "changes such as a removed token do not apply there",
            f"repair the mount or its server; until then {node.name} may be unable to restart. "
            "If this warning stays although the files are readable again, restart it",
        )
    if DNS in node.stalled_on:
        yield Problem(
            Kind.DNS_STALLED,
            "warning",
            f"DNS lookups hang on {node.name}: its webhooks, callbacks and mirrors may fail",
            f"check the name servers in /etc/resolv.conf on {node.name}; if they answer, check "
            "the domains of failing webhooks, callbacks and caches",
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
    elif not is_member(node):
        what = (
            f"{node.name} was removed from this cluster, and serves another one ({other}): pushes "
            "to it never arrive here"
        )
        step = rejoin_steps(node, status) if has_working_majority(status) else f"stop {node.name}"
    else:
        what = f"{node.name} belongs to another cluster ({other}): pushes to it never arrive here"
        step = f"stop {node.name} or {asked}, whichever your users should not push to"
    return Problem(Kind.SECOND_CLUSTER, "critical", what, step)


def _of_disk(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    name, condition = node.name, node.condition
    is_cache = status.tier.enabled
    if condition.write_stalled_ms:
        if_broken = (
            f"if the disk is broken: {_replacement(name, on='a healthy disk')}"
            if has_working_majority(status)
            else "keep its disk, because there is no majority without it"
        )
        yield Problem(
            Kind.DISK_STALLED,
            "warning",
            f"the disk of {name} has not finished a write for "
            f"{condition.write_stalled_ms / 1000:.0f} s: {name} does not count toward the majority",
            f"on {name}: dmesg, iostat -x 1; {if_broken}",
        )
    elif condition.disk_lacks:
        inodes = condition.disk_lacks == "inodes"
        left = (
            f"{condition.disk_free_inodes} inodes"
            if inodes
            else size_text(condition.disk_free_bytes)
        )
        yield Problem(
            Kind.DISK_FULL,
            "warning",
            f"the disk of {name} is full ({left} free, less than "
            f"storage.reserve_{condition.disk_lacks} plus {RECOVERY_PERCENT} %): {name} refuses "
            "pushes" + (", and does not count toward the majority" if condition.disk_full else ""),
            f"on {name}: {'df -i' if inodes else 'df'}; free up space on its data disk, or enlarge "
            "the disk; the node resumes automatically" + (_WHAT_A_CACHE_KEEPS if is_cache else ""),
        )


def _of_role(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields the first problem that keeps a reachable node from its full role, if any."""
    name = node.name
    if node.problem:
        yield _wrong_disk(node, status)
    elif node.draining:
        yield Problem(
            Kind.DRAINED,
            "info",
            f"{name} is drained: it leads no group and refuses pushes",
            f"quorepo node undrain {name}, once the work on it is done",
        )
    elif node.member == "learner":
        yield _learner(node, status)
    elif node.phase == NodePhase.DAMAGED:
        return  # `state_damaged` has the cause and the advice
    elif node.packs_missing:
        yield Problem(
            Kind.PACKS_MISSING,
            "warning",
            f"{name} is missing {node.packs_missing} of {node.packs_total} packs "
            f"({size_text(node.missing_bytes)}): its disk lost them, and it is fetching them "
            "from the other nodes",
            "quorepo status -W shows the progress; if they stay missing, quorepo cluster verify "
            "names them",
        )
    else:
        yield from _of_readiness(node, status)


def _wrong_disk(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> Problem:
    """Returns the problem that the cluster has refused a node's disk.

    The node's own advice is omitted, because the node cannot know whether there is a majority.
    """
    name = node.name
    finding = re.match(r".*?\(said by [^)]*\)|[^;]*", node.problem)
    assert finding is not None

    if OTHER_LOG in node.problem:  # here the majority is what lacks pushes
        step = (
            f"keep every disk, and do not replace {name} before its writes are saved: stop it, run "
            f"quorepo node export there, and follow {SNAPSHOTS_GUIDE}"
        )
    elif REVERTED in node.problem and has_working_majority(status):
        step = f"never revert a single node; {_replacement(name, on='that disk')}"
    elif has_working_majority(status):
        step = (
            f"check the mounts on {name}; if its own data volume is lost: "
            f"{_replacement(name, on='that disk')}"
        )
    else:
        step = _KEEP_THE_DISK if status.groups else wrong_disk_step(name)
    severity: Severity = "critical" if name == status.answered_by else "warning"
    return Problem(Kind.OUT_OF_SERVICE, severity, f"{name} is out of service: {finding[0]}", step)


def _replacement(name: str, *, on: str) -> str:
    """Returns the steps that discard a node's data. They need a working majority."""
    emptying = advice_to_empty(name, is_damaged=True, needs_majority=False)
    return f"{emptying}; start {name} on {on}; quorepo node replace {name}"


def _of_readiness(
    node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse
) -> Iterator[Problem]:
    """Yields a problem if a reachable node does not serve clients."""
    name = node.name
    if node.phase == NodePhase.NOT_SERVING and status.groups:
        why = f"its core does not answer {status.answered_by}"
        step = (
            f"quorepo --endpoint {node.grpc_address} cluster health says whether its core has "
            f"exited; if not, check that {status.answered_by} can reach its peer port at "
            f"{node.peer_address}; {RESTART_ADVICE.format(name=name)}"
        )
    elif node.ready and _has_unexplained_read_failure(node):
        why = node.condition.read_failure
        step = f"check the disk and the load of {name}, and its link to the leader"
    elif not node.ready and status.groups and not node.serves_without_majority:
        why = why_not_ready(node)
        if node.phase in EMPTY_DISK_PHASES and not has_working_majority(status):
            step = _KEEP_THE_DISK
        elif node.phase == NodePhase.WAITS_FOR_REPLACE:
            step = (
                f"it has no data: check the mounts on {name}; if its data volume is lost, make it "
                f"a member again: quorepo node replace {name}"
            )
        else:
            step = (
                f"quorepo --endpoint {node.grpc_address} status; it serves once every group has a "
                "leader it can reach and it has caught up; if this persists, check its log"
            )
    else:
        return

    yield Problem(
        Kind.NODE_NOT_READY, "warning", f"{name} is reachable but not serving ({why})", step
    )


def _has_unexplained_read_failure(node: cluster_pb2.NodeStatus) -> bool:
    condition = node.condition
    return bool(condition.read_failure) and not condition.unfit and condition.lag_ms < LAG_MS_MAX


def _learner(node: cluster_pb2.NodeStatus, status: cluster_pb2.GetStatusResponse) -> Problem:
    name, how_far = node.name, f"{node.catch_up.doing or 'waiting'}, {node.catch_up.percent} %"
    promote = f"quorepo node promote {name}"
    step = f"it votes once it has caught up; if it was added as a permanent learner: {promote}"
    if not all(group.leader for group in status.groups):
        how_far, step = "lag unknown", "no action until there is a majority"
    elif node.phase == NodePhase.SERVING:  # only a learner that is kept one serves
        step = f"no action if it should remain a learner. To make it a voter: {promote}"
    what = f"{name} is a learner ({how_far}): it does not count toward the majority"
    return Problem(Kind.LEARNER, "info", what, step)

"""Converts nodes, replicas and membership changes to the messages of quorepo.v1."""

from collections.abc import Iterable, Mapping, Sequence

from quorepo.cluster.members.fitness import TRANSIENT, Fitness, own_signs
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.state.levels import LEVEL_MIN, Registration, Wait
from quorepo.cluster.state.lookups.members import ChangeRow, ConfigurationRow, JoinTokenRow
from quorepo.cluster.state.rows import NodeRow
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.members.state_problems import View, state_problems
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.v1 import cluster_pb2

# A voter this close is caught up: under writes it is never quite there.
_CAUGHT_UP_ENTRIES = 64

_KINDS: dict[int, str] = {
    log_pb2.MEMBERSHIP_KIND_ADD: "add",
    log_pb2.MEMBERSHIP_KIND_PROMOTE: "promote",
    log_pb2.MEMBERSHIP_KIND_DEMOTE: "demote",
    log_pb2.MEMBERSHIP_KIND_REMOVE: "remove",
    log_pb2.MEMBERSHIP_KIND_REPLACE: "replace",
}


def node_message(row: NodeRow, ready: bool | None) -> cluster_pb2.NodeStatus:
    """Builds another node's API status message from its row in the directory; `ready` is None if
    that node does not respond.
    """
    version, level, _ = Registration.decode(row.version)
    phase = "" if ready is None else (NodePhase.SERVING if ready else NodePhase.NOT_SERVING)
    return cluster_pb2.NodeStatus(
        name=row.name,
        replica_id=row.replica_id,
        reachable=ready is not None,
        ready=bool(ready),
        phase=phase,
        http_url=row.http_url,
        grpc_address=row.grpc_address,
        metrics_url=row.metrics_url,
        peer_address=row.peer_address,
        version=version,
        level=level,
    )


def add_level_waits(
    nodes: Iterable[cluster_pb2.NodeStatus], rows: Iterable[NodeRow], cluster_level: int
) -> None:
    """Sets the status field `level_wait` of each member whose release supports a higher level than
    the cluster uses, to the reason why that member has not yet agreed to raise it.
    """
    waits = {row.name: Registration.decode(row.version).wait for row in rows}
    for node in nodes:
        if node.member in ("voter", "learner") and LEVEL_MIN < cluster_level < node.level:
            node.level_wait = waits.get(node.name, Wait.NONE)


def condition_message(view: View, cluster: core_pb2.CoreStatus) -> cluster_pb2.NodeCondition | None:
    """Converts a node's report on its disk, clock and network links to its API message; returns
    None if the node runs an older release that sends no such report.

    `cluster` is the status of the node that was asked.
    """
    if not view.HasField("condition"):
        return None
    own = view.condition
    is_in_doubt = any(state.damage or state.differs_from for state in own.states)
    return cluster_pb2.NodeCondition(
        disk_free_bytes=own.disk_free_bytes,
        disk_total_bytes=own.disk_total_bytes,
        disk_free_inodes=own.disk_free_inodes if own.HasField("disk_free_inodes") else None,
        disk_lacks=own.disk_lacks,
        disk_full=own.disk_full,
        superseded_by=own.superseded_by,
        lease_problem=own.lease_problem,
        write_stalled_ms=own.write_stalled_ms,
        clock_offset_ms=own.clock_offset_ms,
        log_time_ahead_ms=own.log_time_ahead_ms,
        # Damage holds deletion back too, but this field and its advice are about the clock.
        deletion_pause_s=0 if is_in_doubt else own.deletion_pause_s,
        state_problems=state_problems(view, cluster),
        unfit=sorted(own_signs(view) - TRANSIENT),
        sync_ms=own.sync_ms,
        read_failure=view.access.read_failure,
        links=[
            cluster_pb2.NodeLink(
                peer=link.peer,
                round_trip_ms=link.round_trip_ms,
                slow=link.slow,
                narrow_bytes_per_s=link.narrow_bytes_per_s,
            )
            for link in own.links
        ],
        silent_peers=own.silent_peers,
        unheard_peers=own.unheard_peers,
        unstable_peers=own.unstable_peers,
        lag_ms=own.lag_ms,
        copying=any(group.fetching for group in view.groups),
        preferred_leaders=own.preferred_leaders,
    )


def add_member_details(
    nodes: list[cluster_pb2.NodeStatus],
    status: core_pb2.CoreStatus,
    draining: Iterable[str],
) -> None:
    """Adds each node's membership, draining mark, health report and replication lag to its status
    in `nodes`, and appends the members that have not registered in the directory.
    """
    _append_unregistered(nodes, status)

    drained = set(draining)
    views = {view.node: view for view in status.views}
    voters = {r.node for group in status.groups for r in group.replicas if r.votes}
    fitness = Fitness(views, voters)

    for node in nodes:
        node.draining = node.name in drained
        node.member = _membership(node, status)
        if node.name in views:
            _add_view(node, views[node.name], status, fitness)
        _add_catch_up(node, status)


def _append_unregistered(nodes: list[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus) -> None:
    """Appends the nodes that have a replica in a group, but are not in the list."""
    known = {node.name for node in nodes}
    for group in status.groups:
        for replica in group.replicas:
            if replica.node in known:
                continue

            known.add(replica.node)
            node = cluster_pb2.NodeStatus(
                name=replica.node, replica_id=replica.replica_id, peer_address=replica.peer_address
            )
            nodes.append(node)


def _add_view(
    node: cluster_pb2.NodeStatus,
    view: core_pb2.CoreNodeView,
    cluster: core_pb2.CoreStatus,
    fitness: Fitness,
) -> None:
    """Adds what a node's core reports about itself."""
    node.phase = view.phase
    node.problem = view.problem
    node.serves_without_majority = view.serves_without_majority

    node.ssh_address = node.ssh_address or view.ssh_address
    # An upgraded node registers again only when it has a majority.
    node.version = view.version or node.version
    node.level = view.level or node.level

    node.packs_missing = sum(group.packs_missing for group in view.groups)
    node.packs_total = sum(group.packs_total for group in view.groups)
    node.missing_bytes = sum(group.missing_bytes for group in view.groups)

    condition = condition_message(view, cluster)
    if condition is not None:
        node.condition.CopyFrom(condition)
        node.condition.unfit[:] = sorted(fitness.signs(node.name) - TRANSIENT)


def _add_catch_up(node: cluster_pb2.NodeStatus, status: core_pb2.CoreStatus) -> None:
    """Sets a node's progress to that of its replica that is furthest behind."""
    lags = [
        catch_up(group, replica)
        for group in status.groups
        for replica in group.replicas
        if replica.node == node.name
    ]
    if lags:
        node.catch_up.CopyFrom(min(lags, key=lambda lag: lag.percent))


def _membership(node: cluster_pb2.NodeStatus, status: core_pb2.CoreStatus) -> str:
    votes = [r.votes for g in status.groups for r in g.replicas if r.node == node.name]
    if votes:
        return "voter" if all(votes) else "learner"
    removed = {r.partition("@")[0] for g in status.groups for r in g.removed_replica_ids}
    return "removed" if node.name in removed else ""


def catch_up(
    group: core_pb2.CoreGroupStatus, replica: core_pb2.CoreReplicaStatus
) -> cluster_pb2.CatchUp:
    """Returns how far a replica is from what its group has committed."""
    own = replica.catch_up
    behind = max(0, group.commit_index - replica.match_index)
    message = cluster_pb2.CatchUp(
        entries_behind=behind,
        bytes_done=own.bytes_done,
        bytes_total=own.bytes_total,
        packs_done=own.packs_done,
        packs_total=own.packs_total,
    )
    if not replica.reachable:
        message.doing = "not reachable"
    elif replica.disk_low:
        message.doing = "disk full"
    elif own.doing:
        message.doing = own.doing
    elif not replica.match_index:
        message.doing = "waiting"
    else:
        # One entry may name a pack of gigabytes: a learner has everything or has not caught up.
        near = _CAUGHT_UP_ENTRIES if replica.votes else 0
        if behind <= near:
            message.doing, message.percent = "caught up", 100
            return message
        message.doing = "log"
    if own.bytes_total:
        message.percent = min(99, own.bytes_done * 100 // own.bytes_total)
    elif group.commit_index:
        message.percent = min(99, replica.match_index * 100 // group.commit_index)
    return message


def group_message(status: core_pb2.CoreGroupStatus) -> cluster_pb2.GroupStatus:
    """Converts one Raft group's status to its message, with the replicas sorted by node."""
    return cluster_pb2.GroupStatus(
        group=status.group,
        leader=status.leader,
        term=status.term,
        commit_index=status.commit_index,
        replicas=[
            cluster_pb2.ReplicaStatus(
                node=replica.node,
                replica_id=replica.replica_id,
                role=replica.role,
                applied_index=replica.applied_index,
                match_index=replica.match_index,
                votes=replica.votes,
                connected=replica.connected,
                connected_to_leader=replica.connected_to_leader,
                reachable=replica.reachable,
                may_lead=replica.may_lead,
                catch_up=catch_up(status, replica),
            )
            for replica in sorted(status.replicas, key=lambda replica: replica.node)
        ],
        elections=map(_election_message, status.elections),
    )


def _election_message(election: core_pb2.CoreElection) -> cluster_pb2.Election:
    message = cluster_pb2.Election(term=election.term, leader=election.leader)
    message.time.FromMilliseconds(election.time_ms)
    return message


def change_message(
    row: ChangeRow, status: core_pb2.CoreStatus | None = None
) -> cluster_pb2.MembershipChange:
    """Converts a membership change to its message; `status` adds a running change's progress."""
    message = cluster_pb2.MembershipChange(
        change_id=row.change_id.hex(),
        kind=_KINDS.get(row.kind, ""),
        node=row.node,
        replica_id=row.replica_id,
        peer_address=row.peer_address,
        actor=row.actor,
        state=cluster_pb2.MembershipChangeState.ValueType(row.state),
        started_ms=row.started_ms,
        ended_ms=row.ended_ms,
        forced=bool(row.forced),
    )
    if not row.ended and status is not None:
        _add_progress(message, row, status)
    return message


def _add_progress(
    message: cluster_pb2.MembershipChange, row: ChangeRow, status: core_pb2.CoreStatus
) -> None:
    """Adds a running change's step in each group, and its catch-up in the slowest one."""
    is_leaving = row.cancelling or row.kind == log_pb2.MEMBERSHIP_KIND_REMOVE
    lags = []
    for group in status.groups:
        replicas = {replica.replica_id: replica for replica in group.replicas}
        replica = replicas.get(row.replica_id)
        progress = message.groups.add(group=group.group, waits_for=_waits_for(status, group.group))

        if is_leaving:
            progress.done = replica is None
            progress.step = "gone" if progress.done else "leaves the group"
        elif row.kind == log_pb2.MEMBERSHIP_KIND_DEMOTE:
            progress.done = replica is None or not replica.votes
            progress.step = "learner" if progress.done else "gives up its vote"
        elif replica is None:
            has_former = row.former_replica_id in replicas
            progress.step = "the old replica leaves" if has_former else "joins as a learner"
        else:
            lag = catch_up(group, replica)
            lags.append(lag)
            progress.done = replica.votes or bool(row.keep_learner)
            progress.step = "votes" if replica.votes else f"learner, {lag.doing}"

    if lags:
        message.catch_up.CopyFrom(min(lags, key=lambda lag: lag.percent))


def _waits_for(status: core_pb2.CoreStatus, group: int) -> str:
    """Returns what the group's leader says that it waits for; empty without a leader."""
    for view in status.views:
        for found in view.groups:
            if found.group == group and found.role == "leader":
                return found.waits_for
    return ""


def configuration_messages(
    groups: Mapping[int, Sequence[ConfigurationRow]],
) -> list[cluster_pb2.ConfigurationChange]:
    """Converts the groups' Raft configurations to messages of each change, the newest first."""
    messages = []
    for group, rows in groups.items():
        for position, row in enumerate(rows):
            before = rows[position + 1].configuration if position + 1 < len(rows) else None
            messages.append(_configuration_message(group, row, before))
    return sorted(messages, key=lambda m: (-m.time_ms, m.group, -m.log_index))


def _configuration_message(
    group: int, row: ConfigurationRow, before: log_pb2.Configuration | None
) -> cluster_pb2.ConfigurationChange:
    now = row.configuration
    return cluster_pb2.ConfigurationChange(
        group=group,
        log_index=row.log_index,
        time_ms=row.time_ms,
        actor=now.actor,
        change_id=now.change_id.hex(),
        description="" if before is None else _describe(before, now),
        voters=sorted(r.node for r in now.replicas if r.votes),
        learners=sorted(r.node for r in now.replicas if not r.votes),
    )


def _describe(before: log_pb2.Configuration, now: log_pb2.Configuration) -> str:
    old = {r.replica_id: r for r in before.replicas}
    new = {r.replica_id: r for r in now.replicas}
    words = [f"{r.node} removed" for i, r in sorted(old.items()) if i not in new]
    for replica_id, replica in sorted(new.items()):
        was = old.get(replica_id)
        if was is None:
            words.append(f"{replica.node} added as {'voter' if replica.votes else 'learner'}")
        elif replica.votes and not was.votes:
            words.append(f"{replica.node} votes")
        elif was.votes and not replica.votes:
            words.append(f"{replica.node} is a learner")
        elif replica.may_lead != was.may_lead:
            words.append(f"{replica.node} {'may lead' if replica.may_lead else 'must not lead'}")
        elif replica != was:
            words.append(f"{replica.node} changed")
    return ", ".join(words)


def join_token_message(row: JoinTokenRow, now_ms: int) -> cluster_pb2.JoinToken:
    """Converts the record of a token for joining the cluster to its API message, which has only the
    id if the directory no longer stores the token.
    """
    if not row.created_ms:
        return cluster_pb2.JoinToken(id=row.token_digest.hex()[:16])
    state = "used" if row.used_by else "expired" if now_ms >= row.expires_ms else "open"
    message = cluster_pb2.JoinToken(
        id=row.token_digest.hex()[:16],
        node=row.node,
        actor=row.actor,
        used_by=row.used_by,
        state=state,
        keep_learner=row.keep_learner,
    )
    message.create_time.FromMilliseconds(row.created_ms)
    message.expire_time.FromMilliseconds(row.expires_ms)
    if row.used_ms:
        message.use_time.FromMilliseconds(row.used_ms)
    return message


def verification_message(answer: core_pb2.CoreVerifyResponse) -> cluster_pb2.VerifyResponse:
    """Converts the nodes' reports on the verification of their packs to a message of the API."""
    response = cluster_pb2.VerifyResponse(unreachable=sorted(answer.unreachable))
    for node in sorted(answer.nodes, key=lambda n: n.node):
        view = response.nodes.add(
            node=node.node,
            running=node.running,
            passes=node.passes,
            packs_checked=node.packs_checked,
            packs_total=node.packs_total,
            bytes_checked=node.bytes_checked,
            bytes_total=node.bytes_total,
        )
        if node.finished_ms:
            view.finished_time.FromMilliseconds(node.finished_ms)
        for fault in node.faults:
            oid = lfs_oid(fault.digest)
            view.faults.add(
                group=fault.group,
                repository_id=fault.repository_id,
                digest=oid or fault.digest,
                lfs_file=oid is not None,
                kind=fault.kind,
                healed=fault.healed,
                problem=fault.problem,
            )
    return response

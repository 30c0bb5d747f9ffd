"""Builds the protobuf status of a node's Raft groups, and merges it with those of its peers."""

from collections.abc import Sequence

from quorepo.cluster.raft.interface import ELECTIONS_KEPT, GroupStatus
from quorepo.internal.v1 import core_pb2


def group_status_message(status: GroupStatus, me: str) -> core_pb2.CoreGroupStatus:
    """Builds the status message of one group, as the replica `me` sees it."""
    known = {r.replica_id: r for r in status.configuration.replicas}
    leader = status.leader or ""

    replicas = []
    for replica in status.replicas:
        role = "voter" if replica.votes else "learner"
        is_own = replica.replica_id == me
        member = known[replica.replica_id]
        replicas.append(
            core_pb2.CoreReplicaStatus(
                node=replica.node,
                replica_id=replica.replica_id,
                role="leader" if replica.replica_id == leader else role,
                match_index=status.last_index if is_own else replica.match_index,
                applied_index=status.applied_index if is_own else replica.applied_index,
                connected=is_own or replica.connected,
                connected_to_leader=leader == me and (is_own or replica.connected),
                reachable=is_own,  # `merge_peers` sets it for the peers that answer
                may_lead=member.may_lead,
                votes=replica.votes,
                disk_low=replica.disk_low,
                peer_address=member.peer_address,
            )
        )

    return core_pb2.CoreGroupStatus(
        group=status.group,
        leader=known[leader].node if leader in known else "",
        term=status.term,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        last_index=status.last_index,
        role=status.role,
        replicas=replicas,
        disk_low=next((r.disk_low for r in status.replicas if r.replica_id == me), False),
        removed_replica_ids=status.configuration.removed_replica_ids,
        other_histories=[replica.partition("@")[0] for replica in status.other_histories],
        elections=[
            core_pb2.CoreElection(
                term=one.term, leader=one.leader.partition("@")[0], time_ms=one.time_ms
            )
            for one in status.elections
        ],
    )


def node_view(status: core_pb2.CoreStatus) -> core_pb2.CoreNodeView:
    """Returns the part of a node's status that is about the node itself, not about its peers."""
    view = core_pb2.CoreNodeView(
        node=status.node,
        replica_id=status.replica_id,
        phase=status.phase,
        ready=status.ready,
        draining=status.draining,
        version=status.version,
        problem=status.problem,
        ssh_address=status.ssh_address,
        level=status.level,
        serves_without_majority=status.serves_without_majority,
        access=status.access,
    )
    if status.HasField("condition"):
        view.condition.CopyFrom(status.condition)
    if status.HasField("backup"):
        view.backup.CopyFrom(status.backup)
    if status.HasField("tier"):
        view.tier.CopyFrom(status.tier)
    for group in status.groups:
        own = view.groups.add()
        own.CopyFrom(group)
        own.ClearField("replicas")
        own.ClearField("removed_replica_ids")
    return view


def merge_peers(status: core_pb2.CoreStatus, peers: Sequence[core_pb2.CoreStatus]) -> None:
    """Merges the peers' statuses into this node's.

    Each replica's progress comes from its own report, and the rest from the newest leader.
    """
    for group in status.groups:
        views = {p.replica_id: g for p in peers for g in p.groups if g.group == group.group}
        newest = max(views.values(), key=lambda view: (view.term, bool(view.leader)), default=group)

        # The leader's list comes first, because it replaces the replicas that the reports update.
        _take_members_from_leader(group, views)
        _join_elections(group, views)
        _take_own_reports(group, views, status.replica_id)

        if newest.term > group.term or (newest.term == group.term and not group.leader):
            group.leader = newest.leader
            group.term = newest.term
        group.commit_index = max([group.commit_index, *(v.commit_index for v in views.values())])

        for replica in group.replicas:
            if replica.votes:
                replica.role = "leader" if replica.node == group.leader else "voter"


def _take_own_reports(
    group: core_pb2.CoreGroupStatus, views: dict[str, core_pb2.CoreGroupStatus], me: str
) -> None:
    """Marks `me` and the peers that answered as reachable, with the progress that they report."""
    own = next((r for r in group.replicas if r.replica_id == me), None)
    if own is not None:
        own.reachable = True
        own.connected = True
        own.match_index = group.last_index
        own.applied_index = group.applied_index
        own.catch_up.CopyFrom(group.catch_up)

    for replica in group.replicas:
        view = views.get(replica.replica_id)
        if view is not None:
            replica.applied_index = view.applied_index
            replica.match_index = view.last_index
            replica.disk_low = view.disk_low
            replica.reachable = True
            replica.catch_up.CopyFrom(view.catch_up)


def _join_elections(
    group: core_pb2.CoreGroupStatus, views: dict[str, core_pb2.CoreGroupStatus]
) -> None:
    """Merges the peers' lists of elections into `group`. The earliest report of a term counts,
    because a node that was away learns of it late."""
    elections = [one for view in (group, *views.values()) for one in view.elections]
    by_term = {one.term: one for one in sorted(elections, key=lambda one: -one.time_ms)}
    newest = [by_term[term] for term in sorted(by_term, reverse=True)[:ELECTIONS_KEPT]]
    joined = core_pb2.CoreGroupStatus(elections=newest)  # copies them before they are deleted
    del group.elections[:]
    group.MergeFrom(joined)


def _take_members_from_leader(
    group: core_pb2.CoreGroupStatus, views: dict[str, core_pb2.CoreGroupStatus]
) -> None:
    """Takes the members from the newest leader, because this replica may be new or removed."""
    leaders = [view for view in views.values() if view.role == "leader"]
    leader = max(leaders, key=lambda view: view.term, default=None)
    if leader is None or leader.term < group.term or group.role == "leader":
        return
    connected = {r.replica_id: r.connected for r in group.replicas}
    del group.replicas[:]
    group.replicas.extend(leader.replicas)
    for replica in group.replicas:
        replica.connected_to_leader = replica.connected
        replica.connected = connected.get(replica.replica_id, False)
        replica.reachable = False
    del group.removed_replica_ids[:]
    group.removed_replica_ids.extend(leader.removed_replica_ids)

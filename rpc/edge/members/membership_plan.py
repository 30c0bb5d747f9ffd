"""What a membership step would do to every group's quorum: the arithmetic, and why it is refused.

Pure, over a status of the cluster (CoreStatus, every reachable node's own view in it). The leader
that carries the step out checks again (cluster/members/membership_steps.py): a plan holds only for
the present moment.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence

from quorepo.cluster.members.lag import is_lagging
from quorepo.internal.v1 import core_pb2
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.v1 import cluster_pb2

# A replica whose log is this close to the committed one counts as a full copy.
_FULL_COPY_LAG_ENTRIES = 256


@dataclasses.dataclass(frozen=True, slots=True)
class GroupReplica:
    """One replica of a Raft group, with the facts that decide whether a membership change is safe,
    such as whether it votes and is reachable.
    """

    node: str
    replica_id: str
    votes: bool
    reachable: bool
    may_lead: bool
    leads: bool = False
    lags: bool = False  # a voter that acknowledges nothing new until it has caught up
    full: bool = False  # holds the log, and so every pack that is not named as missing
    missing: frozenset[bytes] = frozenset()


Change = Callable[[Sequence[GroupReplica]], list[GroupReplica]]


def members_of(status: core_pb2.CoreStatus, group: core_pb2.CoreGroupStatus) -> list[GroupReplica]:
    """Returns the replicas of a group, in order of their nodes."""
    own = {
        view.replica_id: found
        for view in status.views
        for found in view.groups
        if found.group == group.group
    }
    lags_ms = {view.replica_id: view.condition.lag_ms for view in status.views}
    members = []
    for replica in sorted(group.replicas, key=lambda r: (r.node, r.replica_id)):
        view = own.get(replica.replica_id)
        near = replica.match_index + _FULL_COPY_LAG_ENTRIES >= group.commit_index
        members.append(
            GroupReplica(
                node=replica.node,
                replica_id=replica.replica_id,
                votes=replica.votes,
                reachable=replica.reachable,
                may_lead=replica.may_lead,
                leads=replica.role == "leader",
                lags=replica.role == "voter"
                and replica.votes
                and is_lagging(
                    lags_ms.get(replica.replica_id, 0), replica.match_index, group.commit_index
                ),
                # At most a thousand missing packs are named: a replica that lacks more is not
                # counted on.
                full=near and view is not None and view.packs_missing <= len(view.missing_digests),
                missing=frozenset(() if view is None else view.missing_digests),
            )
        )
    return members


def add_plan(
    status: core_pb2.CoreStatus, node: str, replica_id: str, *, keep_learner: bool
) -> cluster_pb2.MembershipPlan:
    """Describes what adding a node would do to each group's quorum, and any reason to refuse it.

    The node joins as a learner, which leaves the quorum unchanged at first.
    """

    def come(members: Sequence[GroupReplica]) -> list[GroupReplica]:
        newcomer = GroupReplica(
            node, replica_id, votes=not keep_learner, reachable=True, may_lead=not keep_learner
        )
        return [*members, newcomer]

    plan = _plan(status, "add", node, come)
    if replicas := _replicas(status, node):
        step = f"a node that comes back on an empty disk: quorepo node replace {node}"
        if keep_learner and all(one.votes and one.replica_id == replica_id for one in replicas):
            step = f"to make it a learner: quorepo node demote {node}"
        plan.impossible.append(f"node {node!r} is already a member; {step}")
    plan.steps.append(f"{node} becomes a learner in every group: it counts for no majority")
    plan.steps.append("it receives the state, the packs and the log")
    plan.steps.append(_after_catching_up(node, keep_learner))
    return plan


def _after_catching_up(node: str, keep_learner: bool) -> str:
    if keep_learner:
        return f"it stays a learner until: quorepo node promote {node}"
    return "once it has caught up it votes, group by group"


def vote_plan(status: core_pb2.CoreStatus, node: str, *, votes: bool) -> cluster_pb2.MembershipPlan:
    """Describes what promoting a learner, or demoting a voter to a permanent learner, would do to
    each group's quorum, and any reason to refuse it.
    """

    def set_vote(members: Sequence[GroupReplica]) -> list[GroupReplica]:
        return [
            dataclasses.replace(m, votes=votes, may_lead=votes) if m.node == node else m
            for m in members
        ]

    plan = _plan(status, "promote" if votes else "demote", node, set_vote)
    replicas = _replicas(status, node)
    if not replicas:
        plan.impossible.insert(0, _no_node(node))
    elif votes and all(replica.votes for replica in replicas):
        plan.impossible.append(f"node {node!r} is already a voter")
    if votes:
        plan.steps.append(f"once {node} has caught up it votes, group by group")
        return plan
    if any(replica.role == "leader" for replica in replicas):
        plan.steps.append(f"{node} transfers its leadership")
    plan.steps.append(f"{node} keeps its copies, and counts for no majority")
    plan.steps.append(_after_catching_up(node, keep_learner=True))
    return plan


def forget_plan(
    status: core_pb2.CoreStatus, node: str, found: core_pb2.IdentifyNodeResponse
) -> cluster_pb2.MembershipPlan:
    """Describes the steps of, and any reason to refuse, dropping the record of a node that a
    disaster recovery has already removed from every group.

    Args:
        found: the replica that answers at its address now.
    """
    plan = _plan(status, "remove", node, list)
    if found.cluster_id and found.cluster_id != status.cluster_id:
        plan.refusals.append(
            f"{node} runs, and serves another cluster ({found.cluster_id}): stop it first"
        )
    plan.steps.append(f"{node} left every group before; it is no longer listed")
    return plan


def remove_plan(status: core_pb2.CoreStatus, node: str) -> cluster_pb2.MembershipPlan:
    """Describes what removing a node permanently would do to each group's quorum, and any reason to
    refuse it.
    """

    def go(members: Sequence[GroupReplica]) -> list[GroupReplica]:
        return [m for m in members if m.node != node]

    plan = _plan(status, "remove", node, go)
    replicas = _replicas(status, node)
    if not replicas:
        plan.impossible.insert(0, _no_node(node))
    if any(replica.role == "leader" for replica in replicas):
        plan.steps.append(f"{node} transfers its leadership")
    plan.steps.append(f"{node} leaves every group; its replica id can never join again")
    return plan


def removal_advice(status: core_pb2.CoreStatus) -> str:
    """Returns advice for a node removal that is in progress, including what the leaders report that
    it waits for. It cannot be cancelled, because groups may have removed the replica already.
    """
    waits = sorted(
        {
            group.waits_for
            for view in status.views
            for group in view.groups
            if group.role == "leader" and group.waits_for
        }
    )
    if not waits:
        return "wait for it"
    return (
        f"it waits ({'; '.join(waits)}): bring the other nodes back (one whose disk is lost: on an "
        "empty one, with cluster.rejoin_empty = true), or undrain one"
    )


def replace_plan(
    status: core_pb2.CoreStatus, node: str, replica_id: str, *, keep_learner: bool = False
) -> cluster_pb2.MembershipPlan:
    """Describes what replacing a node's replica would do to each group's quorum while the old
    replica is gone, and any reason to refuse it.
    """

    def go(members: Sequence[GroupReplica]) -> list[GroupReplica]:
        return [m for m in members if m.node != node]

    plan = _plan(status, "replace", node, go)
    replicas = _replicas(status, node)
    if not replicas:
        plan.impossible.append(
            f"there is no node {node!r} to replace; see: quorepo node list; to add a new one: "
            f"quorepo node add {node}"
        )
    old = sorted({replica.replica_id for replica in replicas})
    if replica_id in old:
        plan.impossible.append(
            f"node {node!r} runs as replica {replica_id!r}, which is the member: there is nothing "
            f"to replace; {advice_to_empty(node)}, and start it; or: quorepo node remove {node}"
        )
    for group in plan.groups:
        group.arithmetic += " until the new replica has caught up"
    plan.steps.append(f"{', '.join(old)} leaves every group and never votes again")
    newcomer = replica_id or f"a new replica of {node}"
    plan.steps.append(f"{newcomer} becomes a learner in every group and catches up")
    plan.steps.append(_after_catching_up(node, keep_learner))
    return plan


def drain_plan(
    status: core_pb2.CoreStatus, node: str, *, draining: bool
) -> cluster_pb2.MembershipPlan:
    """Describes the steps of draining or undraining a node, and any reason to refuse it. A drained
    node leads nothing and takes no pushes.
    """

    def mark(members: Sequence[GroupReplica]) -> list[GroupReplica]:
        return [
            dataclasses.replace(m, may_lead=m.votes and not draining) if m.node == node else m
            for m in members
        ]

    plan = _plan(status, "drain" if draining else "undrain", node, mark)
    if not _replicas(status, node):
        plan.impossible.insert(0, _no_node(node))
    if draining:
        for group in plan.groups:
            if not group.after.may_lead:
                plan.impossible.append(
                    f"group {group.group}: no other node that can be reached may lead; bring one "
                    "back or undrain one first"
                )
        plan.steps.append(f"{node} transfers its leadership, and is not elected")
        plan.steps.append("it takes no new pushes, finishes the running ones, and is not ready")
    else:
        plan.steps.append(f"{node} may lead, takes pushes, and is ready")
    return plan


def transfer_plan(
    status: core_pb2.CoreStatus, groups: Iterable[int], to_node: str
) -> cluster_pb2.MembershipPlan:
    """Describes the steps of transferring the leadership of these groups, and any reason to refuse
    it. Without `to_node`, any other voter may take over.
    """
    plan = _plan(status, "transfer", to_node, list)  # the members stay as they are
    if to_node and not _replicas(status, to_node):
        del plan.impossible[:]
        plan.impossible.append(_no_node(to_node))
        return plan

    for view in status.views:
        preferred = view.condition.preferred_leaders
        if view.node == to_node and preferred and to_node not in preferred:
            plan.warnings.append(
                f"cluster.preferred_leaders names {', '.join(preferred)}: {to_node} hands the "
                "leadership back as soon as a preferred node is well"
            )

    wanted = set(groups)
    kept = [group for group in plan.groups if group.group in wanted]
    del plan.groups[:]
    plan.groups.extend(kept)

    for group in status.groups:
        if group.group in wanted:
            _plan_handover(plan, group, to_node)
    return plan


def _plan_handover(
    plan: cluster_pb2.MembershipPlan, group: core_pb2.CoreGroupStatus, to_node: str
) -> None:
    """Adds one group's step to a transfer's plan, and the reason if it is impossible."""
    able = {r.node for r in group.replicas if r.votes and r.may_lead and r.reachable}
    if to_node and to_node not in able:
        plan.impossible.append(
            f"group {group.group}: node {to_node!r} is no voter that may lead and can be reached"
        )
    elif not to_node and not able - {group.leader}:
        plan.impossible.append(f"group {group.group}: no other node can lead")

    if to_node and to_node == group.leader:
        step = f"{to_node} already leads"
    else:
        step = f"{group.leader or 'nobody'} hands over to {to_node or 'the most up-to-date voter'}"
    plan.steps.append(f"group {group.group}: {step}")


def _plan(
    status: core_pb2.CoreStatus, action: str, node: str, change: Change
) -> cluster_pb2.MembershipPlan:
    plan = cluster_pb2.MembershipPlan(action=action, node=node)
    for group in status.groups:
        members = members_of(status, group)
        after = change(members)
        plan.groups.append(_group_plan(action, group.group, members, after))
        _assess(plan, plan.groups[-1], action)
        _assess_lag(plan, group.group, members, after)
    return plan


def _group_plan(
    action: str, group: int, before: Sequence[GroupReplica], after: Sequence[GroupReplica]
) -> cluster_pb2.GroupPlan:
    gone = {m.replica_id for m in before} - {m.replica_id for m in after}
    plan = cluster_pb2.GroupPlan(
        group=group,
        before=_quorum(before),
        after=_quorum(after),
        lost_packs=len(_lost(before, after)) if gone else 0,
    )
    words = {"remove": "removal", "add": "promotion", "promote": "promotion"}
    plan.arithmetic = _arithmetic(plan, words.get(action, "that"))
    return plan


def _quorum(members: Sequence[GroupReplica]) -> cluster_pb2.QuorumState:
    voters = [m for m in members if m.votes]
    reachable = sum(m.reachable for m in voters)
    majority = len(voters) // 2 + 1
    return cluster_pb2.QuorumState(
        voters=len(voters),
        reachable=reachable,
        majority=majority,
        # A negative number means that there is no majority, and a lagging voter still votes.
        tolerates=min(reachable - majority, max(0, _spare(members))),
        may_lead=sum(m.may_lead and m.reachable for m in voters),
    )


def _spare(members: Sequence[GroupReplica]) -> int:
    """How many more voters may fail without stopping commits."""
    voters = [m for m in members if m.votes]
    return sum(m.reachable and not m.lags for m in voters) - (len(voters) // 2 + 1)


def _assess_lag(
    plan: cluster_pb2.MembershipPlan,
    group: int,
    before: Sequence[GroupReplica],
    after: Sequence[GroupReplica],
) -> None:
    lagging = ", ".join(m.node for m in after if m.votes and m.lags)
    if not lagging:
        return
    behind = f"group {group}: {lagging} is behind; until it has caught up,"
    if _spare(after) < 0 <= _spare(before):
        plan.refusals.append(f"{behind} this change would stop pushes, and perhaps reads")
    elif _spare(after) <= 0:
        plan.warnings.append(f"{behind} stopping another voter stops pushes, and perhaps reads")


def _lost(before: Sequence[GroupReplica], after: Sequence[GroupReplica]) -> frozenset[bytes]:
    """Packs that no remaining replica is known to hold. Unreachable replicas are not relied on."""
    staying = {m.replica_id for m in after}
    full = [m for m in before if m.replica_id in staying and m.reachable and m.full]
    named = frozenset(digest for m in before for digest in m.missing)
    return frozenset(digest for digest in named if all(digest in m.missing for m in full))


def _assess(plan: cluster_pb2.MembershipPlan, group: cluster_pb2.GroupPlan, action: str) -> None:
    before, after, number = group.before, group.after, group.group
    if before.tolerates < 0:
        plan.impossible.append(
            f"group {number} has no majority now ({before.reachable} of {before.voters} voters "
            f"reachable, majority {before.majority}): bring a node back first"
        )
        return
    if action in ("drain", "undrain", "transfer"):
        return
    if not after.voters:
        plan.impossible.append(f"group {number}: nobody would be left")
        return
    if after.tolerates < 0:
        plan.refusals.append(
            f"group {number} would lose its majority: {after.reachable} of {after.voters} voters "
            f"reachable, majority {after.majority}"
        )
    if not after.may_lead:
        plan.refusals.append(f"group {number}: nobody would be left who may lead")
    if group.lost_packs:
        plan.refusals.append(
            f"group {number}: the last full copy of {group.lost_packs} packs would be lost"
        )
    if after.tolerates == 0 and after.tolerates < before.tolerates:
        plan.warnings.append(f"group {number} would tolerate no failure")


def _arithmetic(plan: cluster_pb2.GroupPlan, after_what: str) -> str:
    before, after = plan.before, plan.after
    return (
        f"{before.voters} voters, {before.reachable} reachable, majority {before.majority}; after "
        f"{after_what} {after.voters} voters, majority {after.majority}, "
        + (
            f"tolerates {after.tolerates} {'failure' if after.tolerates == 1 else 'failures'}"
            if after.tolerates >= 0
            else f"only {after.reachable} reachable: no majority"
        )
    )


def _no_node(node: str) -> str:
    return f"there is no node {node!r}; see: quorepo node list"


def _replicas(status: core_pb2.CoreStatus, node: str) -> list[core_pb2.CoreReplicaStatus]:
    return [r for group in status.groups for r in group.replicas if r.node == node]

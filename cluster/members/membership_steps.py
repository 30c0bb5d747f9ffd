"""Computes a leader's next step from the current members to the desired members. Pure.

Every step changes one replica or hands the leadership over, so that a leader killed between two of
them leaves a configuration that is valid by itself; the next leader begins here again. Owns that
order.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Literal

from quorepo.cluster.raft.interface import GroupStatus, ReplicaStatus
from quorepo.cluster.state.lookups.members import ChangeRow, DesiredMembers
from quorepo.internal.v1 import log_pb2

StepKind = Literal["add", "promote", "demote", "remove", "mark", "transfer", "wait"]

# A learner this many entries behind the leader's log is close enough to be counted.
PROMOTION_LAG_ENTRIES = 64


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """A leader's next action in a membership change.

    A step of the kind "wait" sets `reason`, a "transfer" sets `target`, and all other kinds set
    `configuration`.
    """

    kind: StepKind
    node: str
    configuration: log_pb2.Configuration | None = None
    target: str = ""  # replica id
    reason: str = ""
    change_id: bytes = b""
    actor: str = ""


def majority_of(voters: int) -> int:
    """Returns the quorum size for this number of voters."""
    return voters // 2 + 1


def replica_of(configuration: log_pb2.Configuration, replica_id: str) -> log_pb2.Replica | None:
    """Returns the replica with this id, if the configuration has it."""
    return next((r for r in configuration.replicas if r.replica_id == replica_id), None)


def without(configuration: log_pb2.Configuration, replica_id: str) -> log_pb2.Configuration:
    """Returns the configuration without a replica, and with its id among the removed ids."""
    return log_pb2.Configuration(
        replicas=[r for r in configuration.replicas if r.replica_id != replica_id],
        removed_replica_ids=[*configuration.removed_replica_ids, replica_id],
    )


def expects(configuration: log_pb2.Configuration, node: str) -> bool:
    """Returns whether a node has a replica in the group, or is in the middle of rejoining.

    A rejoin removes the old replica, and then adds the new replica. A leader that dies between
    those two steps leaves no other trace of the new replica. If it happened in every group, the
    node would look like one that was never a member.
    """
    if any(replica.node == node for replica in configuration.replicas):
        return True
    removed = configuration.removed_replica_ids
    asked_by_itself = configuration.actor == f"node:{node}" and not configuration.change_id
    return asked_by_itself and bool(removed) and removed[-1].partition("@")[0] == node


def is_done(change: ChangeRow, configuration: log_pb2.Configuration) -> bool:
    """Returns whether a group's committed Raft configuration already reflects the requested
    membership change.
    """
    replica = replica_of(configuration, change.replica_id)
    if change.cancelling or change.kind == log_pb2.MEMBERSHIP_KIND_REMOVE:
        return replica is None
    if change.kind == log_pb2.MEMBERSHIP_KIND_DEMOTE:
        return replica is None or not replica.votes
    if replica is None or replica_of(configuration, change.former_replica_id) is not None:
        return False
    return replica.votes or bool(change.keep_learner)


def next_step(
    status: GroupStatus,
    wanted: DesiredMembers,
    me: str,
    *,
    others_done: bool,
    caught_up: frozenset[str],
) -> Step | None:
    """Returns the next step that the leader `me` takes toward the desired membership; None if it is
    reached.

    Args:
        others_done: every other group has finished the running change. The directory is the last
            group to remove a replica, because the leader of another group learns there what to do.
        caught_up: the learners that took all that the log held a moment ago, with its packs.
    """
    step = _wanted_step(status, wanted, me, others_done, caught_up)
    if step is None or step.configuration is None:
        return step
    own = replica_of(step.configuration, me)
    if own is None or own.may_lead:
        return step
    # A drained replica leads when no other replica could, and the engine takes no configuration in
    # which the leader may not lead. So that comes first; it hands over once another replica can
    # take over.
    return _mark(status, own, may_lead=True)


def _wanted_step(
    status: GroupStatus,
    wanted: DesiredMembers,
    me: str,
    others_done: bool,
    caught_up: frozenset[str],
) -> Step | None:
    marks = _mark_drained(status, wanted, me)
    change = wanted.running
    if change is not None and not is_done(change, status.configuration):
        step = _step_of_change(status, wanted, change, me, others_done, caught_up)
        if step.kind == "wait" and marks is not None and marks.kind == "mark":
            return marks  # of the one that may lead again, perhaps, which is waited for
        return dataclasses.replace(step, change_id=change.change_id, actor=change.actor)
    if marks is not None and marks.kind != "wait":
        return marks
    return _promote_waiting(status, wanted, me, caught_up) or marks


def _step_of_change(
    status: GroupStatus,
    wanted: DesiredMembers,
    change: ChangeRow,
    me: str,
    others_done: bool,
    caught_up: frozenset[str],
) -> Step:
    if change.cancelling or change.kind == log_pb2.MEMBERSHIP_KIND_REMOVE:
        # A leader that is being removed hands over immediately: it does not hear when the other
        # groups remove it.
        if not others_done and change.replica_id != me:
            return Step("wait", change.node, reason="the other groups must change first")
        # A newcomer that is taken back was never needed for the majority, or not for long.
        forced = bool(change.forced) or change.cancelling
        return _remove(status, wanted, change.replica_id, change.node, me, forced=forced)
    if change.kind == log_pb2.MEMBERSHIP_KIND_DEMOTE:
        return _demote(status, wanted, change, me)
    if replica_of(status.configuration, change.former_replica_id) is not None:
        forced = bool(change.forced)
        return _remove(status, wanted, change.former_replica_id, change.node, me, forced=forced)
    replica = replica_of(status.configuration, change.replica_id)
    if replica is None:
        if change.replica_id in status.configuration.removed_replica_ids:
            return Step(
                "wait", change.node, reason=f"replica {change.replica_id!r} was permanently removed"
            )
        if change.kind == log_pb2.MEMBERSHIP_KIND_PROMOTE:
            return Step("wait", change.node, reason="it is not a replica of this group")
        return _add(status, change)
    return _promote(status, change.replica_id, caught_up, forced=bool(change.forced))


def _add(status: GroupStatus, change: ChangeRow) -> Step:
    changed = _copy(status.configuration)
    changed.replicas.add(
        replica_id=change.replica_id,
        node=change.node,
        peer_address=change.peer_address,
        votes=False,
        stores_packs=True,
        may_lead=False,
    )
    return Step("add", change.node, changed)


def _remove(
    status: GroupStatus,
    wanted: DesiredMembers,
    replica_id: str,
    node: str,
    me: str,
    *,
    forced: bool,
) -> Step:
    if replica_id == me:
        return _hand_over(status, wanted, me)
    changed = without(status.configuration, replica_id)
    if not forced and (why := _why_held_back(status, changed)):
        return Step("wait", node, reason=why)
    return Step("remove", node, changed)


def _demote(status: GroupStatus, wanted: DesiredMembers, change: ChangeRow, me: str) -> Step:
    if change.replica_id == me:
        return _hand_over(status, wanted, me)
    changed = _copy(status.configuration)
    for member in changed.replicas:
        if member.replica_id == change.replica_id:
            member.votes = member.may_lead = False
    if not change.forced and (why := _why_held_back(status, changed)):
        return Step("wait", change.node, reason=why)
    return Step("demote", change.node, changed)


def _promote(
    status: GroupStatus, replica_id: str, caught_up: frozenset[str], *, forced: bool
) -> Step:
    seen = next(r for r in status.replicas if r.replica_id == replica_id)
    if not seen.connected:
        return Step("wait", seen.node, reason="it is not reachable")
    if seen.disk_low:
        return Step("wait", seen.node, reason="it is low on disk space (storage.reserve_bytes)")
    if not seen.match_index or seen.installs_snapshot:
        return Step("wait", seen.node, reason="it is receiving a snapshot or has not answered yet")
    behind = status.last_index - seen.match_index
    if behind > PROMOTION_LAG_ENTRIES:
        return Step("wait", seen.node, reason=f"it is {behind} entries behind")
    if replica_id not in caught_up:
        return Step("wait", seen.node, reason="it is fetching the packs that the log names")
    changed = _copy(status.configuration)
    for member in changed.replicas:
        if member.replica_id == replica_id:
            member.votes = True
            member.may_lead = True
    if not forced and (why := _why_held_back(status, changed)):
        return Step("wait", seen.node, reason=why)
    return Step("promote", seen.node, changed)


def _mark_drained(status: GroupStatus, wanted: DesiredMembers, me: str) -> Step | None:
    """Returns the next step that makes drained replicas ineligible to lead, and others eligible.

    A drained leader hands over. While no replica can take over, the others are marked anyway: one
    of them may be able to then.
    """
    waits = None
    for replica in status.configuration.replicas:
        may_lead = replica.node not in wanted.draining
        if replica.replica_id == me and not may_lead:
            waits = _hand_over(status, wanted, me)
            if waits.kind == "transfer":
                return waits
        elif replica.votes and replica.may_lead != may_lead:
            return _mark(status, replica, may_lead=may_lead)
    return waits


def _mark(status: GroupStatus, replica: log_pb2.Replica, *, may_lead: bool) -> Step:
    changed = _copy(status.configuration)
    for member in changed.replicas:
        if member.replica_id == replica.replica_id:
            member.may_lead = may_lead
    return Step("mark", replica.node, changed)


def _promote_waiting(
    status: GroupStatus, wanted: DesiredMembers, me: str, caught_up: frozenset[str]
) -> Step | None:
    """Returns a step that promotes a learner which rejoined by itself with an emptied disk."""
    running = wanted.running.replica_id if wanted.running is not None else ""
    for replica in status.configuration.replicas:
        if (
            replica.votes
            or replica.replica_id in (me, running)
            or wanted.keeps_learner(replica.replica_id)
        ):
            continue
        step = _promote(status, replica.replica_id, caught_up, forced=False)
        if step.kind != "wait":
            return step
    return None


def _hand_over(status: GroupStatus, wanted: DesiredMembers, me: str) -> Step:
    may_lead = {r.replica_id for r in status.configuration.replicas if r.votes and r.may_lead}
    able = [
        r.replica_id
        for r in status.replicas
        if r.replica_id in may_lead and r.replica_id != me and r.connected
        and r.node not in wanted.draining and not r.disk_low
    ]  # fmt: skip
    own = next((r.node for r in status.replicas if r.replica_id == me), "")
    if (target := status.successor(able)) is None:
        return Step("wait", own, reason="it leads, and no other replica can take over")
    return Step("transfer", own, target=target)


def _why_held_back(status: GroupStatus, changed: log_pb2.Configuration) -> str:
    """Why the change would cost the majority right now; empty when it would not."""
    voters = [r.replica_id for r in changed.replicas if r.votes]
    reachable = len(_connected(status.replicas, voters))
    majority = majority_of(len(voters))
    if reachable >= majority:
        return ""
    return (
        f"{len(voters)} voters would be left, majority {majority}, but only {reachable} can be "
        "reached"
    )


def _connected(replicas: Sequence[ReplicaStatus], ids: Iterable[str]) -> set[str]:
    return {r.replica_id for r in replicas if r.connected} & set(ids)


def _copy(configuration: log_pb2.Configuration) -> log_pb2.Configuration:
    copied = log_pb2.Configuration()
    copied.CopyFrom(configuration)
    copied.ClearField("change_id")
    copied.ClearField("actor")
    return copied

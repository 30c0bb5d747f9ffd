"""Decides which commands a leader still accepts when its free disk space is low.

Equal disks fill together, and an operator must then still be able to end somebody's access and to
free space. None of these commands brings a pack or an LFS file, or moves a ref. They cannot fill
the disk, because below half of the reserve the leader refuses them too.
"""

from quorepo.cluster.state.machine.schema.policy_kinds import RULE, SIGN_OUT
from quorepo.internal.v1 import access_pb2, log_pb2

# The free space is measured only a few times a second, and a record's size is the user's choice.
ACCESS_BYTES_MAX = 16 * 1024

_ALWAYS = frozenset({
    "delete_repository", "bury_repository", "release_path", "purge_repository",
    "empty_tombstones", "cut_history",
    "enable_tier", "stored", "release",  # a node evicts only what the log calls stored
    "raise_level",  # older data needs it before any other command
    "revoke_join_token", "set_node_draining", "end_membership_change",
})  # fmt: skip
_REVOCATIONS = frozenset({"remove_user", "remove_credential", "revoke_issued", "revoke_below"})


def may_use_reserve(command: log_pb2.Command) -> bool:
    """Returns whether a command is allowed on a low disk: it revokes access, stops growth, or frees
    space.
    """
    match kind := command.WhichOneof("kind"):
        case "change_access":
            return command.ByteSize() <= ACCESS_BYTES_MAX and _restricts(command.change_access)
        case "update_repository":
            # Without any field it advances log time, by which retentions end.
            update = command.update_repository
            allows_pushes = update.HasField("read_only") and not update.read_only
            return not allows_pushes and not update.HasField("description")
        case "end_retention":
            return not command.end_retention.only_time
        case "begin_membership_change":
            return command.begin_membership_change.kind == log_pb2.MEMBERSHIP_KIND_REMOVE
        case _:
            return kind in _ALWAYS


def _restricts(change: access_pb2.ChangeAccess) -> bool:
    match kind := change.WhichOneof("kind"):
        case "disable_user":
            return change.disable_user.disabled
        case "set_group_member":
            return not change.set_group_member.is_member
        case "set_grant":
            return change.set_grant.role != "admin"  # any other role may replace a higher one
        case "set_policy":
            policy = change.set_policy
            return not policy.record or policy.kind in (RULE, SIGN_OUT)  # a quota is a rule
        case "set_issuer":
            return not change.set_issuer.record
        case "set_signing_key":
            return change.set_signing_key.replace
        case _:
            return kind in _REVOCATIONS

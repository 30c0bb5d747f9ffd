"""Decodes the log's commands, and finds commands that are invalid in any state.

A replica must not guess: bytes that do not parse, a version above the supported one, or a kind it
does not know end the process (an older program in a cluster that has moved on, or a damaged log).
A proposer therefore runs `check_command` before it proposes, so that nothing of the sort ever gets
into a log.

Pure: no clock, no randomness, no environment, no I/O.
"""

from typing import Literal

from google.protobuf.message import DecodeError

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.shared_entries import commands_in, sharing_problem
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import FatalError, InvalidArgument

COMMAND_VERSION = 1
REQUEST_ID_BYTES = 16
# Bounds of a command's first-seen time; apply.py explains them.
REQUEST_WINDOW_MS = 2 * 60 * 60 * 1000
FIRST_SEEN_AHEAD_MS_MAX = 24 * 60 * 60 * 1000
ROLES = ("none", "read", "write", "admin")  # each allows more than those before it
_REPOSITORY_ID_CHARS_MAX = 64

CommandKind = Literal[
    "create_repository",
    "delete_repository",
    "transaction",
    "replace_packs",
    "prune",
    "set_head",
    "update_repository",
    "undelete_repository",
    "fork_repository",
    "bury_repository",
    "reserve_path",
    "release_path",
    "rename_path",
    "register_node",
    "add_join_token",
    "use_join_token",
    "revoke_join_token",
    "begin_membership_change",
    "end_membership_change",
    "set_node_draining",
    "raise_level",
    "change_access",
    "begin_timeline",
    "purge_repository",
    "cut_history",
    "rewind_time",
    "shared_entry",
    "add_lfs_files",
    "lock_lfs_path",
    "unlock_lfs_path",
    "set_end",
    "enable_tier",
    "stored",
    "release",
    "end_retention",
    "empty_tombstones",
]
_UNSCOPED_KINDS = ("enable_tier", "stored", "release", "empty_tombstones")
_EVERY_GROUP_KINDS = ("begin_timeline", "cut_history", "rewind_time")
_JOIN_KINDS = ("add_join_token", "use_join_token", "revoke_join_token")
_MEMBERSHIP_KINDS = ("begin_membership_change", "end_membership_change", "set_node_draining")
_DIRECTORY_KINDS = (
    "reserve_path",
    "release_path",
    "rename_path",
    "register_node",
    *_JOIN_KINDS,
    *_MEMBERSHIP_KINDS,
    "raise_level",
    "change_access",
)


def decode_command(data: bytes) -> log_pb2.Command:
    """Returns the command of a log entry.

    Raises FatalError when this program can't know what it means.
    """
    try:
        command = log_pb2.Command.FromString(data)
    except DecodeError as error:
        raise FatalError(f"log entry holds no command: {error}") from error
    if command.version > COMMAND_VERSION:
        raise FatalError(
            f"log entry has command version {command.version}; this program knows"
            f" {COMMAND_VERSION}: start a newer quorepo on this node",
            exit_code=FatalError.EXIT_CONFIG,
        )
    if command.version == 0 or command.WhichOneof("kind") is None:
        raise FatalError(f"log entry has a command of no known kind (version {command.version})")
    return command


def command_kind(command: log_pb2.Command) -> CommandKind:
    """Returns the kind of a decoded command."""
    kind = command.WhichOneof("kind")
    assert kind is not None  # decode_command refuses it
    return kind


def command_scope(command: log_pb2.Command) -> str:
    """Returns the id of the repository that a command addresses, within which its request id is
    unique; "" for a command of the directory.
    """
    match command_kind(command):
        case "create_repository":
            return command.create_repository.repository_id
        case "delete_repository":
            return command.delete_repository.repository_id
        case "transaction":
            return command.transaction.repository_id
        case "shared_entry":
            return command.shared_entry.repository_id
        case "add_lfs_files":
            return command.add_lfs_files.repository_id
        case "lock_lfs_path":
            return command.lock_lfs_path.repository_id
        case "unlock_lfs_path":
            return command.unlock_lfs_path.repository_id
        case "replace_packs":
            return command.replace_packs.repository_id
        case "prune":
            return command.prune.repository_id
        case "set_head":
            return command.set_head.repository_id
        case "update_repository":
            return command.update_repository.repository_id
        case "set_end":
            return command.set_end.repository_id
        case "undelete_repository":
            return command.undelete_repository.repository_id
        case "fork_repository":
            return command.fork_repository.repository_id
        case "bury_repository":
            return command.bury_repository.repository_id
        case "end_retention":
            return command.end_retention.repository_id
        case "purge_repository":
            return command.purge_repository.repository_id
        case _:
            return ""


def is_foreign(kept: log_pb2.Result, actor: str) -> bool:
    """Returns whether the result that is stored under a request id belongs to another user."""
    return kept.HasField("asker") and kept.asker.actor != actor


def malformed(command: log_pb2.Command, group: int) -> str | None:
    """Returns why `command` is invalid in every state of `group`, or None."""
    if len(command.request_id) != REQUEST_ID_BYTES:
        return f"request id has {len(command.request_id)} bytes, not {REQUEST_ID_BYTES}"
    kind = command_kind(command)
    if kind in _EVERY_GROUP_KINDS:
        return None
    if (group == GROUP_DIRECTORY) != (kind in _DIRECTORY_KINDS):
        return f"{kind} does not belong to group {group}"
    if kind == "shared_entry" and (problem := _members_problem(command)):
        return problem
    if kind not in _DIRECTORY_KINDS and kind not in _UNSCOPED_KINDS:
        return _repository_id_problem(command_scope(command))
    return None


def _members_problem(command: log_pb2.Command) -> str | None:
    for member in commands_in(command):
        if member.version != command.version or len(member.request_id) != REQUEST_ID_BYTES:
            return "a member of a shared entry has another version, or no valid request id"
    return sharing_problem(command.shared_entry)


def _repository_id_problem(repository_id: str) -> str | None:
    """Returns why an id cannot be a folder name, or None. In apply it is too late to refuse it."""
    if not (repository_id.isascii() and repository_id.isalnum()):
        return f"repository id {repository_id!a} is not alphanumeric"
    if len(repository_id) > _REPOSITORY_ID_CHARS_MAX:
        return f"repository id has {len(repository_id)} characters, over {_REPOSITORY_ID_CHARS_MAX}"
    return None


def check_command(data: bytes, group: int) -> log_pb2.Command:
    """Decodes and validates a serialized command before it is proposed.

    Raises InvalidArgument when it must not get into the log of `group`.
    """
    try:
        command = decode_command(data)
    except FatalError as error:
        raise InvalidArgument(str(error)) from error
    if (problem := malformed(command, group)) is not None:
        raise InvalidArgument(problem)
    if group == GROUP_DIRECTORY:
        _check_for_directory(command)
    return command


def _check_for_directory(command: log_pb2.Command) -> None:
    """Refuses oversized integers and unknown roles or kinds, which apply would store unchecked."""
    for field, value in getattr(command, command_kind(command)).ListFields():
        if isinstance(value, int) and value >= 1 << 63:
            raise InvalidArgument(f"{field.name} is above SQLite's largest integer")
    access = command.change_access
    if command.HasField("change_access") and not access.WhichOneof("kind"):
        raise InvalidArgument("the change of access has no known kind")
    if (role := access.set_grant.role or access.add_user.role) and role not in ROLES:
        raise InvalidArgument(f"there is no role {role[:80]!a}")


def rejection(reason: log_pb2.RejectionReason.ValueType, message: str) -> log_pb2.Result:
    """Builds the result that rejects a command.

    Its message is replicated state too: change one only with COMMAND_VERSION, and never let it
    depend on the Python version (`repr` of a str does, through Unicode's tables: use `ascii`, in
    f-strings `!a`).
    """
    return log_pb2.Result(rejection=log_pb2.Rejection(reason=reason, message=message))

"""Describes log entries that a state has not applied, for the operator of a stopped node.

It names paths, refs and users, but no secret, and it never runs the state machine.
"""

import dataclasses
from collections.abc import Callable, Iterable

from google.protobuf.message import DecodeError

from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.machine.schema import policy_kinds
from quorepo.cluster.state.machine.shared_entries import commands_in
from quorepo.internal.v1 import log_pb2

_REVOKE_NOTHING = ("add_user", "add_credential", "note_use", "note_deliveries")
_PROGRESS = (policy_kinds.MIRROR_STATE, policy_kinds.MIRROR_ASKED, policy_kinds.WEBHOOK_CURSOR)
# Other fields may hold secrets.
_SHOWN = ("user", "subject", "group", "issuer", "sub", "kind", "id", "name", "scope", "role")

PathOf = Callable[[str], str]  # of a repository id; returns anything else as it is


@dataclasses.dataclass(frozen=True, slots=True)
class PendingChange:
    """A change in the log that this disk does not know to be committed."""

    index: int
    term: int
    time_ms: int
    what: str
    repository: str = ""  # its path, or its id when the path is not known
    refs: tuple[str, ...] = ()
    request_id: str = ""
    group: int = 0
    may_revoke: bool = False  # without it, somebody may keep access that they should have lost

    def __str__(self) -> str:
        return " ".join(filter(None, (self.what, self.repository, *self.refs)))


def describe(entry: Entry, path_of: PathOf) -> list[PendingChange]:
    """Describes each command in a log entry separately, for the operator of a stopped node."""
    blank = PendingChange(entry.index, entry.term, entry.time_ms, "", group=entry.group)
    if entry.kind == "noop":
        return []
    if entry.kind == "configuration":
        return [dataclasses.replace(blank, what="change of the members")]

    try:
        command = log_pb2.Command.FromString(entry.data)
    except DecodeError:
        return [dataclasses.replace(blank, what="not readable")]
    return [_described(blank, one, path_of) for one in commands_in(command)]


def revocations_first(changes: Iterable[PendingChange]) -> list[PendingChange]:
    """Sorts pending changes: first those that may revoke access, then the others, each by group and
    log index.
    """
    return sorted(changes, key=lambda one: (not one.may_revoke, one.group, one.index))


def _described(blank: PendingChange, command: log_pb2.Command, path_of: PathOf) -> PendingChange:
    kind = command.WhichOneof("kind") or "nothing"
    repository_id = getattr(getattr(command, kind, None), "repository_id", "")
    names = (update.name for update in command.transaction.ref_updates)
    revocation = describe_revocation(command, path_of)
    return dataclasses.replace(
        blank,
        what=revocation or kind.replace("_", " "),
        repository=path_of(repository_id) if repository_id and not revocation else "",
        refs=tuple(name.decode("utf-8", "replace") for name in names),
        request_id=command.request_id.hex(),
        may_revoke=bool(revocation),
    )


def describe_revocation(command: log_pb2.Command, path_of: PathOf = str) -> str:
    """Describes a command that may revoke a right; returns "" for any other."""
    if command.HasField("rename_path"):
        rename = command.rename_path
        return f"rename {rename.path} to {rename.new_path}, by {command.actor}"
    if command.HasField("revoke_join_token"):
        return f"revoke a join token, by {command.actor}"

    change = command.change_access
    kind = change.WhichOneof("kind")
    is_harmless = kind in _REVOKE_NOTHING and not change.add_credential.replaces
    is_progress = change.set_policy.kind in _PROGRESS
    if command.WhichOneof("kind") not in ("change_access", None) or is_harmless or is_progress:
        return ""
    if kind is None:
        return f"a change of an unknown kind, by {command.actor}"

    details = "".join(
        f" {field.name}={value.hex() if isinstance(value, bytes) else path_of(str(value))}"
        for field, value in getattr(change, kind).ListFields()
        if field.name in _SHOWN or isinstance(value, bool)
    )
    return f"{kind.replace('_', ' ')}{details}, by {command.actor}"

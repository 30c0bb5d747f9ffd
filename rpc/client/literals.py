"""The `Literal` types of the client's modes and kinds.

A newer node may answer with a value that is not listed here; that is no error.
"""

from typing import Literal

__all__ = [
    "ArchiveKind",
    "ChangeStatus",
    "CheckedOperation",
    "CommitOrder",
    "ConflictKind",
    "Consistency",
    "EventKind",
    "FileActionKind",
    "JoinTokenState",
    "LfsImportMode",
    "MembershipKind",
    "MembershipState",
    "MergeMode",
    "MergeOutcome",
    "NoConflictText",
    "ObjectFormat",
    "ObjectType",
    "OperationState",
    "PackFaultKind",
    "RefOrder",
    "RefUpdateStatus",
    "ResolutionChoice",
    "Role",
    "TokenOperation",
]

# What calls take.
ArchiveKind = Literal["tar", "tar.gz", "zip"]
CheckedOperation = Literal["merge", "cherry-pick", "revert"]
CommitOrder = Literal["date", "topological"]
Consistency = Literal["session", "linearizable", "local"]
FileActionKind = Literal["create", "update", "write", "delete", "move", "chmod"]
MergeMode = Literal["", "fast-forward-only", "merge-commit", "squash"]
ObjectFormat = Literal["sha1", "sha256"]
RefOrder = Literal["name", "date"]
ResolutionChoice = Literal["content", "ours", "theirs", "delete"]
Role = Literal["none", "read", "write", "admin"]
TokenOperation = Literal["read", "write", "create", "delete"]

# What calls return.
ChangeStatus = Literal["added", "modified", "deleted", "renamed", "copied", "type_changed"]
ConflictKind = Literal[
    "", "content", "add_add", "modify_delete", "rename", "file_folder", "special"
]
NoConflictText = Literal["", "no_lines", "binary", "too_large", "left_out"]
EventKind = Literal[
    "repository_created",
    "refs_changed",
    "repository_deleted",
    "repository_undeleted",
    "repository_forked",
    "head_changed",
    "repository_updated",
    "packs_changed",
    "repository_renamed",
]
JoinTokenState = Literal["open", "used", "expired"]
LfsImportMode = Literal["existing", "try", "require", "skip"]
MembershipKind = Literal["add", "promote", "demote", "remove", "replace"]
MembershipState = Literal["running", "cancelling", "done", "cancelled"]
MergeOutcome = Literal["up_to_date", "fast_forward", "commit"]
ObjectType = Literal["commit", "tree", "blob", "tag"]
OperationState = Literal["running", "done", "failed", "cancelled"]
PackFaultKind = Literal["damaged", "missing", "diverged"]
RefUpdateStatus = Literal["ok", "stale", "name_conflict", "refused"]

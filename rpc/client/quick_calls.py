"""The calls that a node answers at once. All other calls may take long.

If a node does not answer a quick call within `attempt_timeout_s`, the client tries another node.
Other calls may occupy a worker process, or wait for a worker. A new attempt would take as long
again, so one attempt gets all the remaining time while its node is alive.
"""

from __future__ import annotations

__all__ = ["QUICK_CALLS"]

QUICK_CALLS = frozenset(
    {
        "AccessService/AddIssuer",
        "AccessService/CheckAccess",
        "AccessService/ListGrants",
        "AccessService/ListIssuers",
        "AccessService/MintToken",
        "AccessService/RemoveIssuer",
        "AccessService/RevokeGrant",
        "AccessService/RevokeGrantsBelow",
        "AccessService/RevokeIssued",
        "AccessService/RotateSigningKey",
        "AccessService/SetGrant",
        "BlobService/BatchGetBlobs",
        "BlobService/GetBlob",
        "BlobService/ReadBlob",
        "CallbackService/ListCallbacks",
        "CallbackService/RemoveCallback",
        "CallbackService/SetCallback",
        "CommitService/CheckObjectsExist",
        "CommitService/GetCommit",
        "CommitService/GetSignedBytes",
        "CommitService/GetTag",
        "CommitService/GetTreeEntry",
        "ImportService/ImportRepository",
        "ImportService/ListOperations",
        "OperationService/CreateBranch",
        "OperationService/DeleteBranch",
        "OperationService/DeleteTag",
        "RefService/BatchUpdateRefs",
        "RefService/CheckRefExists",
        "RefService/DeleteRefs",
        "RefService/GetDefaultBranch",
        "RefService/GetRef",
        "RefService/ListRefLog",
        "RefService/RestoreRefs",
        "RefService/SetDefaultBranch",
        "RefService/SetHead",
        "RefService/UpdateRefs",
        "RepositoryService/CheckRepositoryExists",
        "RepositoryService/CreateRepository",
        "RepositoryService/DeleteRepository",
        "RepositoryService/ForkRepository",
        "RepositoryService/GetRepository",
        "RepositoryService/GetRepositoryChecksum",
        "RepositoryService/GetRepositorySize",
        "RepositoryService/ListDeletedRepositories",
        "RepositoryService/ListRepositories",
        "RepositoryService/RenameRepository",
        "RepositoryService/UndeleteRepository",
        "RepositoryService/UpdateRepository",
        "RuleService/ListRules",
        "RuleService/RemoveRule",
        "RuleService/SetRule",
        "UserService/AddKey",
        "UserService/AddUser",
        "UserService/CreateToken",
        "UserService/DisableUser",
        "UserService/GetUser",
        "UserService/ListGroups",
        "UserService/ListUsers",
        "UserService/RemoveKey",
        "UserService/RemoveUser",
        "UserService/RevokeToken",
        "UserService/SetGroupMember",
    }
)

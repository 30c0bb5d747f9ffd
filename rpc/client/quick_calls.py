"""Which calls a node answers at once; every other one may work for long.

A node that says nothing to a quick call is left for another one after `attempt_timeout_s`. The
others may keep a worker process busy, or wait for one: begun anew they would take as long again, so
one attempt gets all the time there is, for as long as its node is there.
"""

from __future__ import annotations

__all__ = ["QUICK_CALLS"]

QUICK_CALLS = frozenset(
    {
        "BlobService/BatchGetBlobs",
        "BlobService/GetBlob",
        "BlobService/ReadBlob",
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
    }
)

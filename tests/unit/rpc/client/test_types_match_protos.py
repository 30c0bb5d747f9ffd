"""The client's data classes have the fields of their messages, and the words of their enums."""

import cProfile
import dataclasses
import pickle
import typing
from datetime import UTC, timedelta, timezone
from typing import Any

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

from quorepo import errors, types
from quorepo.rpc.client import access_types, cluster_types, codecs, content_codecs
from quorepo.rpc.client.by_name import from_message, utc_time
from quorepo.rpc.common.methods import all_services
from quorepo.v1 import cluster_pb2, commit_pb2

CLASSES = {
    name: kind
    for module in (types, errors)
    for name in module.__all__
    if dataclasses.is_dataclass(kind := getattr(module, name)) and kind is not types.Page
}
# Where a class has another name than its messages.
MESSAGES = {
    "AccessCheck": "CheckAccessResponse",
    "Activity": "GetActivityResponse",
    "AddedIssuer": "AddIssuerResponse",
    "AuditPage": "ListAuditRecordsResponse",
    "AuditRef": "AuditRecord.Ref",
    "BatchBlob": "BatchGetBlobsResponse.Blob",
    "BlameHunk": "BlameResponse.Hunk",
    "Blob": "GetBlobResponse",
    "BranchResult": "CreateBranchResponse DeleteBranchResponse DeleteTagResponse RebaseResponse "
    "FetchRefResponse",
    "Cancellation": "CancelRequestResponse",
    "Profile": "ProfileResponse",
    "ClusterHistory": "ListMembershipChangesResponse",
    "ClusterStatus": "GetStatusResponse",
    "CommitResult": "CommitFilesResponse CherryPickResponse RevertResponse",
    "CommitStats": "GetCommitStatsResponse",
    "Conflict": "MergeConflict.Conflict",
    "DefaultBranch": "GetDefaultBranchResponse",
    "Deletion": "DeleteRepositoryResponse",
    "DiffStats": "GetDiffStatsResponse",
    "DivergingCounts": "CountDivergingCommitsResponse",
    "FileAction": "CommitFilesRequest.Action",
    "FilePatch": "FileChange",
    "ForkedRepository": "ForkRepositoryResponse",
    "FoundObject": "CheckObjectsExistResponse.Object",
    "FsckProblem": "FsckRepositoryResponse.Problem",
    "FsckReport": "FsckRepositoryResponse",
    "HistoryCut": "CutHistoryResponse",
    "LeaderTransfers": "TransferLeaderResponse",
    "MembershipAnswer": "MembershipResponse",
    "MergeCheck": "MergeCheckResponse",
    "MergeResult": "MergeResponse",
    "Mismatch": "ReferenceMismatch.Mismatch",
    "NewJoinToken": "CreateJoinTokenResponse",
    "NodeInfo": "GetNodeResponse",
    "PathUsage": "GetPathUsageResponse",
    "MissingLfsFile": "FsckRepositoryResponse.MissingLfsFile",
    "Purge": "PurgeRepositoryResponse",
    "RefChange": "Event.RefChange RestoreRefsResponse.Change",
    "RefRestore": "RestoreRefsResponse",
    "RefTransaction": "UpdateRefsRequest",
    "RefTransactionOutcome": "BatchUpdateRefsItem",
    "RenamedRepository": "RenameRepositoryResponse",
    "RepositoryChecksum": "GetRepositoryChecksumResponse",
    "RepositorySize": "GetRepositorySizeResponse",
    "SearchMatch": "SearchContentResponse.Match",
    "SearchResult": "SearchContentResponse",
    "SharingFork": "PurgeRepositoryResponse.Fork",
    "SignedBytes": "GetSignedBytesResponse",
    "TagResult": "CreateTagResponse",
    "TierFiles": "ListTierFilesResponse",
    "UserGroup": "ListGroupsResponse.Group",
    "Verification": "VerifyResponse",
}
# Fields of the message, and the field of the class that tells the same.
TOLD_AS = {
    "AuditPage": {"next_page_token": "next_token"},
    "AuditRecord": {"page_token": None},  # nodes merge their pages by it
    "BatchBlob": {"index": "asked", "path": "asked", "missing": "oid", "content_left_out": "data"},
    "BlameHunk": {"commit_oid": "commit"},
    "BranchResult": {"commit_oid": "oid"},
    "DiffOptions": {"no_renames": "renames", "paths": None},  # an argument of the methods
    "DiffStats": {"attributes_applied": None},  # the client raises if it is missing
    "DivergingCounts": {"left_count": "left", "right_count": "right"},
    "FileAction": {"has_content": "content"},
    "FileChange": {"patch_left_out": "left_out", "patch": None},  # in FilePatch
    "FilePatch": {field.name: "change" for field in dataclasses.fields(types.FileChange)},
    "ForkedRepository": {"minted": None},  # the second result of `fork_with_token`
    "RefTransaction": {"override_rules": None},  # only `refs.update` has it, for a restore
    "RefTransactionOutcome": {"response": "results"},
    "RefUpdate": {"expected_old_oid": "expected_oid", "any_old": "expected_oid"},
    "RefUpdateResult": {"actual_old_oid": "actual_oid"},
    "Signature": {"utc_offset_minutes": "time"},
}
# The revision of these reads goes to the session: the same content is equal at any revision.
for _name in (
    "Blob",
    "CommitStats",
    "DefaultBranch",
    "DiffStats",
    "DivergingCounts",
    "MergeCheck",
    "SearchResult",
    "SignedBytes",
):
    TOLD_AS.setdefault(_name, {})["revision"] = None
OF_ANOTHER_MESSAGE = {
    "Repository": "warnings http_url ssh_url lfs_file_count",
    "Erasure": "change",
    "Event": "cursor",
    "MergeCheck": "conflict_paths",
    "PackChange": "revision",
    "RefTransactionOutcome": "revision",
}


def messages(name: str) -> list[Any]:
    all_services()  # fills the pool
    find = descriptor_pool.Default().FindMessageTypeByName
    return [find(f"quorepo.v1.{one}") for one in MESSAGES.get(name, name).split()]


def words(hint: Any) -> set[str]:
    return {hint} if isinstance(hint, str) else set().union(*map(words, typing.get_args(hint)))


@pytest.mark.parametrize("name", CLASSES)
def test_client_class_has_the_fields_and_enum_values_of_its_proto_messages(name: str) -> None:
    hints = typing.get_type_hints(CLASSES[name], localns={"ApiError": errors.ApiError})
    fields = [field for message in messages(name) for field in message.fields]
    told = {TOLD_AS.get(name, {}).get(field.name, field.name) for field in fields}
    assert set(hints) == {*told, *OF_ANOTHER_MESSAGE.get(name, "").split()} - {None}
    for field in fields:
        if field.enum_type is not None and field.name in hints:
            unspecified, *values = (value.name.lower() for value in field.enum_type.values)
            prefix = unspecified.removesuffix("unspecified")
            assert words(hints[field.name]) - {""} == {one.removeprefix(prefix) for one in values}


def filled(descriptor: Any) -> Any:
    """A message in which no field has its default."""
    values = {}
    for field in descriptor.fields:
        plain = {field.TYPE_STRING: "x", field.TYPE_BYTES: b"x", field.TYPE_BOOL: True}
        value = filled(field.message_type) if field.message_type else plain.get(field.type, 1)
        values[field.name] = [value] if field.is_repeated else value
    return GetMessageClass(descriptor)(**values)


# Of the classes with defaults, where a field that the codec forgets is no error.
CODECS = {
    "BlobInfo": lambda message: from_message(types.BlobInfo, message),
    "Commit": content_codecs.commit,
    "Event": lambda message: codecs.event(b"cursor", message),
    "FileChange": content_codecs.file_change,
    "MergeCheck": codecs.merge_check,
    "MintedToken": lambda message: from_message(types.MintedToken, message),
    "Ref": codecs.ref,
    "TreeEntry": content_codecs.tree_entry,
}


@pytest.mark.parametrize("name", [*CODECS, *access_types.__all__, *cluster_types.__all__])
def test_conversion_from_a_proto_message_fills_every_field_of_the_client_class(name: str) -> None:
    message = filled(messages(name)[0])
    made = CODECS[name](message) if name in CODECS else from_message(CLASSES[name], message)
    assert [field for field, value in dataclasses.asdict(made).items() if not value] == []


@pytest.mark.parametrize("name", CODECS)
def test_a_converted_result_behaves_like_a_constructed_one(name: str) -> None:
    made = CODECS[name](filled(messages(name)[0]))
    constructed = dataclasses.replace(made)
    assert type(made) is CLASSES[name]
    assert (made, hash(made), repr(made)) == (constructed, hash(constructed), repr(constructed))
    assert pickle.loads(pickle.dumps(made)) == made
    with pytest.raises(dataclasses.FrozenInstanceError):
        setattr(made, dataclasses.fields(made)[0].name, None)


@pytest.mark.parametrize("offset_minutes", [0, 330, -720, 1439])
@pytest.mark.parametrize("seconds", [0, -1, 1_700_000_000, 250_000_000_000])
def test_timestamps_convert_as_in_the_protobuf_library(seconds: int, offset_minutes: int) -> None:
    message = commit_pb2.Commit(committer={"time": {"seconds": seconds}})
    message.author.time.seconds, message.author.utc_offset_minutes = seconds, offset_minutes
    commit, time = content_codecs.commit(message), message.author.time
    zone = timezone(timedelta(minutes=offset_minutes))
    assert commit.author.time.isoformat() == time.ToDatetime(zone).isoformat()
    assert commit.committer.time.isoformat() == time.ToDatetime(UTC).isoformat()
    time.nanos = 999_999_999
    assert utc_time(time) == time.ToDatetime(UTC)


def test_converting_a_commit_proto_takes_at_most_12_function_calls() -> None:
    message = filled(commit_pb2.Commit.DESCRIPTOR)
    message.committer.name = b"another"
    content_codecs.commit(message)
    with cProfile.Profile() as profile:
        content_codecs.commit(message)
    assert sum(entry.callcount for entry in profile.getstats()) <= 12


@pytest.mark.parametrize("age", [None, 0])
def test_optional_number_distinguishes_zero_from_unset(age: int | None) -> None:
    message = cluster_pb2.ServingStatus(state_age_ms=age)
    assert from_message(types.ServingStatus, message).state_age_ms == age


def test_result_equality_compares_all_fields_but_a_repositorys_urls_warnings_and_lfs_count():
    ignored = {
        f"{name}.{field.name}"
        for name, kind in CLASSES.items()
        for field in dataclasses.fields(kind)
        if not field.compare
    }
    assert ignored == {f"Repository.{name}" for name in OF_ANOTHER_MESSAGE["Repository"].split()}

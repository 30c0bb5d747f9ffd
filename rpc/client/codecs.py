"""Converts between the messages of quorepo.v1 and the types of the client. Must not know how calls
are made."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp
from google.rpc import status_pb2

from quorepo.rpc.client import types
from quorepo.rpc.client.by_name import taken
from quorepo.rpc.client.errors import InvalidArgument, LimitExceeded, conflict_of
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import (
    blob_pb2,
    commit_pb2,
    common_pb2,
    diff_pb2,
    event_pb2,
    import_pb2,
    operation_pb2,
    ref_pb2,
    repository_pb2,
)


def to_bytes(value: str | bytes) -> bytes:
    """Returns a name or a path as bytes. Text is encoded in UTF-8."""
    return value.encode() if isinstance(value, str) else bytes(value)


def texts(given: str | Sequence[str] | None) -> Sequence[str]:
    """Returns the items of an argument that may be one text, several, or None."""
    return [given] if isinstance(given, str) else given or []


def request_uuid(given: str | uuid.UUID | None) -> str:
    """Returns the given request id as text, or a new one. All attempts of a change share it."""
    return str(given or new_request_uuid())


def revision(message: common_pb2.Revision) -> types.Revision:
    return types.Revision(message.incarnation, message.counter)


def repository(message: repository_pb2.Repository) -> types.Repository:
    kind = _word(common_pb2.ObjectFormat, message.object_format, "OBJECT_FORMAT_")
    return taken(
        types.Repository, message, object_format=kind, warnings=(), http_url="", ssh_url=""
    )


def pack_change(at: common_pb2.Revision, message: repository_pb2.PackChange) -> types.PackChange:
    return taken(types.PackChange, message, revision=revision(at))


def ref(message: ref_pb2.Ref) -> types.Ref:
    return types.Ref(message.name, message.oid, message.peeled_oid, message.symbolic_target)


def ref_update(update: types.RefUpdate) -> ref_pb2.RefUpdate:
    message = ref_pb2.RefUpdate(name=to_bytes(update.name), new_oid=update.new_oid)
    if update.expected_oid is None:
        message.any_old = True
    else:
        message.expected_old_oid = update.expected_oid
    return message


def ref_update_result(message: ref_pb2.RefUpdateResult) -> types.RefUpdateResult:
    word = _word(ref_pb2.RefUpdateStatus, message.status, "REF_UPDATE_STATUS_")
    return taken(types.RefUpdateResult, message, status=word, actual_oid=message.actual_old_oid)


def status(error: ref_pb2.BatchError) -> status_pb2.Status:
    """Converts the error of one item of a batch into a gRPC status."""
    return status_pb2.Status(code=error.code, message=error.message, details=error.details)


def signature_message(signature: types.Signature | None) -> commit_pb2.Signature | None:
    if signature is None:
        return None
    message = commit_pb2.Signature(name=to_bytes(signature.name), email=to_bytes(signature.email))
    if signature.time is not None:
        message.time.seconds = _since_1970(signature.time) // timedelta(seconds=1)
        offset = signature.time.utcoffset() or timedelta()
        message.utc_offset_minutes = int(offset.total_seconds() // 60)
    return message


def commit(message: commit_pb2.Commit) -> types.Commit:
    author, committer = _signature(message.author), _signature(message.committer)
    return taken(types.Commit, message, author=author, committer=committer)


def tag(message: commit_pb2.Tag) -> types.Tag:
    kind = _word(common_pb2.ObjectType, message.target_type, "OBJECT_TYPE_")
    tagger = _signature(message.tagger) if message.HasField("tagger") else None
    return taken(types.Tag, message, target_type=kind, tagger=tagger)


def _signature(message: commit_pb2.Signature) -> types.Signature:
    try:
        time = message.time.ToDatetime(timezone(timedelta(minutes=message.utc_offset_minutes)))
    except ValueError, OverflowError:  # git stores offsets and years that datetime has not
        time = message.time.ToDatetime(UTC)
    return types.Signature(message.name, message.email, time)


def found_object(message: commit_pb2.CheckObjectsExistResponse.Object) -> types.FoundObject:
    kind: Any = _word(common_pb2.ObjectType, message.type, "OBJECT_TYPE_") if message.oid else ""
    return types.FoundObject(message.name, message.oid, kind)


def blame_hunk(message: commit_pb2.BlameResponse.Hunk, of: types.Commit) -> types.BlameHunk:
    return taken(types.BlameHunk, message, commit=of)


def batch_item(wanted: str | bytes) -> blob_pb2.BatchGetBlobsRequest.Item:
    """Builds an item of BatchGetBlobs: text is an object id, and bytes are a path."""
    if isinstance(wanted, str):
        return blob_pb2.BatchGetBlobsRequest.Item(oid=wanted)
    return blob_pb2.BatchGetBlobsRequest.Item(path=wanted)


def batch_blob(
    wanted: Sequence[str | bytes],
    message: blob_pb2.BatchGetBlobsResponse.Blob,
    data: bytes | None,
) -> types.BatchBlob:
    return types.BatchBlob(wanted[message.index], message.oid, message.size, data)


def tree_entry(message: commit_pb2.TreeEntry) -> types.TreeEntry:
    kind = _word(common_pb2.ObjectType, message.type, "OBJECT_TYPE_")
    last = commit(message.last_commit) if message.HasField("last_commit") else None
    return taken(types.TreeEntry, message, type=kind, last_commit=last)


def foreign(source_repository: str, revision: str | bytes) -> common_pb2.ForeignRevision | None:
    """The field `foreign` of a request; None without a source repository."""
    if not source_repository:
        return None
    return common_pb2.ForeignRevision(repository=source_repository, revision=to_bytes(revision))


def own(source_repository: str, revision: str | bytes) -> bytes:
    """Encodes a revision of the request's own repository; empty with a source repository."""
    return b"" if source_repository else to_bytes(revision)


def diff_range(base: str | bytes, head: str | bytes, from_merge_base: bool) -> diff_pb2.DiffRange:
    return diff_pb2.DiffRange(
        base=to_bytes(base), head=to_bytes(head), from_merge_base=from_merge_base
    )


def diff_options(
    options: types.DiffOptions | None, paths: Sequence[str | bytes]
) -> diff_pb2.DiffOptions:
    wanted = options or types.DiffOptions()
    return diff_pb2.DiffOptions(
        paths=[to_bytes(path) for path in paths],
        no_renames=not wanted.renames,
        rename_similarity=wanted.rename_similarity,
        context_lines=wanted.context_lines,
        find_copies=wanted.find_copies,
        apply_attributes=wanted.apply_attributes,
    )


def limit_met(what: str, limit: str) -> LimitExceeded:
    """The error of an answer that says that it was cut at a limit."""
    return LimitExceeded(
        f"{what} was truncated at the limit {limit}",
        reason="LIMIT_EXCEEDED",
        code="RESOURCE_EXHAUSTED",
        metadata={"limit": limit},
    ).named(limit)


def file_change(message: diff_pb2.FileChange) -> types.FileChange:
    word = _word(diff_pb2.ChangeStatus, message.status, "CHANGE_STATUS_")
    return taken(types.FileChange, message, status=word, left_out=message.patch_left_out)


def file_patch(message: diff_pb2.FileChange, patch: bytes) -> types.FilePatch:
    return types.FilePatch(file_change(message), patch, message.patch_left_out)


def expectation(oid: str | None) -> operation_pb2.BranchExpectation | None:
    """Encodes a branch's expected value: None accepts any, and empty means no such branch."""
    return None if oid is None else operation_pb2.BranchExpectation(oid=oid)


def merge_result(message: operation_pb2.MergeResponse) -> types.MergeResult:
    outcome = _word(operation_pb2.MergeResponse.Outcome, message.outcome, "OUTCOME_")
    return taken(types.MergeResult, message, outcome=outcome)


def merge_check(message: operation_pb2.MergeCheckResponse) -> types.MergeCheck:
    paths = tuple(conflict.path for conflict in message.conflicts)
    conflicts = tuple(map(conflict_of, message.conflicts))
    return taken(types.MergeCheck, message, conflict_paths=paths, conflicts=conflicts)


def event(cursor: bytes, message: event_pb2.Event) -> types.Event:
    kind = _word(event_pb2.Event.Kind, message.kind, "KIND_")
    return taken(types.Event, message, cursor=cursor, kind=kind)


def long_running_operation(message: import_pb2.LongRunningOperation) -> types.LongRunningOperation:
    state = _word(import_pb2.LongRunningOperation.State, message.state, "STATE_")
    return taken(types.LongRunningOperation, message, state=state)


def timestamp(value: datetime | None) -> Timestamp | None:
    """A time as a field of a message; a time without a zone is in UTC."""
    if value is None:
        return None
    # A zone can carry datetime.min and datetime.max beyond the years 1 to 9999.
    first, last = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)
    since = min(max(_since_1970(value), _since_1970(first)), _since_1970(last))
    return Timestamp(seconds=since // timedelta(seconds=1), nanos=since.microseconds * 1000)


def _since_1970(value: datetime) -> timedelta:
    return value - datetime(1970, 1, 1, tzinfo=None if value.utcoffset() is None else UTC)


def _word(enum: Any, number: int, prefix: str) -> Any:
    """Returns an enum value's name in lower case without its prefix; its number if unknown."""
    try:
        name: str = enum.Name(number)
    except ValueError:
        return str(number)
    return name.removeprefix(prefix).lower()


def blob_oid(entry: types.TreeEntry) -> str:
    """The id of a file's content.

    Raises:
        InvalidArgument: it is a folder or a submodule.
    """
    if entry.type != "blob":
        raise InvalidArgument(
            f"{entry.path.decode('utf-8', 'backslashreplace')!r} is not a file but a {entry.type}",
            reason="INVALID_ARGUMENT",
            code="INVALID_ARGUMENT",
        )
    return entry.oid

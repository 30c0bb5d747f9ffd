"""Converts between the messages of quorepo.v1 and the types of the client.

`content_codecs.py` converts commits, trees, blobs and diffs, which many commands never need.
"""

import functools
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp
from google.rpc import status_pb2

from quorepo.rpc.client import types
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.errors import LimitExceeded, conflict_of
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import (
    common_pb2,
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
    """Converts a Revision message to the client's type."""
    return types.Revision(message.incarnation, message.counter)


def repository(message: repository_pb2.Repository) -> types.Repository:
    """Converts a Repository message to the client's type."""
    kind = enum_word(common_pb2.ObjectFormat, message.object_format, "OBJECT_FORMAT_")
    of_other_calls = {"warnings": (), "http_url": "", "ssh_url": "", "lfs_file_count": None}
    return from_message(types.Repository, message, object_format=kind, **of_other_calls)


def pack_change(at: common_pb2.Revision, message: repository_pb2.PackChange) -> types.PackChange:
    """Converts a PackChange message to the client's type."""
    return from_message(types.PackChange, message, revision=revision(at))


def ref(message: ref_pb2.Ref) -> types.Ref:
    """Converts a Ref message to the client's type."""
    return types.Ref(message.name, message.oid, message.peeled_oid, message.symbolic_target)


def ref_update(update: types.RefUpdate) -> ref_pb2.RefUpdate:
    """Converts the client's RefUpdate to its message."""
    message = ref_pb2.RefUpdate(name=to_bytes(update.name), new_oid=update.new_oid)
    if update.expected_oid is None:
        message.any_old = True
    else:
        message.expected_old_oid = update.expected_oid
    return message


def ref_update_result(message: ref_pb2.RefUpdateResult) -> types.RefUpdateResult:
    """Converts a RefUpdateResult message to the client's type."""
    word = enum_word(ref_pb2.RefUpdateStatus, message.status, "REF_UPDATE_STATUS_")
    return from_message(
        types.RefUpdateResult, message, status=word, actual_oid=message.actual_old_oid
    )


def status(error: ref_pb2.BatchError) -> status_pb2.Status:
    """Converts the error of one item of a batch into a gRPC status."""
    return status_pb2.Status(code=error.code, message=error.message, details=error.details)


def foreign(source_repository: str, revision: str | bytes) -> common_pb2.ForeignRevision | None:
    """Encodes a git revision for a request's field that refers to another repository; None if
    `source_repository` is empty.
    """
    if not source_repository:
        return None
    return common_pb2.ForeignRevision(repository=source_repository, revision=to_bytes(revision))


def own(source_repository: str, revision: str | bytes) -> bytes:
    """Encodes a git revision for a request's field that refers to the request's own repository;
    empty if `source_repository` is given, since `foreign` then encodes it.
    """
    return b"" if source_repository else to_bytes(revision)


def truncation_error(what: str, limit: str) -> LimitExceeded:
    """Returns the error for a response that was truncated at a limit."""
    return LimitExceeded(
        f"{what} was truncated at the limit {limit}",
        reason="LIMIT_EXCEEDED",
        code="RESOURCE_EXHAUSTED",
        metadata={"limit": limit},
    ).named(limit)


def expectation(oid: str | None) -> operation_pb2.BranchExpectation | None:
    """Encodes a branch's expected value: None accepts any, and empty means no such branch."""
    return None if oid is None else operation_pb2.BranchExpectation(oid=oid)


def merge_result(message: operation_pb2.MergeResponse) -> types.MergeResult:
    """Converts a merge's response to the client's type."""
    outcome = enum_word(operation_pb2.MergeResponse.Outcome, message.outcome, "OUTCOME_")
    return from_message(types.MergeResult, message, outcome=outcome)


def merge_check(message: operation_pb2.MergeCheckResponse) -> types.MergeCheck:
    """Converts a merge check's response to the client's type."""
    paths = tuple(conflict.path for conflict in message.conflicts)
    conflicts = tuple(map(conflict_of, message.conflicts))
    return from_message(types.MergeCheck, message, conflict_paths=paths, conflicts=conflicts)


def event(cursor: bytes, message: event_pb2.Event) -> types.Event:
    """Converts an Event message and its cursor to the client's type."""
    kind = enum_word(event_pb2.Event.Kind, message.kind, "KIND_")
    return from_message(types.Event, message, cursor=cursor, kind=kind)


def long_running_operation(message: import_pb2.LongRunningOperation) -> types.LongRunningOperation:
    """Converts a LongRunningOperation message to the client's type."""
    state = enum_word(import_pb2.LongRunningOperation.State, message.state, "STATE_")
    return from_message(types.LongRunningOperation, message, state=state)


def timestamp(value: datetime | None) -> Timestamp | None:
    """Converts a datetime to a protobuf Timestamp; a naive one counts as UTC."""
    if value is None:
        return None
    # A zone can carry datetime.min and datetime.max beyond the years 1 to 9999.
    first, last = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)
    since = min(max(since_1970(value), since_1970(first)), since_1970(last))
    return Timestamp(seconds=since // timedelta(seconds=1), nanos=since.microseconds * 1000)


def since_1970(value: datetime) -> timedelta:
    """Returns the time since the Unix epoch. A time without a zone is in UTC."""
    return value - datetime(1970, 1, 1, tzinfo=None if value.utcoffset() is None else UTC)


@functools.cache
def enum_word(enum: Any, number: int, prefix: str) -> Any:
    """Returns an enum value's name in lower case without its prefix; its number if unknown."""
    try:
        name: str = enum.Name(number)
    except ValueError:
        return str(number)
    return name.removeprefix(prefix).lower()

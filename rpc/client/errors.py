"""The errors of the client: one class per reason of docs/api-errors.md.

`from_status` converts a `google.rpc.Status` to one. Every error says whether anything was changed:
`conclusion` is "rejected" (nothing was), "applied" or "unknown".
"""

import dataclasses
from typing import Any, Self

import grpc
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2

from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.merge_types import Conflict
from quorepo.v1 import errors_pb2

__all__ = [
    "AlreadyExists",
    "ApiError",
    "AppliedBefore",
    "Conflict",
    "CursorOutOfRange",
    "CutStream",
    "HeadMismatch",
    "InvalidArgument",
    "LimitExceeded",
    "MergeConflict",
    "Mismatch",
    "NameConflict",
    "NotFound",
    "OutcomeUnknown",
    "PermissionDenied",
    "ReferenceMismatch",
    "RepositoryReadOnly",
    "RevisionNotReached",
    "SourceFailed",
    "SourceNotAllowed",
    "StorageFull",
    "Unauthenticated",
    "Unavailable",
    "from_rpc_error",
]

_STATUS_KEY = "grpc-status-details-bin"
_CODES = {code.value[0]: code.name for code in grpc.StatusCode}


class ApiError(Exception):
    """The base class of all errors that a failed API call raises.

    Attributes:
        reason: a stable name from docs/api-errors.md. It is "TRANSPORT" if no node answered, and
            "NODE_TOO_OLD" if the node does not know the call.
        code: the name of the gRPC status code.
        conclusion: "rejected" (nothing was changed), "applied" (see AppliedBefore) or "unknown".
        next_step: what to try; may be empty.
        metadata: the metadata of the gRPC ErrorInfo.
        request_id: the id of the failed request; empty for reads.
        retry_delay_s: how long to wait before a retry; None if the node did not say.
        was_sent: False if the client refused the call without sending it.
    """

    was_sent = True

    def __init__(
        self,
        message: str,
        *,
        reason: str = "INTERNAL",
        code: str = "INTERNAL",
        conclusion: str = "rejected",
        metadata: dict[str, str] | None = None,
        request_id: str = "",
        retry_delay_s: float | None = None,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.code = code
        self.conclusion = conclusion
        self.metadata = metadata or {}
        self.next_step = self.metadata.get("next_step", "")
        self.request_id = request_id
        self.retry_delay_s = retry_delay_s

    @classmethod
    def unsent(
        cls,
        message: str,
        *,
        reason: str = "INVALID_ARGUMENT",
        code: str = "INVALID_ARGUMENT",
        request_id: str = "",
    ) -> Self:
        """Returns the error for a call that the client refuses without sending it."""
        error = cls(
            f"{message}; nothing was tried", reason=reason, code=code, request_id=request_id
        )
        error.was_sent = False
        return error

    def _take_details(self, status: status_pb2.Status) -> None:
        """Reads the typed details that belong to this class."""


class InvalidArgument(ApiError):
    """Raised when the request itself is wrong."""


class NotFound(ApiError):
    """Raised when a repository, ref, object or path does not exist."""


class AppliedBefore(ApiError):
    """Raised when a retried request was already applied, and its response cannot be repeated."""


class AlreadyExists(ApiError):
    """Raised when the thing to create already exists."""


class Unauthenticated(ApiError):
    """Raised when the token is missing or invalid."""


class PermissionDenied(ApiError):
    """Raised when the token does not permit the call."""


class RevisionNotReached(ApiError):
    """Raised when the repository never had the revision that a read asked for."""


class RepositoryReadOnly(ApiError):
    """Raised for an attempt to change a read-only repository."""


class HeadMismatch(ApiError):
    """Raised when HEAD is not what it was expected to be."""


class SourceFailed(ApiError):
    """Raised when the server to import from can't be reached, refuses, or does not speak git."""


class SourceNotAllowed(ApiError):
    """Raised when the node refuses an import's source for using http or a non-public address."""


class StorageFull(ApiError):
    """Raised when the disk of the node has no space."""


class CursorOutOfRange(ApiError):
    """Raised when an event cursor is outside the history that is kept."""


class Unavailable(ApiError):
    """Raised when no node could serve the call within the deadline; nothing was changed."""


class OutcomeUnknown(ApiError):
    """Raised when a change may have been applied, or may still be applied later.

    It is safe to repeat the call with the same `request_id`.
    """


class CutStream(ApiError):
    """Raised when a response stream ended early, or its content does not match its digest."""


@dataclasses.dataclass(frozen=True, slots=True)
class Mismatch:
    """A ref whose value is not the expected one. An empty oid means that the ref is absent."""

    name: bytes
    expected_oid: str
    actual_oid: str


class ReferenceMismatch(ApiError):
    """Raised when the refs in `mismatches` lack their expected values; nothing was changed."""

    mismatches: tuple[Mismatch, ...] = ()

    def _take_details(self, status: status_pb2.Status) -> None:
        detail = _detail(status, errors_pb2.ReferenceMismatch)
        self.mismatches = tuple(
            Mismatch(m.name, m.expected_oid, m.actual_oid)
            for m in (detail.mismatches if detail else ())
        )


class NameConflict(ApiError):
    """Raised when two names collide like a file and a directory, such as `a` and `a/b`."""

    name: bytes = b""
    conflicting_name: bytes = b""

    def _take_details(self, status: status_pb2.Status) -> None:
        detail = _detail(status, errors_pb2.ReferenceNameConflict)
        if detail is not None:
            self.name, self.conflicting_name = detail.name, detail.conflicting_name


def conflict_of(message: errors_pb2.MergeConflict.Conflict) -> Conflict:
    """Converts a merge conflict's message to the client's type.

    An enumeration that is not set becomes empty.
    """
    unset = {name: "" for name in ("kind", "no_text") if not getattr(message, name)}
    return from_message(Conflict, message, **unset)


class MergeConflict(ApiError):
    """Raised when a merge, cherry-pick, revert or rebase has conflicts; nothing was changed.

    Attributes:
        conflicts: as many conflicts as fit into the response.
        conflict_count: the total number of conflicts.
        commit_oid: the commit that did not apply.
        our_commit_oid: the commit that the call started from.
    """

    conflicts: tuple[Conflict, ...] = ()
    conflict_count: int = 0
    commit_oid: str = ""
    our_commit_oid: str = ""

    def _take_details(self, status: status_pb2.Status) -> None:
        detail = _detail(status, errors_pb2.MergeConflict)
        if detail is not None:
            self.conflicts = tuple(map(conflict_of, detail.conflicts))
            self.conflict_count, self.commit_oid = detail.conflict_count, detail.commit_oid
            self.our_commit_oid = detail.our_commit_oid


class LimitExceeded(ApiError):
    """Raised when the request exceeds a limit.

    `limit` is its configuration key, or the name of a fixed limit. `at_most` is its value, or 0 if
    that is not known.
    """

    limit: str = ""
    at_most: int = 0

    def named(self, limit: str) -> LimitExceeded:
        """Sets the name of the limit, and returns this error."""
        self.limit = limit
        return self

    def _take_details(self, status: status_pb2.Status) -> None:
        self.limit = self.metadata.get("limit", "")
        detail = _detail(status, errors_pb2.LimitViolation)
        if detail is not None:
            self.limit, self.at_most = detail.limit or self.limit, detail.at_most


_BY_REASON: dict[str, type[ApiError]] = {
    "INVALID_ARGUMENT": InvalidArgument,
    "AMBIGUOUS_OBJECT_ID": InvalidArgument,
    "NOT_FOUND": NotFound,
    "REPOSITORY_DELETED": NotFound,
    "ALREADY_EXISTS": AlreadyExists,
    "APPLIED_BEFORE": AppliedBefore,
    "REFERENCE_MISMATCH": ReferenceMismatch,
    "REFERENCE_NAME_CONFLICT": NameConflict,
    "HEAD_MISMATCH": HeadMismatch,
    "MERGE_CONFLICT": MergeConflict,
    "REPOSITORY_READ_ONLY": RepositoryReadOnly,
    "REVISION_NOT_REACHED": RevisionNotReached,
    "LIMIT_EXCEEDED": LimitExceeded,
    "SOURCE_FAILED": SourceFailed,
    "SOURCE_NOT_ALLOWED": SourceNotAllowed,
    "STORAGE_FULL": StorageFull,
    "UNAUTHENTICATED": Unauthenticated,
    "PERMISSION_DENIED": PermissionDenied,
    "UNAVAILABLE": Unavailable,
    "OUTCOME_UNKNOWN": OutcomeUnknown,
    "CURSOR_OUT_OF_RANGE": CursorOutOfRange,
}


def from_rpc_error(
    error: grpc.RpcError, endpoint: str, request_id: str = "", *, changes: bool = False
) -> ApiError:
    """Returns the client's error for a failed call.

    Without an ErrorInfo no node said anything: the connection broke, or a time ran out. Then the
    reason is "TRANSPORT", and the conclusion is "unknown" if the call has a request id or `changes`
    something.
    """
    call: Any = error  # what a call raises is a grpc.Call too
    code, text = call.code().name, call.details() or ""
    status = _status(call)
    info = None if status is None else _detail(status, error_details_pb2.ErrorInfo)
    if info is None and code == "UNIMPLEMENTED":
        return node_too_old(f"{endpoint} does not know this call", "rejected", request_id)
    if status is None or info is None:
        return ApiError(
            f"{endpoint} gave no answer ({code}: {text})",
            reason="TRANSPORT",
            code=code,
            conclusion="unknown" if request_id or changes else "rejected",
            request_id=request_id,
        )
    return from_status(status, request_id)


def node_too_old(what: str, conclusion: str, request_id: str = "") -> ApiError:
    """Returns the error for a call that the node's release does not support."""
    return ApiError(
        f"{what}: the cluster needs an upgrade",
        reason="NODE_TOO_OLD",
        code="UNIMPLEMENTED",
        conclusion=conclusion,
        metadata={"next_step": "upgrade all nodes; see docs/upgrading.md"},
        request_id=request_id,
    )


def from_status(status: status_pb2.Status, request_id: str = "") -> ApiError:
    """Returns the client's error for the status of a call, or of one item of a batch."""
    info = _detail(status, error_details_pb2.ErrorInfo) or error_details_pb2.ErrorInfo()
    retry = _detail(status, error_details_pb2.RetryInfo)
    kind = _BY_REASON.get(info.reason, ApiError)
    made = kind(
        status.message,
        reason=info.reason,
        code=_CODES.get(status.code, "UNKNOWN"),
        conclusion=info.metadata.get("conclusion", "unknown"),
        metadata=dict(info.metadata),
        request_id=request_id,
        retry_delay_s=None if retry is None else retry.retry_delay.ToMilliseconds() / 1000,
    )
    made._take_details(status)
    return made


def from_reason(reason: str, message: str, request_id: str) -> ApiError:
    """Returns the client's error for a failed background operation, which has no gRPC status."""
    return _BY_REASON.get(reason, ApiError)(
        message,
        reason=reason,
        code="UNKNOWN",
        conclusion="unknown" if reason == "OUTCOME_UNKNOWN" else "rejected",
        request_id=request_id,
    )


def _status(call: Any) -> status_pb2.Status | None:
    for key, value in call.trailing_metadata() or ():
        if key == _STATUS_KEY:
            return status_pb2.Status.FromString(value)
    return None


def _detail[Detail: Message](status: status_pb2.Status, kind: type[Detail]) -> Detail | None:
    for packed in status.details:
        found = kind()
        if packed.Unpack(found):
            return found
    return None

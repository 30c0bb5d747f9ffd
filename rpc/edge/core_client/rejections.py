"""Maps each reason for which apply rejects a command to the error that a client gets."""

from quorepo.cluster.state.machine.commands import is_foreign, rejection
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.request.request_digest import is_other_request
from quorepo.storage.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    QuorepoError,
    Rejected,
    StaleReference,
)
from quorepo.storage.objectformat import ObjectFormat

_REUSED = "the request id belongs to another request"


class Reverify(Rejected):
    """Raised when the checks behind a proposal are out of date, usually because a prune has run.

    The caller must repeat the checks, and then propose again.
    """

    reason = "REVERIFY"


class RequestExpired(OutcomeUnknown):
    """Raised when the timestamp in a request id is outside the window for deduplicating requests.

    Either the request repeats an old request, or a clock is wrong. Only the client knows which.
    """

    def __init__(self, message: str) -> None:
        super().__init__(
            message,
            next_step="look at the refs; if the request is new, a clock is off by hours: quorepo "
            "cluster health, and check the client's clock",
        )
        self.metadata["request_expired"] = "true"


class MembershipBusy(Rejected):
    """Raised when another membership change is in progress. Only one may run at a time."""

    reason = "MEMBERSHIP_BUSY"


class PacksChanged(Rejected):
    """Raised when a repository's packs changed during a repack. The caller must repack again."""

    reason = "PACKS_CHANGED"


class NeededAgain(Rejected):
    """Raised when a later push needs objects that a prune would drop. The prune must be redone."""

    reason = "NEEDED_AGAIN"


class HeadStale(StaleReference):
    """Raised when HEAD does not have the old value that the request expects."""

    reason = "HEAD_MISMATCH"


class ReadOnlyRepository(Rejected):
    """Raised when a request would change the refs of a read-only repository."""

    reason = "REPOSITORY_READ_ONLY"


class NotDeleted(Rejected):
    """Raised when a request would undelete a repository that is not deleted."""

    reason = "REPOSITORY_NOT_DELETED"


class NotDue(Rejected):
    """Raised when a repository is to be deleted as expired, but has not expired.

    Its expiry was moved or removed, or the time in the Raft log has not reached the expiry yet.
    """


class RetentionOver(Rejected):
    """Raised when a repository cannot be undeleted, because its retention period is over."""

    reason = "RETENTION_OVER"


class Overtaken(Rejected):
    """Raised when another request changed the repository first, by writing a newer tombstone.

    The caller must read the repository's state again.
    """


class TurnTaken(Rejected):
    """Raised when a large log entry is rejected because another node's large entry was applied
    first. The caller must pause and try again.
    """


class MembersTooOld(Rejected):
    """Raised when some members run a release that lacks the feature. Nothing was changed."""


class OtherFormat(InvalidArgument):
    """Raised when a write was prepared in another object format than the repository has now."""


class RepositoryDeleted(NotFound):
    """Raised when an id names a deleted repository. Its path may be reserved for a new id."""

    reason = "REPOSITORY_DELETED"


def foreign_request() -> Rejected:
    """Returns the error for a request id that belongs to another caller's request."""
    return Rejected(
        "the request id is that of another caller's request",
        unchanged=True,
        next_step="use a new request id",
    )


def reused_request() -> Rejected:
    """Returns the error for a request id that the caller has already used for
    a different request."""
    error = Rejected(_REUSED, unchanged=True, next_step="use a new request id for each request")
    error.metadata["request_id_reused"] = "true"
    return error


def reuse_refusal(kept: log_pb2.Result, actor: str, request_digest: bytes) -> Rejected | None:
    """Returns an error if the result stored under this request id belongs to another caller or to a
    different request; otherwise None.
    """
    if is_foreign(kept, actor):
        return foreign_request()
    return reused_request() if is_other_request(kept.asker.request_digest, request_digest) else None


def check_result_for(command: log_pb2.Command, result: log_pb2.Result) -> log_pb2.Result:
    """Returns the result of applying `command`, or raises the error for its rejection; it also
    refuses a stored result that belongs to a different request with the same request id.

    Apply returns that result and changes nothing, so this check needs no level. In a shared
    entry's result, a rejection replaces the member's result.
    """
    members = (member.command for member in command.shared_entry.members)
    shared = zip(members, result.shared_entry.results, strict=False)  # none after a rejection
    for asked, answer in [(command, result), *shared]:
        if is_other_request(answer.asker.request_digest, asked.request_digest):
            answer.CopyFrom(rejection(log_pb2.REJECTION_REASON_FOREIGN_REQUEST, _REUSED))
    return check_result(result)


def other_format(path: str, own: ObjectFormat) -> OtherFormat:
    """Returns the error for a write in the object format `own`, after a concurrent first write gave
    the repository the other format.
    """
    return OtherFormat(
        f"mismatched object format: a concurrent request gave {path!r} another format than "
        f"{own.value}",
        next_step="use another repository",
    )


def check_result(result: log_pb2.Result) -> log_pb2.Result:
    """Returns an apply result unchanged, or raises the error that corresponds to its rejection.

    Raises:
        NotFound, AlreadyExists, InvalidArgument, RepositoryDeleted, Reverify: certain, by reason.
        RequestExpired: the request is older than the window in which requests are remembered.
    """
    if result.WhichOneof("kind") != "rejection":
        return result
    reason, message = result.rejection.reason, result.rejection.message
    if reason == log_pb2.REJECTION_REASON_FOREIGN_REQUEST:
        raise reused_request() if message == _REUSED else foreign_request()
    message = message or log_pb2.RejectionReason.Name(reason).lower()
    raise _REJECTIONS.get(reason, Rejected)(with_paths(message))


def with_paths(message: str) -> str:
    """Replaces the repository id in a message of the state machine with the path that the caller
    used.
    """
    ctx = current_request()
    for path, repository_id in list(ctx.used.items()) if ctx else ():
        if message.startswith(start := f"repository {repository_id!a} "):
            return f"repository {path!r} {message.removeprefix(start)}"
    return message


_REJECTIONS: dict[int, type[QuorepoError]] = {
    log_pb2.REJECTION_REASON_REPOSITORY_NOT_FOUND: NotFound,
    log_pb2.REJECTION_REASON_REPOSITORY_EXISTS: AlreadyExists,
    log_pb2.REJECTION_REASON_REPOSITORY_DELETED: RepositoryDeleted,
    log_pb2.REJECTION_REASON_INVALID: InvalidArgument,
    log_pb2.REJECTION_REASON_REVERIFY: Reverify,
    log_pb2.REJECTION_REASON_REQUEST_EXPIRED: RequestExpired,
    log_pb2.REJECTION_REASON_PATH_NOT_FOUND: NotFound,
    log_pb2.REJECTION_REASON_OBJECT_FORMAT: OtherFormat,
    log_pb2.REJECTION_REASON_PACKS_CHANGED: PacksChanged,
    log_pb2.REJECTION_REASON_MEMBERSHIP_BUSY: MembershipBusy,
    log_pb2.REJECTION_REASON_NODE_NOT_FOUND: NotFound,
    log_pb2.REJECTION_REASON_JOIN_TOKEN_UNKNOWN: NotFound,
    log_pb2.REJECTION_REASON_CHANGE_NOT_FOUND: NotFound,
    log_pb2.REJECTION_REASON_HEAD_STALE: HeadStale,
    log_pb2.REJECTION_REASON_READ_ONLY: ReadOnlyRepository,
    log_pb2.REJECTION_REASON_NOT_DELETED: NotDeleted,
    log_pb2.REJECTION_REASON_NOT_DUE: NotDue,
    log_pb2.REJECTION_REASON_RETENTION_OVER: RetentionOver,
    log_pb2.REJECTION_REASON_PATH_EXISTS: AlreadyExists,
    log_pb2.REJECTION_REASON_TOMBSTONE: Overtaken,
    log_pb2.REJECTION_REASON_TURN_TAKEN: TurnTaken,
    log_pb2.REJECTION_REASON_ACCESS_NOT_FOUND: NotFound,
    log_pb2.REJECTION_REASON_ACCESS_EXISTS: AlreadyExists,
    log_pb2.REJECTION_REASON_LOCK_NOT_FOUND: NotFound,
}

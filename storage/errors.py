"""The hierarchy of quorepo's errors.

    QuorepoError
    ├── Rejected                 certain: nothing happened
    │   ├── InvalidArgument      the request itself is wrong
    │   │   └── ConfigError      the configuration, or a file that it names, is wrong
    │   ├── NotFound             no such repository, ref or object
    │   ├── AlreadyExists
    │   ├── StaleReference       a compare-and-swap missed
    │   ├── PermissionDenied
    │   ├── Unauthenticated
    │   ├── LimitExceeded        names the limit and its configuration key
    │   ├── StorageFull          no space on the disk of the node that was asked
    │   ├── CorruptPack          a pushed pack is damaged, hostile or incomplete
    │   ├── DamagedPack          a stored pack on this node is damaged or gone
    │   │   └── AbsentPack       gone; with a tier, evicted
    │   └── Unavailable          try again later: no leader, busy, shutting down
    │       ├── DamagedState     this node's copy of the rows that the request needs is damaged
    │       └── WorkerBug        a job raised an unexpected exception
    ├── AppliedBefore            it happened when the same request was first sent
    ├── MoveUnfinished           a folder's move has begun, and then met a refusal
    ├── OutcomeUnknown           it may have happened; ask again with the same request id
    └── FatalError               this process must end (I/O error, damaged journal, a bug in apply)
        └── FailingEntry         apply raises for one entry (cluster/state/failing_entry.py)

Each error knows its gRPC code, its HTTP status and a stable reason; `conclusion` says what a client
may conclude. Messages are lowercase, factual and quote values; `next_step` is a command or an
action.
"""

import errno
from typing import ClassVar, Literal, Self

from quorepo.storage.certainty import with_conclusion, without_conclusion


class QuorepoError(Exception):
    """Base of all errors that a client may see."""

    grpc_code: ClassVar[str] = "INTERNAL"
    http_status: ClassVar[int] = 500
    reason: ClassVar[str] = "INTERNAL"
    conclusion: ClassVar[Literal["rejected", "applied", "unknown"]] = "unknown"

    def __init__(
        self, message: str, *, next_step: str = "", unchanged: bool = False, **metadata: str
    ) -> None:
        """`unchanged` adds to the message that nothing was changed. It is not the default, because
        a read or a later step of a request may be rejected too. An error with another `conclusion`
        never says so, even if the cause that it quotes does."""
        if self.conclusion != "rejected":
            message = without_conclusion(message)
        elif unchanged:
            message = with_conclusion(message)

        super().__init__(message)
        self.message = message
        self.next_step = next_step
        self.metadata = metadata

    def __str__(self) -> str:
        return f"{self.message}; {self.next_step}" if self.next_step else self.message

    def for_user(self, user: str) -> QuorepoError:
        """Returns a version of the error that is worded for `user`. Leaves this one unchanged:
        requests may share it.
        """
        return self


class Rejected(QuorepoError):
    """Raised when the request was refused: it changed nothing, and never will."""

    conclusion = "rejected"
    grpc_code = "FAILED_PRECONDITION"
    http_status = 409
    reason = "REJECTED"
    is_transient = False  # whether the same request may succeed later


class InvalidArgument(Rejected):
    """Raised when the request itself is wrong, regardless of the stored state."""

    grpc_code = "INVALID_ARGUMENT"
    http_status = 400
    reason = "INVALID_ARGUMENT"


class ConfigError(InvalidArgument):
    """Raised when the configuration, or a file that it names, is wrong.

    The process exits with `EXIT_CONFIG`.
    """

    reason = "CONFIGURATION"


class NotFound(Rejected):
    """Raised when a repository, ref or object does not exist."""

    grpc_code = "NOT_FOUND"
    http_status = 404
    reason = "NOT_FOUND"


RENAMED_TO = "renamed_to"  # in the metadata of a RepositoryNotFound: the present path


class RepositoryNotFound(NotFound):
    """Raised when no repository has the requested path."""

    def __init__(self, path: str, *, next_step: str = "", user: str = "") -> None:
        message = f"repository {path!r} does not exist"
        if user:
            message += f" (logged in as {user!r})"
        super().__init__(message, next_step=next_step, missing="repository")
        self.path = path

    def for_user(self, user: str) -> RepositoryNotFound:
        """Returns a copy that names the user, because a hidden repository gives the same error."""
        named = RepositoryNotFound(self.path, next_step=self.next_step, user=user)
        named.metadata.update(self.metadata)
        return named


class AlreadyExists(Rejected):
    """Raised when the thing to create already exists."""

    grpc_code = "ALREADY_EXISTS"
    http_status = 409
    reason = "ALREADY_EXISTS"


class StaleReference(Rejected):
    """Raised when a ref's value is not the expected one."""

    grpc_code = "ABORTED"
    http_status = 409
    reason = "REFERENCE_MISMATCH"


class PermissionDenied(Rejected):
    """Raised when an authenticated caller lacks the permission for a request."""

    grpc_code = "PERMISSION_DENIED"
    http_status = 403
    reason = "PERMISSION_DENIED"


class Unauthenticated(Rejected):
    """Raised when the request has no credential, or a wrong one."""

    grpc_code = "UNAUTHENTICATED"
    http_status = 401
    reason = "UNAUTHENTICATED"


class LimitExceeded(Rejected):
    """Raised when the request exceeds a configured limit; `limit` is its configuration key."""

    grpc_code = "RESOURCE_EXHAUSTED"
    http_status = 413
    reason = "LIMIT_EXCEEDED"

    def __init__(
        self, message: str, *, limit: str, next_step: str = "", unchanged: bool = False
    ) -> None:
        super().__init__(message, next_step=next_step, unchanged=unchanged, limit=limit)
        self.limit = limit


class DeadlineExceeded(Rejected):
    """Raised when the caller's deadline leaves too little time to answer; nothing was changed."""

    grpc_code = "DEADLINE_EXCEEDED"
    http_status = 504
    reason = "DEADLINE_EXCEEDED"
    is_transient = True


class StorageFull(Rejected):
    """Raised when the disk has no space (ENOSPC, EDQUOT); nothing was kept of the request."""

    grpc_code = "RESOURCE_EXHAUSTED"
    http_status = 507
    reason = "STORAGE_FULL"
    is_transient = True


class CorruptPack(Rejected):
    """Raised when a pushed pack is damaged, hostile or refers to missing objects."""

    grpc_code = "INVALID_ARGUMENT"
    http_status = 400
    reason = "CORRUPT_PACK"


class DamagedPack(Rejected):
    """Raised when a pack on this node's disk is unreadable or corrupt; nothing was changed."""

    grpc_code = "DATA_LOSS"
    http_status = 500
    reason = "DAMAGED_PACK"


class AbsentPack(DamagedPack):
    """Raised when a pack's file is not on this node's disk.

    If the cluster has an object storage tier, the pack may just have been evicted to it.
    """


class Unavailable(Rejected):
    """Raised when a request cannot be served now. It was not applied, and a retry may succeed."""

    grpc_code = "UNAVAILABLE"
    http_status = 503
    reason = "UNAVAILABLE"
    is_transient = True


class DamagedState(Unavailable):
    """Raised when a replica's state fails a check. Other nodes can serve the request.

    `finding` names no row, because a checksum also covers the rows of other tenants.
    """

    def __init__(self, finding: str) -> None:
        super().__init__(
            f"this node's state is damaged: {finding}",
            next_step="use another node, and tell the operator: quorepo cluster health",
        )
        self.finding = finding


class WorkerBug(Unavailable):
    """Raised when a worker's job ends with an unexpected exception, which the worker has logged."""


class CancelledByAdmin(Rejected):
    """Raised when an admin cancels a request before its Raft proposal. Clients do not retry."""

    reason = "CANCELLED_BY_ADMIN"


class AppliedBefore(QuorepoError):
    """Raised when a retried request was already applied; the retry changed nothing."""

    grpc_code = "NOT_FOUND"
    http_status = 404
    reason = "APPLIED_BEFORE"
    conclusion = "applied"


class MoveUnfinished(QuorepoError):
    """Raised when the move of a folder of repositories stops partway, because a step was refused. A
    retry fails too until that is fixed.
    """

    grpc_code = "FAILED_PRECONDITION"
    http_status = 409
    reason = "MOVE_UNFINISHED"
    conclusion = "unknown"


class OutcomeUnknown(QuorepoError):
    """Raised when a request may have been applied, or may still be applied later.

    A retry with the same request id is safe.
    """

    conclusion = "unknown"
    grpc_code = "UNKNOWN"
    http_status = 504
    reason = "OUTCOME_UNKNOWN"


# The errors of a file operation after which the disk must no longer be trusted.
NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
# A read met a bad sector, or a wrong checksum of the file system. 117 is Linux's EUCLEAN.
BAD_BLOCK = frozenset({errno.EIO, errno.EBADMSG, errno.EILSEQ, errno.ENODATA, 117})
_DISK_FAILED = BAD_BLOCK | {errno.EROFS, errno.ENODEV, errno.ENXIO}


class FatalError(BaseException):
    """Raised when this process must exit at once, because continuing could lose or invent data.

    It is not an `Exception`, so that no broad handler swallows it. `exit_code` tells the supervisor
    whether a restart may help: `EXIT_IO_ERROR` ends the whole node. Raise it `from` the failed
    call's error, which decides whether the node records a disk error (rpc/node/disk_watch.py).
    """

    EXIT_BUG: ClassVar[int] = 70
    EXIT_NO_SPACE: ClassVar[int] = 73  # restarted until the disk has space
    EXIT_IO_ERROR: ClassVar[int] = 74
    EXIT_WRONG_DISK: ClassVar[int] = 76  # on record; the next start takes part in nothing
    EXIT_CONFIG: ClassVar[int] = 78

    def __init__(
        self,
        message: str,
        *,
        next_step: str = "",
        unchanged: bool = False,
        exit_code: int = EXIT_BUG,
    ) -> None:
        """`unchanged` adds to the message that nothing was changed; `next_step` follows that."""
        if unchanged:
            message = with_conclusion(message)

        super().__init__(f"{message}; {next_step}" if next_step else message)
        self.exit_code = exit_code

    @classmethod
    def of_disk(cls, error: OSError, message: str) -> Self:
        """Returns the error for a failed file operation, with EXIT_IO_ERROR or EXIT_NO_SPACE unless
        file descriptors ran out. A restart can repeat the write, and trusts no page that a failed
        fsync left."""
        if error.errno in (errno.EMFILE, errno.ENFILE):  # the disk is fine, and a restart helps
            return cls(message)
        code = cls.EXIT_NO_SPACE if error.errno in NO_SPACE else cls.EXIT_IO_ERROR
        return cls(message, exit_code=code)

    @classmethod
    def exit_code_of(cls, error: BaseException) -> int:
        """Returns the exit code of a process that ends because of `error`, whatever raised it."""
        if isinstance(error, FatalError):
            return error.exit_code
        failed = isinstance(error, OSError) and error.errno in _DISK_FAILED
        return cls.EXIT_IO_ERROR if failed else cls.EXIT_BUG

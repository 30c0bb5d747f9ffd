"""Decides when a call is retried, and which error it ends with. Uses no network.

A write carries one request id in all its attempts, so a retry is harmless. After an attempt with an
unknown outcome, only two answers are certain: success, and a refusal found after the request id was
looked up. "Busy" and "no leader" say nothing about the earlier attempt. Neither does "no such
repository", because the repository may have been deleted since, nor a refusal of the caller, whose
token or grant may have been revoked or expired since.
"""

import random
import time

from google.protobuf.message import Message

from quorepo.rpc.client.errors import (
    AlreadyExists,
    ApiError,
    AppliedBefore,
    HeadMismatch,
    InvalidArgument,
    LimitExceeded,
    MergeConflict,
    NameConflict,
    OutcomeUnknown,
    ReferenceMismatch,
    Unavailable,
)
from quorepo.storage.certainty import Certainty, with_conclusion, without_conclusion

_REQUEST_BYTES_MAX = 4 * 1024 * 1024  # of one message; a node refuses more without reading it
_NEXT_NODE_DELAY_S = 0.02
_DELAY_S_FIRST = 0.1
_DELAY_S_MAX = 2.0
_ANSWER_S = 2.0  # a refused write is retried only with this much time left, or its outcome is lost
# Answers to a retry that also reveal the outcome of the previous attempt.
_SETTLES_OUTCOME = (
    AlreadyExists,
    AppliedBefore,
    HeadMismatch,
    InvalidArgument,
    MergeConflict,
    NameConflict,
    ReferenceMismatch,
)
_TRANSPORT_CODES = frozenset(
    {"UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN", "INTERNAL", "CANCELLED", "RESOURCE_EXHAUSTED"}
)
# These reasons concern one node's disk, so another node may succeed.
_OF_ONE_DISK = frozenset({"DAMAGED_PACK", "STORAGE_FULL"})
# Reasons that may lie in the node that was asked.
OF_ONE_NODE = _OF_ONE_DISK | {"TRANSPORT", "UNAVAILABLE"}


class Attempts:
    """Tracks one call's attempts and deadline, and decides whether to retry after a failure."""

    def __init__(
        self,
        timeout_s: float,
        attempt_timeout_s: float,
        nodes: int,
        request_id: str = "",
        *,
        changes: bool = False,
        repeatable: bool = True,
    ) -> None:
        """Creates the retry state of a call, and starts its timeout.

        Args:
            nodes: the number of endpoints; the first round over them is quick.
            request_id: only a write has one.
            changes: the call is a write although it may have no id.
            repeatable: False: a retry would act again, so an attempt with an unknown outcome is the
                last.
        """
        self._deadline = time.monotonic() + timeout_s
        self._attempt_timeout_s = attempt_timeout_s
        self._answer_s = min(_ANSWER_S, timeout_s / 4)
        self._nodes = nodes
        self.request_id = request_id
        self.changes = changes or bool(request_id)
        self.has_callers_revision = False  # the caller set `at_least`, and not the session
        self._repeatable = repeatable
        self._failures = 0
        self._bad_disks = 0
        self._old_nodes = 0
        self._failed_loads = 0
        self._of_load: ApiError | None = None  # the last answer that told of a load
        self._cause: ApiError | None = None  # why a node was last not reached, if not by a timeout
        self._refusal: ApiError | None = None  # the last answer that a node refused with
        self._certainty: Certainty[ApiError] = Certainty()

    @property
    def is_retry(self) -> bool:
        """Whether an attempt of this call has failed."""
        return self._failures > 0

    def time_left_s(self) -> float:
        """Seconds until the call's deadline; at least 0."""
        return max(0.0, self._deadline - time.monotonic())

    def attempt_timeout_s(self) -> float:
        """Returns the timeout of the next attempt."""
        return max(0.001, min(self.time_left_s(), self._attempt_timeout_s))

    def failed(self, error: ApiError) -> float:
        """Records a failed attempt; returns the seconds to wait before the next attempt.

        Raises:
            ApiError: there is no next one.
        """
        if error.reason == "MOVE_UNFINISHED":  # partly applied, and only the caller can fix it
            raise error

        self._bad_disks += error.reason in _OF_ONE_DISK
        self._old_nodes += error.reason == "NODE_TOO_OLD"
        if "load" in error.metadata:
            self._failed_loads += error.metadata["load"] == "failed"
            self._of_load = error
        elif error.reason != "TRANSPORT":
            self._of_load = None
        uncertain = error.conclusion == "unknown" and self.changes
        if uncertain:
            self._certainty.note_unknown(error)
            has_expired = "request_expired" in error.metadata  # or that node's clock is wrong
            if not self._repeatable or (has_expired and self._failures >= self._nodes - 1):
                raise self._unknown(error) from error
        elif not self._may_be_repeated(error):
            self.raise_if_outcome_unknown(error)
            raise error
        self._failures += 1
        if error.reason == "TRANSPORT" and error.code != "DEADLINE_EXCEEDED":
            self._cause = error
        elif error.reason != "TRANSPORT" and not uncertain:
            self._refusal = error
        delay_s = self._delay_s(error)
        needed_s = self._answer_s if self.changes and self._certainty.is_certain() else 0.0
        if delay_s + needed_s >= self.time_left_s():
            raise self.final_error(error) from error
        return delay_s

    def raise_if_outcome_unknown(self, last: ApiError) -> None:
        """Raises OutcomeUnknown if any attempt of this write may have been applied, although the
        latest one failed with `last`.
        """
        if self._leaves_outcome_unknown(last):
            raise self._unknown(last) from last

    def final_error(self, last: ApiError) -> ApiError:
        """Returns the error to raise when the call's deadline has passed."""
        if not self._certainty.is_certain():
            cause = self._certainty.unknown_cause
            return outcome_unknown(
                cause, self.request_id, repeatable=self._repeatable, refusal=self._refusal
            )
        if self._of_load is not None:  # it says more than a timeout, or a node that is down
            return self._of_load
        names_cause = isinstance(last, Unavailable) or last.reason != "TRANSPORT"
        if names_cause and self._refusal in (None, last):
            return last

        # The call's end may have cut the last attempt short, which then names no cause.
        is_cut = last.code == "DEADLINE_EXCEEDED" and self._cause is not None
        before = f" (before that: {self._cause})" if is_cut else ""
        before = _quoted(self._refusal) or before
        return Unavailable(
            with_conclusion(f"{without_conclusion(str(last))}{before}"),
            reason="UNAVAILABLE",
            code=last.code,
            metadata=last.metadata,
            request_id=self.request_id,
        )

    def without_data(self, failure: Exception) -> Exception:
        """Returns the error to raise after the client failed to read its own token or upload data:
        `failure` itself, or OutcomeUnknown if an earlier attempt may have been applied.
        """
        if self._certainty.is_certain():
            return failure
        unknown = self._unknown(self._certainty.unknown_cause)
        unknown.__cause__ = failure
        return unknown

    def batch_item_error(self, request_id: str, refusal: ApiError | None = None) -> ApiError:
        """Returns the error for one request of a batch: `refusal` if that request was certainly not
        applied, and otherwise OutcomeUnknown.

        Args:
            refusal: this request's last refusal; None if the call ended as OutcomeUnknown.
        """
        if refusal is not None and not self._leaves_outcome_unknown(refusal):
            return refusal
        return self._unknown(refusal or self._certainty.unknown_cause, request_id)

    def _leaves_outcome_unknown(self, refusal: ApiError) -> bool:
        return not self._certainty.is_certain(knows_request=isinstance(refusal, _SETTLES_OUTCOME))

    def _unknown(self, cause: ApiError, request_id: str = "") -> OutcomeUnknown:
        return outcome_unknown(cause, request_id or self.request_id, repeatable=self._repeatable)

    def _may_be_repeated(self, error: ApiError) -> bool:
        """Whether an attempt that certainly changed nothing is worth retrying."""
        if error.reason in _OF_ONE_DISK:
            return self._bad_disks < self._nodes
        if error.reason == "NODE_TOO_OLD":  # another node may be upgraded
            return self._old_nodes < self._nodes
        if error.metadata.get("load") == "failed":  # another node may have the files
            return self._failed_loads < self._nodes
        if error.metadata.get("load") == "running":  # a short last attempt would be uncertain
            return self.time_left_s() > _DELAY_S_MAX
        if isinstance(error, Unavailable):
            return "tier" not in error.metadata  # an operator wants the cause now
        return error.reason == "TRANSPORT" and error.code in _TRANSPORT_CODES

    def _delay_s(self, error: ApiError) -> float:
        if self._failures % self._nodes:
            return _NEXT_NODE_DELAY_S
        rounds = self._failures // self._nodes
        backoff_s = min(_DELAY_S_MAX, _DELAY_S_FIRST * 2.0 ** min(rounds, 10))
        return max(error.retry_delay_s or 0.0, backoff_s) * random.uniform(0.7, 1.3)  # noqa: S311


def _quoted(refusal: ApiError | None) -> str:
    """Returns a remark with a node's last refusal, which says more than a timeout after it."""
    return f" (the last refusal: {without_conclusion(str(refusal))})" if refusal else ""


def outcome_unknown(
    cause: ApiError, request_id: str, *, repeatable: bool, refusal: ApiError | None = None
) -> OutcomeUnknown:
    """Builds the error for a write that failed with `cause`, but may have been applied.

    `refusal` is the error with which another attempt of the write was refused.
    """
    advice = "a retry is harmless" if repeatable else "check the outcome before you retry"
    if "request_expired" in cause.metadata:
        advice = "check the outcome before you send it with a new request id"
    elif request_id:
        advice = f"retry it with request_id {request_id!r}"
    return OutcomeUnknown(
        f"{without_conclusion(str(cause))}{_quoted(refusal)}; it may have been done or may be done "
        f"yet: {advice}",
        reason="OUTCOME_UNKNOWN",
        code=cause.code,
        conclusion="unknown",
        metadata={**cause.metadata, "request_id": request_id},
        request_id=request_id,
    )


def check_size(request: Message, request_id: str) -> None:
    """Raises LimitExceeded for a request above the nodes' size limit."""
    size = request.ByteSize()
    if size > _REQUEST_BYTES_MAX:
        raise LimitExceeded.unsent(
            f"the request has {size} bytes, at most {_REQUEST_BYTES_MAX} are allowed",
            reason="LIMIT_EXCEEDED",
            code="RESOURCE_EXHAUSTED",
            request_id=request_id,
        )

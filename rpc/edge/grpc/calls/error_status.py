"""Converts a QuorepoError into what a gRPC client gets: a google.rpc.Status with typed details.

Owns the mapping. Source: AIP-193; the reasons are those of `quorepo.storage.errors` and of the
classes below.
"""

import math
from collections.abc import Sequence
from typing import Any, NoReturn

import grpc
import grpc.aio
from google.protobuf import any_pb2, duration_pb2, message
from google.rpc import error_details_pb2, status_pb2

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.storage.errors import (
    LimitExceeded,
    QuorepoError,
    Rejected,
    StaleReference,
    Unavailable,
)
from quorepo.storage.history.revisions import AmbiguousObject
from quorepo.storage.operations.conflicts import folder_note
from quorepo.v1 import errors_pb2

DOMAIN = "quorepo"
_STATUS_KEY = "grpc-status-details-bin"
_RETRY_DELAY_MS = 500
# Clients refuse response metadata above 8 KiB; the details are sent twice (text and binary).
_MESSAGE_CHARACTERS_MAX = 1000
_DETAIL_BYTES_MAX = 4000

Context = grpc.aio.ServicerContext[Any, Any]


class ReferencesMismatch(StaleReference):
    """Raised when refs do not have their expected old values. The error lists all such refs."""

    def __init__(self, mismatches: Sequence[errors_pb2.ReferenceMismatch.Mismatch]) -> None:
        first = mismatches[0]
        name = first.name.decode("utf-8", "backslashreplace")
        more = f", and {len(mismatches) - 1} more" if len(mismatches) > 1 else ""
        super().__init__(
            f"ref {name!r} is {first.actual_oid or 'not there'}, "
            f"expected {first.expected_oid or 'not there'}{more}",
            unchanged=True,
            next_step="read the refs and try again",
        )
        self.mismatches = mismatches


class NameConflict(Rejected):
    """Raised when two ref names collide, as `a` does with `a/b`. Nothing was changed."""

    reason = "REFERENCE_NAME_CONFLICT"

    def __init__(self, name: bytes, conflicting_name: bytes) -> None:
        super().__init__(
            f"ref {_text(name)!r} can't exist beside {_text(conflicting_name)!r}",
            unchanged=True,
            next_step=f"delete {_text(conflicting_name)!r} first or choose another name",
        )
        self.detail = errors_pb2.ReferenceNameConflict(name=name, conflicting_name=conflicting_name)


class MergeConflicted(Rejected):
    """Raised when a merge, cherry-pick, revert or rebase has conflicts. Nothing was changed."""

    reason = "MERGE_CONFLICT"

    def __init__(self, detail: errors_pb2.MergeConflict) -> None:
        first = detail.conflicts[0]
        place = repr(_text(first.path)) + folder_note(first.other_path)
        more = f" and {detail.conflict_count - 1} more" if detail.conflict_count > 1 else ""
        super().__init__(
            f"commit {detail.commit_oid} conflicts in {place}{more}",
            unchanged=True,
            next_step="resolve it in a clone and push, or (not for a rebase) send resolutions",
        )
        if all(one.other_path and one.kind == detail.KIND_RENAME for one in detail.conflicts):
            self.next_step += ", or set ignore_folder_moves to leave new files in the old folder"
            self.metadata["needs_field"] = "ignore_folder_moves"

        self.detail = errors_pb2.MergeConflict(
            conflict_count=detail.conflict_count,
            commit_oid=detail.commit_oid,
            our_commit_oid=detail.our_commit_oid,
        )
        for conflict in detail.conflicts:
            if self.detail.ByteSize() + conflict.ByteSize() > _DETAIL_BYTES_MAX:
                break
            self.detail.conflicts.append(conflict)


def to_status(error: QuorepoError, config: NodeConfig | None = None) -> status_pb2.Status:
    """Builds an error's gRPC status, with ErrorInfo and the details of its type.

    `config` supplies the value of an exceeded limit. Texts are truncated, because the status must
    fit into the response's metadata.
    """
    code = grpc.StatusCode[error.grpc_code]
    metadata = {key: value[:500] for key, value in error.metadata.items()}
    metadata["conclusion"] = error.conclusion
    if error.next_step:
        metadata["next_step"] = error.next_step[:500]
    details: list[message.Message] = [
        error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata)
    ]

    if isinstance(error, Unavailable):
        delay = duration_pb2.Duration()
        delay.FromMilliseconds(_RETRY_DELAY_MS)
        details.append(error_details_pb2.RetryInfo(retry_delay=delay))
    if isinstance(error, LimitExceeded):
        at_most = 0 if config is None else _value(config, error.limit)
        details.append(errors_pb2.LimitViolation(limit=error.limit, at_most=at_most))
    if isinstance(error, AmbiguousObject):
        details.append(
            errors_pb2.AmbiguousObjectId(prefix=error.prefix, candidate_oids=error.candidates)
        )
    if isinstance(error, ReferencesMismatch):
        details.append(_bounded(error.mismatches))
    if isinstance(error, NameConflict | MergeConflicted):
        details.append(error.detail)

    status = status_pb2.Status(code=code.value[0], message=str(error)[:_MESSAGE_CHARACTERS_MAX])
    for detail in details:
        packed = any_pb2.Any()
        packed.Pack(detail)
        status.details.append(packed)
    return status


async def abort(context: Context, error: QuorepoError, config: NodeConfig) -> NoReturn:
    """Ends the call with the error's rich status."""
    status = to_status(error, config)
    await context.abort(
        grpc.StatusCode[error.grpc_code],
        status.message,
        trailing_metadata=((_STATUS_KEY, status.SerializeToString()),),
    )


def _value(config: NodeConfig, limit: str) -> int:
    """Returns the configured value of the limit `section.name`; seconds are rounded up."""
    section, _, name = limit.partition(".")
    return math.ceil(getattr(getattr(config, section, None), name, 0))


def _bounded(
    mismatches: Sequence[errors_pb2.ReferenceMismatch.Mismatch],
) -> errors_pb2.ReferenceMismatch:
    """As many mismatches as fit into the metadata of a response."""
    detail = errors_pb2.ReferenceMismatch()
    for mismatch in mismatches:
        if detail.ByteSize() + mismatch.ByteSize() > _DETAIL_BYTES_MAX:
            break
        detail.mismatches.append(mismatch)
    return detail


def _text(name: bytes) -> str:
    return name[:200].decode("utf-8", "backslashreplace")

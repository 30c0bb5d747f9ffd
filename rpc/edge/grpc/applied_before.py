"""A request that was applied, is repeated, and finds nothing where its repository was.

By then the repository was renamed or deleted, or the caller has lost its grant. "Nothing happened"
would be wrong.
"""

from __future__ import annotations

import itertools
import uuid

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.repeats import own_change
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.reads.reads import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import (
    AppliedBefore,
    NotFound,
    PermissionDenied,
    QuorepoError,
    RepositoryNotFound,
    Unavailable,
)


async def judged(
    edge: EdgeContext, error: QuorepoError, identity: Identity | None, request: object
) -> QuorepoError:
    """The error that ends a call; another one when there is no repository at the path and the log
    still keeps that the same request was applied. Errors of calls that change something name their
    request."""
    if identity is not None and not identity.reads_all:
        return await _judged_by_actor(edge, error, identity.user, request)
    request_id = error.metadata.get("request_id")
    if not isinstance(error, RepositoryNotFound) or request_id is None:
        return error
    origin = Origin("" if identity is None else identity.user, uuid.UUID(request_id).bytes, 0)
    for group in (GROUP_STORAGE, GROUP_DIRECTORY):
        try:
            is_applied = await _is_applied(edge, group, origin)
        except Unavailable:  # no state here; what was found out before stands
            return error
        if is_applied:
            return _applied_before(error, request_id)
    return error


async def _judged_by_actor(
    edge: EdgeContext, error: QuorepoError, actor: str, request: object
) -> QuorepoError:
    """For a caller that depends on grants, only its own requests count."""
    given = getattr(request, "request_id", None)
    if not isinstance(error, NotFound | PermissionDenied) or not isinstance(given, str):
        return error
    # The guard refuses before a call reads its id. The metadata must not tell the two apart.
    error.metadata.pop("request_id", None)
    try:
        request_id = uuid.UUID(given)
    except ValueError:  # a request without an id is no repeat
        return error
    try:
        await edge.reads.confirm()
        if await own_change(edge, Origin(actor, request_id.bytes, 0)) is not None:
            return _applied_before(error, str(request_id))
    except Unavailable as unavailable:
        error = unavailable
    error.metadata["request_id"] = str(request_id)
    return error


def _applied_before(error: QuorepoError, request_id: str) -> AppliedBefore:
    return AppliedBefore(
        f"this request was applied before; by now {error.message}", request_id=request_id
    )


async def _is_applied(edge: EdgeContext, group: int, origin: Origin) -> bool:
    """By any of its attempts; after one that came too late there may be another."""
    for attempt in itertools.count():
        kept = await edge.reads.kept(group, origin.attempt(attempt).request_id, None)
        if kept is None or kept.asker.actor not in ("", origin.actor):
            return False
        if _changed_something(kept):
            return True
    raise AssertionError("there is always a next number")


def _changed_something(result: log_pb2.Result) -> bool:
    if result.HasField("transaction"):
        return any(ref.status == log_pb2.REF_STATUS_OK for ref in result.transaction.refs)
    return not result.HasField("rejection")

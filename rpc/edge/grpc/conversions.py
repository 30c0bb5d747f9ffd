"""Converts between quorepo.v1 and our own types: revisions, ref names, ids, pages, deadlines.

Must not know any service. What a client sent wrong is an InvalidArgument that names the field.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import hashlib
import uuid
from collections.abc import Iterator
from sqlite3 import Connection

from google.protobuf.timestamp_pb2 import Timestamp

from quorepo.cluster.state.timeline_lookups import last_counters
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.visible_refs import shown_to
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.reads.reads import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import InvalidArgument, QuorepoError, Rejected
from quorepo.storage.git.refnames import check_ref_name
from quorepo.storage.limits import StorageLimits, exceeded_by_name
from quorepo.storage.names import normalize_path
from quorepo.storage.objectformat import ObjectFormat
from quorepo.v1 import common_pb2

_QUERY_DIGEST_BYTES = 8


class RevisionNotReached(Rejected):
    """`at_least` names a revision that the repository, read linearizably, does not have."""

    reason = "REVISION_NOT_REACHED"


def revision_message(view: RepositoryView) -> common_pb2.Revision:
    """The revision that a view shows."""
    return common_pb2.Revision(incarnation=view.row.incarnation, counter=view.row.counter)


def revision_of(revision: log_pb2.Revision) -> common_pb2.Revision:
    """A revision of the log in the words of the API."""
    return common_pb2.Revision(incarnation=revision.incarnation, counter=revision.counter)


def ref_name(name: bytes, prefix: bytes, limits: StorageLimits, *, is_new: bool = False) -> bytes:
    """A full name under `prefix`, from a full or a short one.

    Raises:
        InvalidArgument: no name that git allows.
        LimitExceeded: limits.ref_name_bytes_max; limits.ref_name_levels_max, if it `is_new`.
    """
    full = name if name.startswith(b"refs/") else prefix + name
    problem = check_ref_name(full)
    if problem is None and not full.startswith(prefix):
        problem = f"it is not under {prefix.decode()}"
    if problem is not None:
        raise InvalidArgument(f"{name[:200].decode('utf-8', 'backslashreplace')!r}: {problem}")
    if exceeded := exceeded_by_name(full, limits, is_new=is_new):
        raise exceeded
    return full


def branch_name(name: bytes, limits: StorageLimits, *, is_new: bool = False) -> bytes:
    """The full name of a branch. Raises as `ref_name`."""
    return ref_name(name, b"refs/heads/", limits, is_new=is_new)


def object_format_message(object_format: ObjectFormat) -> common_pb2.ObjectFormat.ValueType:
    """The object format in the words of the API."""
    if object_format is ObjectFormat.SHA256:
        return common_pb2.OBJECT_FORMAT_SHA256
    return common_pb2.OBJECT_FORMAT_SHA1


def object_format_of(value: int) -> ObjectFormat:
    """The object format that a client asked for; SHA-1 when it did not say.

    Raises:
        InvalidArgument: a number that this version does not know.
    """
    if value in (common_pb2.OBJECT_FORMAT_UNSPECIFIED, common_pb2.OBJECT_FORMAT_SHA1):
        return ObjectFormat.SHA1
    if value == common_pb2.OBJECT_FORMAT_SHA256:
        return ObjectFormat.SHA256
    raise InvalidArgument(f"object_format {value} is unknown")


def timestamp(unix_ms: int) -> Timestamp:
    """A moment as the API shows it."""
    message = Timestamp()
    message.FromMilliseconds(unix_ms)
    return message


def request_uuid(text: str) -> uuid.UUID:
    """The request id that a client gave, or a new one.

    Raises:
        InvalidArgument: not a UUID.
    """
    if not text:
        return new_request_uuid()
    try:
        return uuid.UUID(text)
    except ValueError:
        raise InvalidArgument(f"request_id must be a UUID, got {text[:80]!r}") from None


@contextlib.contextmanager
def telling_request_id(request_id: uuid.UUID) -> Iterator[None]:
    """Every error of a mutating call names the request id that it can be repeated with."""
    try:
        yield
    except QuorepoError as error:
        error.metadata.setdefault("request_id", str(request_id))
        raise


async def confirm(edge: EdgeContext, context: Context, consistency: common_pb2.Consistency) -> None:
    """Makes a read that spans repositories as fresh as it was asked to be.

    Raises:
        InvalidArgument: `at_least`, which names one repository's revision.
        Unavailable: no leader within the deadline.
    """
    level = consistency.WhichOneof("level")
    if level == "at_least":
        raise InvalidArgument("consistency.at_least needs one repository; use linearizable")
    if level != "local":
        await edge.reads.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
    else:
        _tell_age(edge, context)


def _tell_age(edge: EdgeContext, context: Context) -> None:
    """For a read that no leader confirms."""
    if (behind_ms := edge.old_reads.behind_ms) is not None:
        context.set_trailing_metadata((("quorepo-state-age-ms", str(behind_ms)),))


async def open_view(
    edge: EdgeContext, context: Context, path: str, consistency: common_pb2.Consistency
) -> RepositoryView:
    """The repository at `path`, as fresh as it was asked to be, without refs that are hidden from
    the caller.

    Raises:
        NotFound, InvalidArgument
        Unavailable: no leader within the deadline.
        RevisionNotReached: the repository never had the revision of `at_least`.
    """
    path = normalize_path(path)
    if isinstance(reader := caller().voucher, PreviewReader):
        return shown_to(edge, caller(), await reader.view(path))
    level = consistency.WhichOneof("level")
    if level in ("local", "at_least"):
        _tell_age(edge, context)
    if level == "at_least":
        view = await edge.reads.find(path, consistency="local")
        if view is not None and _reached(view, consistency.at_least):
            await check_ancestor(edge, view, consistency.at_least)
            return shown_to(edge, caller(), view)
    if level != "local":
        await edge.reads.confirm(time_left_s(context, READ_INDEX_TIMEOUT_S))
    found = edge.reads.at_hand(path) or await edge.reads.open(path, consistency="local")
    view = shown_to(edge, caller(), found)
    if level == "at_least" and not _reached(view, consistency.at_least):
        wanted = consistency.at_least
        raise RevisionNotReached(
            f"repository {path!r} has revision {view.row.incarnation}.{view.row.counter}, "
            f"{wanted.incarnation}.{wanted.counter} was never reached"
        )
    if level == "at_least":
        await check_ancestor(edge, view, consistency.at_least)
    return view


async def check_ancestor(
    edge: EdgeContext, view: RepositoryView, wanted: common_pb2.Revision
) -> None:
    """`refuse_lost` for the event loop. The current incarnation needs no thread."""
    if 0 < wanted.incarnation < view.row.incarnation:
        await edge.reads.in_group(
            view.group, lambda state: refuse_lost(state, view, wanted, RevisionNotReached)
        )


def refuse_lost(
    state: Connection, view: RepositoryView, wanted: common_pb2.Revision, error: type[QuorepoError]
) -> None:
    """Raises `error` unless a revision of an earlier incarnation leads to the view."""
    last = last_counters(state, view.repository_id).get(wanted.incarnation)
    if last is None or wanted.counter > last:
        kept = "" if last is None else f" after {wanted.incarnation}.{last}"
        raise error(
            f"revision {wanted.incarnation}.{wanted.counter} of {view.path!r} was lost: a restore "
            f"or recovery began another timeline{kept}",
            next_step="read the repository again from the start, and repeat the missing writes",
        )


def _reached(view: RepositoryView, wanted: common_pb2.Revision) -> bool:
    return (view.row.incarnation, view.row.counter) >= (wanted.incarnation, wanted.counter)


def page_size(asked: int, default: int, at_most: int) -> int:
    """How many rows a page gets; more than `at_most` is cut, as AIP-158 wants.

    Raises:
        InvalidArgument: negative.
    """
    if asked < 0:
        raise InvalidArgument(f"page_size must not be negative, got {asked}")
    return min(asked or default, at_most)


class PageKey:
    """Where a page begins: a key of the last row before it, bound to the question that was
    asked."""

    def __init__(self, *question: str | bytes) -> None:
        """`question`: everything that must be the same on the next page."""
        parts = (
            part.encode("utf-8", "surrogatepass") if isinstance(part, str) else part
            for part in question
        )
        digest = hashlib.sha256(b"\0".join(parts)).digest()
        self._digest = digest[:_QUERY_DIGEST_BYTES]

    def token(self, key: bytes) -> str:
        """An opaque token for the page after `key`."""
        return base64.urlsafe_b64encode(self._digest + key).decode("ascii")

    def key(self, token: str) -> bytes:
        """The key inside a token; empty for the first page.

        Raises:
            InvalidArgument: not a token, or one of another question.
        """
        if not token:
            return b""
        try:
            raw = base64.b64decode(token, altchars=b"-_", validate=True)
        except (binascii.Error, ValueError):
            raise InvalidArgument("page_token is not a token of this service") from None
        if raw[:_QUERY_DIGEST_BYTES] != self._digest:
            raise InvalidArgument("page_token belongs to a request with other fields")
        return raw[_QUERY_DIGEST_BYTES:]

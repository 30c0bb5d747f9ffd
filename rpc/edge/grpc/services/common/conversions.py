"""Converts between quorepo.v1 and our own types: revisions, ref names, ids, pages, deadlines.

What a client sent wrong is an InvalidArgument that names the field.
"""

import base64
import binascii
import hashlib

from google.protobuf.timestamp_pb2 import Timestamp

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.refnames import check_ref_name
from quorepo.storage.limits import StorageLimits, exceeded_by_name
from quorepo.storage.objectformat import ObjectFormat
from quorepo.v1 import common_pb2

_QUERY_DIGEST_BYTES = 8


def revision_message(view: RepositoryView) -> common_pb2.Revision:
    """Converts the revision of a repository view to its API message."""
    return common_pb2.Revision(incarnation=view.row.incarnation, counter=view.row.counter)


def revision_of(revision: log_pb2.Revision) -> common_pb2.Revision:
    """Converts a revision of the log to its API message."""
    return common_pb2.Revision(incarnation=revision.incarnation, counter=revision.counter)


def ref_name(name: bytes, prefix: bytes, limits: StorageLimits, *, is_new: bool = False) -> bytes:
    """Expands a short or full ref name to a full name under `prefix`, and validates it.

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
    """Returns the full name of a branch. Raises as `ref_name`."""
    return ref_name(name, b"refs/heads/", limits, is_new=is_new)


def object_format_message(object_format: ObjectFormat) -> common_pb2.ObjectFormat.ValueType:
    """Converts an object format to the API's enum value."""
    if object_format is ObjectFormat.SHA256:
        return common_pb2.OBJECT_FORMAT_SHA256
    return common_pb2.OBJECT_FORMAT_SHA1


def object_format_of(value: int) -> ObjectFormat | None:
    """Returns the object format that a client asked for; None when it did not say.

    Raises:
        InvalidArgument: a number that this version does not know.
    """
    if value == common_pb2.OBJECT_FORMAT_UNSPECIFIED:
        return None
    if value == common_pb2.OBJECT_FORMAT_SHA1:
        return ObjectFormat.SHA1
    if value == common_pb2.OBJECT_FORMAT_SHA256:
        return ObjectFormat.SHA256
    raise InvalidArgument(f"object_format {value} is unknown")


def timestamp(unix_ms: int) -> Timestamp:
    """Converts Unix milliseconds to a protobuf Timestamp."""
    message = Timestamp()
    message.FromMilliseconds(unix_ms)
    return message


def page_size(asked: int, default: int, at_most: int) -> int:
    """Returns the page size to use; a request for more than `at_most` is reduced to that, as
    AIP-158 says.

    Raises:
        InvalidArgument: negative.
    """
    if asked < 0:
        raise InvalidArgument(f"page_size must not be negative, got {asked}")
    return min(asked or default, at_most)


class PageKey:
    """Encodes and decodes the page tokens of a listing.

    A token holds the key of the previous page's last row, and is valid only for the same query.
    """

    def __init__(self, *query: str | bytes) -> None:
        """`query` holds the request's values that must be the same on the next page."""
        parts = (
            part.encode("utf-8", "surrogatepass") if isinstance(part, str) else part
            for part in query
        )
        digest = hashlib.sha256(b"\0".join(parts)).digest()
        self._digest = digest[:_QUERY_DIGEST_BYTES]

    def token(self, key: bytes) -> str:
        """Returns an opaque page token for the page of a listing that begins after the sort key
        `key`.
        """
        return base64.urlsafe_b64encode(self._digest + key).decode("ascii")

    def key(self, token: str) -> bytes:
        """Decodes a page token to the sort key after which its page begins; empty for the first
        page.

        Raises:
            InvalidArgument: not a token, or one of another query.
        """
        if not token:
            return b""
        try:
            raw = base64.b64decode(token, altchars=b"-_", validate=True)
        except binascii.Error, ValueError:
            raise InvalidArgument("page_token is not a token of this service") from None
        if raw[:_QUERY_DIGEST_BYTES] != self._digest:
            raise InvalidArgument("page_token belongs to a request with other fields")
        return raw[_QUERY_DIGEST_BYTES:]

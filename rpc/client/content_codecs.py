"""Converts between the messages for commits, trees, blobs and diffs, and the client's types."""

import functools
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

from quorepo.rpc.client import content_types as types
from quorepo.rpc.client.by_name import converter, from_message, utc_time
from quorepo.rpc.client.codecs import enum_word, since_1970, to_bytes
from quorepo.rpc.client.errors import InvalidArgument
from quorepo.v1 import (
    blob_pb2,
    commit_pb2,
    common_pb2,
    diff_pb2,
)

_SECOND = timedelta(seconds=1)
_to_commit = converter(types.Commit, commit_pb2.Commit.DESCRIPTOR, "author", "committer")
_to_signature = converter(types.Signature, commit_pb2.Signature.DESCRIPTOR, "time")


def signature_message(signature: types.Signature | None) -> commit_pb2.Signature | None:
    """Converts the client's Signature to its message."""
    if signature is None:
        return None
    message = commit_pb2.Signature(name=to_bytes(signature.name), email=to_bytes(signature.email))
    if signature.time is not None:
        message.time.seconds = since_1970(signature.time) // timedelta(seconds=1)
        offset = signature.time.utcoffset() or timedelta()
        message.utc_offset_minutes = int(offset.total_seconds() // 60)
    return message


def commit(message: commit_pb2.Commit) -> types.Commit:
    """Converts a Commit message to the client's type."""
    wrote, committed = message.author, message.committer
    author = _signature(wrote)
    committer = author if committed == wrote else _signature(committed)
    return _to_commit(message, author, committer)


def tag(message: commit_pb2.Tag) -> types.Tag:
    """Converts a Tag message to the client's type."""
    kind = enum_word(common_pb2.ObjectType, message.target_type, "OBJECT_TYPE_")
    tagger = _signature(message.tagger) if message.HasField("tagger") else None
    return from_message(types.Tag, message, target_type=kind, tagger=tagger)


def _signature(message: commit_pb2.Signature) -> types.Signature:
    try:
        time = _epoch(message.utc_offset_minutes) + message.time.seconds * _SECOND
    except ValueError, OverflowError:  # git stores offsets and years that datetime has not
        time = utc_time(message.time)
    return _to_signature(message, time)


@functools.lru_cache(maxsize=256)
def _epoch(utc_offset_minutes: int) -> datetime:
    """Returns the Unix epoch in a time zone. Adding to it is much faster than `ToDatetime`."""
    zone = timezone(timedelta(minutes=utc_offset_minutes))
    return datetime(1970, 1, 1, tzinfo=UTC).astimezone(zone)


def found_object(message: commit_pb2.CheckObjectsExistResponse.Object) -> types.FoundObject:
    """Converts one result of CheckObjectsExist to the client's type."""
    kind: Any = (
        enum_word(common_pb2.ObjectType, message.type, "OBJECT_TYPE_") if message.oid else ""
    )
    return types.FoundObject(message.name, message.oid, kind)


def blame_hunk(message: commit_pb2.BlameResponse.Hunk, of: types.Commit) -> types.BlameHunk:
    """Converts a hunk of a blame and its commit to the client's type."""
    return from_message(types.BlameHunk, message, commit=of)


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
    """Converts one result of BatchGetBlobs and its content to the client's type."""
    return types.BatchBlob(wanted[message.index], message.oid, message.size, data)


def tree_entry(message: commit_pb2.TreeEntry) -> types.TreeEntry:
    """Converts a TreeEntry message to the client's type."""
    kind = enum_word(common_pb2.ObjectType, message.type, "OBJECT_TYPE_")
    last = commit(message.last_commit) if message.HasField("last_commit") else None
    return from_message(types.TreeEntry, message, type=kind, last_commit=last)


def diff_range(base: str | bytes, head: str | bytes, from_merge_base: bool) -> diff_pb2.DiffRange:
    """Builds the message that names the two sides of a diff."""
    return diff_pb2.DiffRange(
        base=to_bytes(base), head=to_bytes(head), from_merge_base=from_merge_base
    )


def diff_options(
    options: types.DiffOptions | None, paths: Sequence[str | bytes]
) -> diff_pb2.DiffOptions:
    """Converts the client's DiffOptions and paths to their message."""
    wanted = options or types.DiffOptions()
    return diff_pb2.DiffOptions(
        paths=[to_bytes(path) for path in paths],
        no_renames=not wanted.renames,
        rename_similarity=wanted.rename_similarity,
        context_lines=wanted.context_lines,
        find_copies=wanted.find_copies,
        apply_attributes=wanted.apply_attributes,
    )


def file_change(message: diff_pb2.FileChange) -> types.FileChange:
    """Converts a FileChange message to the client's type."""
    word = enum_word(diff_pb2.ChangeStatus, message.status, "CHANGE_STATUS_")
    return from_message(types.FileChange, message, status=word, left_out=message.patch_left_out)


def file_patch(message: diff_pb2.FileChange, patch: bytes) -> types.FilePatch:
    """Converts a FileChange message and its patch to the client's type."""
    return types.FilePatch(file_change(message), patch, message.patch_left_out)


def blob_oid(entry: types.TreeEntry) -> str:
    """Returns the blob id of a tree entry.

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

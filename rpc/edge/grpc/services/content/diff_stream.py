"""Converts a diff from `storage/history/streams.py` into the messages of the Diff stream.

Owns their order and what is put together. Must not know where the parts come from.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator

from quorepo.rpc.edge.grpc.services.common.message_groups import INLINE_BYTES_MAX, Group
from quorepo.rpc.edge.grpc.services.common.read_messages import fill_change
from quorepo.storage.history.queries import DiffTotals
from quorepo.storage.history.streams import ChangedFile, Part
from quorepo.v1 import diff_pb2

_Response = diff_pb2.DiffResponse


async def diff_messages(
    parts: AsyncIterator[Part], header: _Response.Header, grouped: bool
) -> AsyncIterator[_Response]:
    """Converts a diff's parts to messages. The header waits for the first part."""
    stream = _Grouped(header) if grouped else _OneByOne(header)
    digest = hashlib.sha256()
    async for part in parts:
        if isinstance(part, bytes):
            digest.update(part)
            messages = stream.chunk(part)
        elif isinstance(part, ChangedFile):
            change = diff_pb2.FileChange()
            fill_change(change, part.change)
            change.additions, change.deletions = part.additions, part.deletions
            change.binary, change.patch_left_out = part.is_binary, part.is_left_out
            messages = stream.change(change)
        else:
            assert isinstance(part, DiffTotals)
            trailer = _Response.Trailer(
                files=part.files,
                additions=part.additions,
                deletions=part.deletions,
                truncated_by=part.truncated_by,
                sha256=digest.digest(),
            )
            messages = stream.end(trailer)
        for message in messages:
            yield message


class _OneByOne:
    def __init__(self, header: _Response.Header) -> None:
        self._header: _Response.Header | None = header

    def change(self, change: diff_pb2.FileChange) -> list[_Response]:
        return [*self._begin(), _Response(change=change)]

    def chunk(self, chunk: bytes) -> list[_Response]:
        return [_Response(chunk=chunk)]

    def end(self, trailer: _Response.Trailer) -> list[_Response]:
        return [*self._begin(), _Response(trailer=trailer)]

    def _begin(self) -> list[_Response]:
        header, self._header = self._header, None
        return [] if header is None else [_Response(header=header)]


class _Grouped:
    """Packs several changed files into each message.

    A changed file is held back until its patch arrives. If the patch is small, the file and its
    patch join the current group. Otherwise the group is sent first, and the file and its patch
    follow in separate messages. The first group carries the header, and the last one the trailer.
    """

    def __init__(self, header: _Response.Header) -> None:
        self._header: _Response.Header | None = header
        self._group: Group[diff_pb2.FileChange] = Group()
        self._waiting: diff_pb2.FileChange | None = None

    def change(self, change: diff_pb2.FileChange) -> list[_Response]:
        messages = self._settle()
        self._waiting = change
        return messages

    def chunk(self, chunk: bytes) -> list[_Response]:
        change = self._waiting
        if change is None:
            return [_Response(chunk=chunk)]
        if not change.patch and len(chunk) <= INLINE_BYTES_MAX:
            change.patch = chunk
            return []
        # A patch comes in several chunks only when each but the last is larger than that.
        self._waiting = None
        before = [self._take()] if self._group or self._header is not None else []
        return [*before, _Response(change=change), _Response(chunk=chunk)]

    def end(self, trailer: _Response.Trailer) -> list[_Response]:
        messages = self._settle()
        last = self._take()
        last.group.trailer.CopyFrom(trailer)
        return [*messages, last]

    def _settle(self) -> list[_Response]:
        change, self._waiting = self._waiting, None
        return [self._take()] if change is not None and self._group.add(change) else []

    def _take(self) -> _Response:
        header, self._header = self._header, None
        group = _Response.ChangeGroup(changes=self._group.take(), header=header)
        return _Response(group=group)

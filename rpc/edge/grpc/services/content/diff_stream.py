"""Converts a diff from `storage/history/streams.py` into the messages of the Diff stream.

Owns their order and what is put together.
"""

import hashlib
from collections.abc import AsyncIterator

from quorepo.rpc.edge.grpc.services.common.message_groups import GROUP_BYTES, INLINE_BYTES_MAX
from quorepo.rpc.edge.grpc.services.common.read_messages import fill_change
from quorepo.storage.history.queries import DiffTotals, path_bytes
from quorepo.storage.history.streams import ChangedFile, Part
from quorepo.v1 import diff_pb2

_Response = diff_pb2.DiffResponse
_FILE_BYTES = 180  # at most, of a changed file's message without its paths and its patch


async def diff_messages(
    parts: AsyncIterator[Part], header: _Response.Header, grouped: bool
) -> AsyncIterator[_Response]:
    """Converts a diff's changed files, patch bytes and totals to the messages of the Diff stream.
    The header waits for the first part.
    """
    stream = _Grouped(header) if grouped else _OneByOne(header)
    digest = hashlib.sha256()
    async for part in parts:
        if isinstance(part, bytes):
            digest.update(part)
            messages = stream.chunk(part)
        elif isinstance(part, ChangedFile):
            messages = stream.change(part)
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


def _fill(message: diff_pb2.FileChange, file: ChangedFile) -> None:
    fill_change(message, file.change)
    message.additions, message.deletions = file.additions, file.deletions
    message.binary, message.patch_left_out = file.is_binary, file.is_left_out


def _alone(file: ChangedFile) -> _Response:
    response = _Response()
    _fill(response.change, file)
    return response


class _OneByOne:
    def __init__(self, header: _Response.Header) -> None:
        self._header: _Response.Header | None = header

    def change(self, file: ChangedFile) -> list[_Response]:
        return [*self._begin(), _alone(file)]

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
        self._header: _Response.Header | None = header  # it is complete only with the first part
        # Files are filled in where they are sent from, which saves three copies of each patch.
        self._next = _Response()
        self._bytes = 0
        self._waiting: ChangedFile | None = None

    def change(self, file: ChangedFile) -> list[_Response]:
        messages = self._settle(b"")
        self._waiting = file
        return messages

    def chunk(self, chunk: bytes) -> list[_Response]:
        file = self._waiting
        if file is None:
            return [_Response(chunk=chunk)]
        # A patch comes in several chunks only when each but the last is larger than this.
        if len(chunk) <= INLINE_BYTES_MAX:
            return self._settle(chunk)

        self._waiting = None
        before = [self._take()] if self._bytes or self._header is not None else []
        return [*before, _alone(file), _Response(chunk=chunk)]

    def end(self, trailer: _Response.Trailer) -> list[_Response]:
        messages = self._settle(b"")
        self._next.group.trailer.CopyFrom(trailer)
        return [*messages, self._take()]

    def _settle(self, patch: bytes) -> list[_Response]:
        """Adds the waiting file, if any, to the group. Returns the group if it is full."""
        file, self._waiting = self._waiting, None
        if file is None:
            return []

        message = self._next.group.changes.add()
        _fill(message, file)
        message.patch = patch
        self._bytes += _FILE_BYTES + path_bytes(file.change) + len(patch)
        return [self._take()] if self._bytes >= GROUP_BYTES else []

    def _take(self) -> _Response:
        taken, self._next = self._next, _Response()
        self._bytes = 0
        if self._header is not None:
            taken.group.header.CopyFrom(self._header)
            self._header = None
        return taken

"""Streams objects of any size in chunks, so that a slow client costs little memory.

A small object is read whole. A large one is inflated as it is sent, unless it is stored as a delta.
That needs its whole base in memory, so a worker writes it to a file.
"""

import contextlib
from collections.abc import AsyncGenerator

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.read_slots import ReadSlots
from quorepo.storage.history import streams
from quorepo.storage.packs import read_budget

_CHUNK_BYTES = 256 * 1024  # larger ones delay every other call
_INFLATED_BYTES = 4 * _CHUNK_BYTES  # in one turn of a thread


class BlobChunks:
    """Streams blobs and other objects in chunks, and limits how many large ones are being sent."""

    def __init__(
        self, history: HistoryReads, states: States, slots: ReadSlots, api: ApiSection
    ) -> None:
        self._history = history
        self._states = states
        self._slots = slots
        self._api = api

    async def of(self, view: RepositoryView, oid: bytes, size: int) -> AsyncGenerator[bytes]:
        """Yields a whole object of `size` bytes in chunks, or nothing if `size` is 0.

        The chunks are known to be undamaged only once the last has come. Raises Unavailable if too
        many large objects wait.
        """
        async with self.slot(size), contextlib.aclosing(self.read(view, oid, size)) as chunks:
            async for chunk in chunks:
                yield chunk

    def slot(self, size: int) -> contextlib.AbstractAsyncContextManager[None]:
        """Holds one of the limited slots for large files, if an object of `size` bytes needs one.

        Raises Unavailable.
        """
        is_small = size <= read_budget.OBJECT_BYTES_MAX
        return contextlib.nullcontext() if is_small else self._slots.take("large files")

    async def read(self, view: RepositoryView, oid: bytes, size: int) -> AsyncGenerator[bytes]:
        """Yields a git object in chunks, for a caller that already holds a slot for large files
        (`slot`).
        """
        if size <= read_budget.OBJECT_BYTES_MAX:
            content = await self._states.in_thread(lambda: objects.read_blob(view, oid))
            for start in range(0, size, _CHUNK_BYTES):
                yield content[start : start + _CHUNK_BYTES]
            return

        async with contextlib.aclosing(self._large(view, oid)) as pieces:
            async for piece in pieces:
                for start in range(0, len(piece), _CHUNK_BYTES):
                    yield piece[start : start + _CHUNK_BYTES]

    async def _large(self, view: RepositoryView, oid: bytes) -> AsyncGenerator[bytes]:
        in_thread = self._states.in_thread
        pieces = await in_thread(lambda: view.packs.pieces(oid, _INFLATED_BYTES))
        if pieces is not None:
            while piece := await in_thread(lambda: next(pieces, b"")):
                yield piece
            return

        stream, timeout_s = streams.Content(oid), self._api.read_timeout_s
        parts = self._history.stream(view, streams.Content, lambda _: stream, timeout_s)
        async with contextlib.aclosing(parts):
            async for part in parts:
                assert isinstance(part, bytes)
                yield part

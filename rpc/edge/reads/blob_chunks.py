"""Streams blobs in chunks, with a bound on the memory of all readers together."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator

from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.read_slots import ReadSlots

_CHUNK_BYTES = 256 * 1024  # larger ones delay every other call
_LARGE_BYTES = 4 * 1024 * 1024  # a blob is inflated as a whole, so a larger one needs a slot


class BlobChunks:
    """Streams blobs in chunks, and limits how many large ones are in memory."""

    def __init__(self, states: States, slots: ReadSlots) -> None:
        self._states = states
        self._slots = slots

    async def of(self, view: RepositoryView, oid: bytes, size: int) -> AsyncGenerator[bytes, None]:
        """Yields a whole blob of `size` bytes in chunks, or nothing if `size` is 0. Raises
        Unavailable if too many large blobs wait."""
        is_large = size > _LARGE_BYTES
        async with self._slots.take("large files") if is_large else contextlib.nullcontext():
            content = await self._states.in_thread(lambda: objects.read_blob(view, oid))
            for start in range(0, size, _CHUNK_BYTES):
                yield content[start : start + _CHUNK_BYTES]

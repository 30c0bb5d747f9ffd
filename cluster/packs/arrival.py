"""A pack on its way in: chunks are collected into batches, which threads write.

Owns the order of the writes and runs a write while the next chunks come in. Must not know where the
chunks come from.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from quorepo.cluster.packs.pack_files import PackWriter
from quorepo.storage.errors import QuorepoError


class Arrival:
    """Collects chunks into batches; one batch is written while the next one comes in."""

    def __init__(
        self,
        writer: PackWriter,
        run: Callable[..., Awaitable[None]],
        batch_bytes: int,
        size_bytes: int,
        check_space: Callable[[int], None],
    ) -> None:
        """`check_space` raises StorageFull when so many bytes may not be written any more."""
        self._writer = writer
        self._run = run
        self._batch_bytes = batch_bytes
        self._size_bytes = size_bytes
        self._check_space = check_space
        self._batch: list[bytes] = []
        self._batch_size = 0
        self._writing: asyncio.Future[None] | None = None
        self.received_bytes = 0

    @property
    def missing_bytes(self) -> int:
        """What is still to come."""
        return self._size_bytes - self.received_bytes

    async def feed(self, chunk: bytes) -> None:
        """Raises StorageFull when the disk has filled since the pack began to come."""
        self._batch.append(chunk)
        self._batch_size += len(chunk)
        self.received_bytes += len(chunk)
        if self._batch_size >= self._batch_bytes:
            await self._settle()
            self._check_space(self._batch_size)
            self._writing = asyncio.ensure_future(self._run(self._writer.write, self._batch))
            self._batch, self._batch_size = [], 0

    async def finish(self) -> None:
        """A small pack comes here in one batch: one hop writes, checks and syncs it."""
        await self._settle()
        await self._run(self._writer.finish, self._batch)

    async def restart(self) -> None:
        with contextlib.suppress(QuorepoError):
            await self._settle()
        self._batch, self._batch_size, self.received_bytes = [], 0, 0
        await self._run(self._writer.restart)

    def abandon(self) -> None:
        """The transfer ended; whatever a write under way still says is of no interest."""
        if self._writing is not None:
            self._writing.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _settle(self) -> None:
        writing, self._writing = self._writing, None
        if writing is not None:
            await writing

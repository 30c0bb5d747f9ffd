"""Writes one pack or LFS file to disk while it arrives."""

import asyncio
import contextlib
from collections.abc import (
    Awaitable,
    Callable,
)

from quorepo.cluster.packs.pack_files import (
    PackWriter,
)
from quorepo.storage.disk.lfs_files import (
    LfsWriter,
)
from quorepo.storage.errors import (
    QuorepoError,
)


class IncomingPack:
    """Collects a pack's chunks into batches; a thread writes one while the next comes in."""

    def __init__(
        self,
        writer: PackWriter | LfsWriter,
        run: Callable[..., Awaitable[None]],
        batch_bytes: int,
        size_bytes: int,
        check_space: Callable[[int], None],
    ) -> None:
        """`check_space(size)` raises StorageFull if the disk cannot take `size` more bytes."""
        self._writer = writer
        self._run = run
        self._batch_bytes = batch_bytes
        self._size_bytes = size_bytes
        self._check_space = check_space
        self._batch: list[bytes] = []
        self._batch_size = 0
        self._writing: asyncio.Future[None] | None = None
        self.received_bytes = 0
        self.is_grown = False

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that have not arrived yet."""
        return self._size_bytes - self.received_bytes

    async def feed(self, chunk: bytes) -> None:
        """Buffers a chunk, and writes full batches. Raises StorageFull if the disk has filled."""
        self._batch.append(chunk)
        self._batch_size += len(chunk)
        self.received_bytes += len(chunk)
        if self._batch_size >= self._batch_bytes:
            await self._settle()
            self._check_space(self._batch_size)
            self._writing = asyncio.ensure_future(self._run(self._writer.write, self._batch))
            self._batch, self._batch_size = [], 0

    async def flush(self) -> None:
        """Writes all buffered chunks."""
        await self._settle()
        batch, self._batch, self._batch_size = self._batch, [], 0
        await self._run(self._writer.write, batch)

    async def finish(self) -> None:
        """Writes the remaining buffered chunks, then verifies and syncs the pack, all in one call
        to a thread.
        """
        await self._settle()
        while isinstance(self._writer, PackWriter) and self._writer.needs_rehash:
            await self._run(self._writer.rehash)
        await self._run(self._writer.finish, self._batch)

    async def restart(self) -> None:
        """Discards the received bytes, so that the transfer can start over."""
        with contextlib.suppress(QuorepoError):
            await self._settle()
        self._batch, self._batch_size, self.received_bytes = [], 0, 0
        await self._run(self._writer.restart)

    def abandon(self) -> None:
        """Ignores the outcome of a write that is still running after the transfer has ended."""
        if self._writing is not None:
            self._writing.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _settle(self) -> None:
        writing, self._writing = self._writing, None
        if writing is not None:
            await writing

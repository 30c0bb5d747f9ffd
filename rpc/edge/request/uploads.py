"""Reads request bodies under limits, and writes an incoming pack to a quarantine file.

Limits are checked as the bytes arrive, so a client cannot fill the memory or the disk first.
Nothing here is verified yet: a worker takes the upload over for that.
"""

import asyncio
import contextlib
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from time import monotonic

from quorepo.rpc.edge.request.node_counts import BODY_BYTES, NodeCounts
from quorepo.rpc.edge.request.phases import Phase
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.growing_file import GrowingFile
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.errors import InvalidArgument, LimitExceeded, StorageFull, Unavailable

_BATCH_BYTES = 1024 * 1024  # one hop to a thread per MiB
_DRAIN_TIMEOUT_S = 60.0
# Limits for requests that are read into memory: their total, and a size that is never refused.
_BODIES_BYTES_MAX = 256 * 1024 * 1024
_SMALL_BODY_BYTES = 1024 * 1024


class BodyMemory:
    """Counts the memory of all request bodies that are being read. Only the event loop uses it."""

    counts = NodeCounts()  # the wiring replaces it with the node's table

    @classmethod
    @contextlib.contextmanager
    def holding(cls, body: bytes) -> Iterator[None]:
        """Counts a received body against the memory limit until the block ends."""
        counts = cls.counts
        counts.add(BODY_BYTES, len(body))
        try:
            yield
        finally:
            counts.add(BODY_BYTES, -len(body))


class Incoming:
    """A request body that is read piece by piece, each piece within a bounded time."""

    def __init__(
        self,
        chunks: AsyncIterator[bytes],
        idle_timeout_s: float,
        on_bytes: Callable[[int], None] = lambda count: None,
        buffered: Callable[[], bytes | None] = lambda: None,
    ) -> None:
        """`idle_timeout_s` is `limits.request_idle_s`. `on_bytes` is told how many bytes arrived
        (for metrics). `buffered` returns the next chunk without waiting: b"" at the end, and None
        if it has not arrived."""
        self._chunks = chunks
        self._buffered = buffered
        self._on_bytes = on_bytes
        self._idle_timeout_s = idle_timeout_s
        self._pushed_back = b""
        self._is_ended = False
        self.received_bytes = 0
        self._bytes_per_s_min = 0
        self._waited_s = 0.0  # for the client, since its pace was last checked
        self._checked_bytes = 0  # that had been received then

    def expect(self, bytes_per_s_min: int) -> None:
        """Enforces a minimum upload rate from now on: `limits.request_bytes_per_s_min`.

        The rate is checked after every idle timeout spent waiting, except the first: a client may
        have to compute before it sends.
        """
        self._bytes_per_s_min = bytes_per_s_min
        self._waited_s, self._checked_bytes = -self._idle_timeout_s, self.received_bytes

    async def discard(self, bytes_max: int) -> None:
        """Discards the body up to its end, or until more than `bytes_max` were received.

        Raises as `read`.
        """
        while self.received_bytes <= bytes_max and await self.read():
            pass

    async def read(self) -> bytes:
        """Returns the next chunk of the request body; b"" at its end.

        Raises:
            Unavailable: the client sent nothing for the idle timeout.
            LimitExceeded: it sends more slowly than was expected.
        """
        if self._pushed_back:
            piece, self._pushed_back = self._pushed_back, b""
            return piece
        arrived = self._buffered()
        piece = await self._next() if arrived is None else arrived
        self._is_ended = not piece
        if piece:
            self.received_bytes += len(piece)
            self._on_bytes(len(piece))
            if self._waited_s >= self._idle_timeout_s:
                self._check_pace()
        return piece

    async def wait(self) -> None:
        """Waits without a timeout until more of the request body arrives, or it ends. Use it only
        where the wait blocks no other request.
        """
        if not self._pushed_back:
            with Phase("client"):
                piece = await anext(self._chunks, b"")
            self.received_bytes += len(piece)
            self._on_bytes(len(piece))
            self.push_back(piece)

    def _check_pace(self) -> None:
        pace = (self.received_bytes - self._checked_bytes) / self._waited_s
        if pace < self._bytes_per_s_min:
            key = "limits.request_bytes_per_s_min"
            raise LimitExceeded(
                f"the upload is too slow: {pace:.0f} bytes/s in the last "
                f"{self._waited_s:.0f} s, {key} is {self._bytes_per_s_min}",
                unchanged=True,
                limit=key,
                next_step=f"try again on a faster connection, or ask the operator to lower {key}",
            )
        self._waited_s, self._checked_bytes = 0.0, self.received_bytes

    async def _next(self) -> bytes:
        began = monotonic()
        try:
            with Phase("receive"):
                async with asyncio.timeout(self._idle_timeout_s):
                    piece = await anext(self._chunks, b"")
            self._waited_s += monotonic() - began
            return piece
        except TimeoutError as error:
            raise Unavailable(
                f"nothing arrived for {self._idle_timeout_s:g} s (limits.request_idle_s)",
                next_step="try again",
            ) from error

    def push_back(self, piece: bytes) -> None:
        """Puts bytes back at the front of the request body, for the next `read`."""
        self._pushed_back = piece + self._pushed_back

    async def read_all(self, bytes_max: int, limit: str) -> bytes:
        """Returns the whole body.

        Raises:
            LimitExceeded: more than `bytes_max` bytes; `limit` is the configuration key.
            Unavailable: it is not small, and others are being read that hold much already.
        """
        pieces: list[bytes] = []
        total = 0
        counts = BodyMemory.counts
        try:
            while piece := await self.read():
                total += len(piece)
                counts.add(BODY_BYTES, len(piece))
                if total > bytes_max:
                    raise LimitExceeded(
                        f"the request exceeds {limit} ({bytes_max} bytes)", limit=limit
                    )
                if total > _SMALL_BODY_BYTES and counts.total(BODY_BYTES) > _BODIES_BYTES_MAX:
                    raise Unavailable(
                        "this node is busy: it is receiving too many large requests",
                        next_step="try again later, or try another node",
                    )
                pieces.append(piece)
            return b"".join(pieces)
        finally:
            counts.add(BODY_BYTES, -total)

    async def drain(self, bytes_max: int, timeout_s: float = _DRAIN_TIMEOUT_S) -> bool:
        """Discards the rest of the request body, so that the client gets to read the response.

        Returns:
            False when the rest is too long, too slow or unreadable: close the connection.
        """
        if self._is_ended:
            return True
        dropped = 0
        self._bytes_per_s_min = 0  # this has a time of its own, and an answer follows
        try:
            async with asyncio.timeout(timeout_s):
                while piece := await self.read():
                    dropped += len(piece)
                    if dropped > bytes_max:
                        return False
        except TimeoutError, Unavailable, InvalidArgument:
            return False
        return True


class Upload:
    """Receives a pack into `quarantine/upload-*.tmp`, which the end of `async with` removes."""

    def __init__(self, layout: GroupLayout, disk: DiskReserve) -> None:
        """`disk` is asked before each write whether this node takes anything new."""
        self._disk = disk
        self.path: Path = layout.new_upload()
        self.size_bytes = 0  # of the file
        self.held = b""  # instead of the file, see `receive`
        self._file = GrowingFile(self.path)
        self._is_closed = False
        # A cancelled `receive` leaves its thread writing: closing has to wait for it, or the number
        # of the descriptor could belong to another file by then.
        self._lock = threading.Lock()

    async def __aenter__(self) -> Upload:
        await self._disk.await_space()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._close()
        if not self.held:
            self.path.unlink(missing_ok=True)  # the worker may have taken it

    async def receive(
        self,
        incoming: Incoming,
        bytes_max: int,
        held_bytes_max: int = 0,
        on_growth: Callable[[bytearray], None] = lambda batch: None,
    ) -> None:
        """Writes the rest of `incoming` to the file, off the event loop. Up to `held_bytes_max`
        bytes are held here instead, and no file is made. `on_growth` gets each written MiB.

        Raises:
            LimitExceeded: more than `bytes_max` bytes arrived.
            StorageFull: this node's disk is below its reserve.
        """
        batch = bytearray()
        while piece := await incoming.read():
            batch += piece
            if self.size_bytes + len(batch) > bytes_max:
                raise LimitExceeded(
                    f"pack exceeds limits.push_bytes_max ({bytes_max} bytes)",
                    limit="limits.push_bytes_max",
                )
            if len(batch) >= _BATCH_BYTES:
                await self._write(batch)
                on_growth(batch)
                batch = bytearray()
        if not self.size_bytes and 0 < len(batch) <= held_bytes_max:
            await self._disk.await_space(len(batch))
            self.held = bytes(batch)
        elif batch or not self.size_bytes:
            await self._write(batch)
        self._close()

    async def _write(self, batch: bytearray) -> None:
        await self._disk.await_space(len(batch))
        await asyncio.to_thread(self._write_all, batch)
        self.size_bytes += len(batch)

    def _write_all(self, batch: bytearray) -> None:
        with self._lock:
            if self._is_closed:
                return  # cancelled before this thread began
            try:
                self._file.write([batch])
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise StorageFull("no space for the pack on this node's disk") from error
                raise

    def _close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._file.close()


def remove_abandoned_uploads(layout: GroupLayout) -> int:
    """Removes the partial uploads that a killed edge left in quarantine; call it before the first
    push. The files of running processes stay, because the core may be writing them.

    Returns:
        How many files.
    """
    count = 0
    for path in matching(layout.quarantine, "upload-*.tmp", on_error=()):
        pid = path.name.split("-")[1]
        if (
            not pid.isdigit()
            or int(pid) == os.getpid()
            or not exists(Path("/proc", pid), on_error=True)
        ):
            path.unlink(missing_ok=True)
            count += 1
    return count

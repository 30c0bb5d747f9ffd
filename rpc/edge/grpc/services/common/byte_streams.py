"""Streams of bytes inside gRPC messages: a header first, chunks, and a digest last.

Owns the order of the messages and their bounds, in both directions.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from quorepo.rpc.edge.request.reply import Bytes
from quorepo.storage.errors import InvalidArgument
from quorepo.v1 import common_pb2

CHUNK_BYTES_MAX = 256 * 1024
_PIECES_AHEAD = 2  # of an answer, made and not yet taken by the client's flow control


class ByteRequest:
    """Reads the bytes that a client streams in one call, and verifies their digest.

    Each message has a `oneof part` of header, chunk and sha256.
    """

    def __init__(self, messages: AsyncIterator[Any], method: str) -> None:
        """`method` names the call in errors."""
        self._messages = messages
        self._method = method

    async def header(self) -> Any:
        """Reads the first message, and returns its header. Raises InvalidArgument without one."""
        first = await anext(self._messages, None)
        if first is None or first.WhichOneof("part") != "header":
            raise InvalidArgument(f"the first message of {self._method} must be a header")
        return first.header

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yields the bytes that the client streams in this call, in chunks. The last piece comes
        only after the digest has matched, so a caller that has all pieces has what was sent.

        Raises:
            InvalidArgument: the stream was truncated or damaged, or a message is out of place.
        """
        digest, held = hashlib.sha256(), b""
        async for message in self._messages:
            part = message.WhichOneof("part")
            if part == "sha256":
                if message.sha256 != digest.digest():
                    raise InvalidArgument("sha256 does not match the chunks that arrived")
                if held:
                    yield held
                return
            if part != "chunk":
                raise InvalidArgument(f"message {part or 'without a part'!r} is out of place")
            if len(message.chunk) > CHUNK_BYTES_MAX:
                raise InvalidArgument(
                    f"a chunk has {len(message.chunk)} bytes, at most {CHUNK_BYTES_MAX} are allowed"
                )
            digest.update(message.chunk)
            if held and message.chunk:
                yield held
            held = message.chunk or held
        raise InvalidArgument("the stream is truncated: its last message must be sha256")


class StreamReply:
    """A `Reply` that sends its bytes as gRPC chunks; the writer waits while the client is slow."""

    def __init__(self, on_bytes: Callable[[int], None]) -> None:
        """`on_bytes` is told how many bytes were handed on (for metrics)."""
        self._on_bytes = on_bytes
        self._pieces: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._buffer_slots = asyncio.Semaphore(_PIECES_AHEAD)
        self._digest = hashlib.sha256()
        self.size_bytes = 0
        self.revision: common_pb2.Revision | None = None  # for the trailer
        self.aborted = False

    def announce(self, size: int) -> None:
        """Does nothing: gRPC messages carry their own lengths."""

    async def write(self, data: Bytes) -> bool:
        """Queues a copy of `data` for the gRPC response stream, and waits while the client is slow.
        A client that is gone cancels the work.
        """
        for piece in _split(data):
            await self._buffer_slots.acquire()
            self._pieces.put_nowait(piece)
        return True

    async def write_last(self, data: Bytes) -> None:
        """Queues the last bytes of the response like any others, because a separate message ends
        the gRPC call.
        """
        await self.write(data)

    def close_after(self) -> None:
        """Does nothing: a call has no connection of its own to close."""

    def abort(self) -> None:
        """Marks a streamed gRPC response as incomplete, so that its final message, the trailer, is
        not sent.
        """
        self.aborted = True

    def end(self) -> None:
        """Marks the end of the response, so that its iterator stops after the bytes that are still
        queued.
        """
        self._pieces.put_nowait(None)

    @property
    def sha256(self) -> bytes:
        """The SHA-256 digest of the response bytes that were taken from the queue for sending so
        far.
        """
        return self._digest.digest()

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yields the bytes written to this response, in chunks of at most `CHUNK_BYTES_MAX`, to
        send as gRPC messages.
        """
        while (piece := await self._pieces.get()) is not None:
            self._digest.update(piece)
            self.size_bytes += len(piece)
            self._on_bytes(len(piece))
            yield piece
            self._buffer_slots.release()


def _split(data: Bytes) -> Iterator[bytes]:
    view = memoryview(data)
    for start in range(0, len(view), CHUNK_BYTES_MAX):
        yield bytes(view[start : start + CHUNK_BYTES_MAX])

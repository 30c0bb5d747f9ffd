"""Writes the response to a git request, with progress and keepalives while the work continues."""

import abc
import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Sequence
from io import FileIO
from typing import NamedTuple, Protocol

from quorepo.storage.errors import Unavailable

Bytes = bytes | bytearray | memoryview

log = logging.getLogger(__name__)

KEEPALIVE_INTERVAL_S = 2.0  # Node.js hangs up after 5 s of silence, and a busy node is late
SINGLE_WRITE_BYTES_MAX = 1024 * 1024
_PART_BYTES = 256 * 1024
_PROGRESS_DELAY_S = 0.8  # nobody wants to read about work that took no time
_PENDING_MAX = 16  # progress texts waiting for a slow client; older ones are dropped


class Reply(Protocol):
    """The response stream to a git client, over any transport.

    The first `write` begins the answer.
    """

    def announce(self, size: int) -> None:
        """Declares the response's total size in advance, which lets some transports copy less. Has
        no effect once the answer has begun.
        """

    async def write(self, data: Bytes) -> bool:
        """Sends bytes; waits while the client is slow. Raises ConnectionError when it is gone.

        Returns whether nothing refers to `data` any more: a buffer may be filled again then.
        """

    async def write_last(self, data: Bytes) -> None:
        """Writes the last bytes of a complete answer, and sends its end with them."""

    def close_after(self) -> None:
        """Closes the connection after the answer, because the request was not read to its end."""

    def abort(self) -> None:
        """Breaks the connection, for an incomplete answer whose format cannot carry an error."""


async def write_answer(reply: Reply, pieces: Sequence[bytes]) -> None:
    """Sends `pieces` as the complete response to a git client. A large one goes in parts, so that
    no client holds a copy of it.
    """
    size = sum(map(len, pieces))
    if size <= SINGLE_WRITE_BYTES_MAX:
        await reply.write_last(b"".join(pieces))
        return

    reply.announce(size)
    pending = bytearray()
    for piece in pieces:
        for start in range(0, len(piece), _PART_BYTES):
            pending += piece[start : start + _PART_BYTES]
            if len(pending) >= _PART_BYTES:
                await reply.write(bytes(pending))
                await asyncio.sleep(0)  # `write` waits only for a client that is behind
                pending.clear()
    await reply.write(bytes(pending))


class FilePart(NamedTuple):
    """The bytes of an open file from `start` to before `end`."""

    file: FileIO
    start: int
    end: int

    @property
    def size(self) -> int:
        """The part's length in bytes."""
        return self.end - self.start

    def read(self) -> bytes:
        """Reads the part's bytes. Raises Unavailable if they are missing or unreadable."""
        try:
            data = os.pread(self.file.fileno(), self.size, self.start)
        except OSError as error:
            raise unreadable(error) from error
        if len(data) < self.size:
            raise too_short()
        return data


def too_short() -> Unavailable:
    """Returns the error for a file that ends before the byte range that is being sent."""
    return Unavailable("a file is shorter than it was", next_step="try again")


def unreadable(error: OSError) -> Unavailable:
    """Returns the error for a failed read of a file that is being sent."""
    return Unavailable(
        f"this node cannot read a file: {error.strerror}",
        next_step="try again in a minute, or use another node",
    )


class FileReply(abc.ABC):
    """The extra interface of a `Reply` that can send files without copying them (sendfile)."""

    @property
    @abc.abstractmethod
    def supports_sendfile(self) -> bool:
        """Whether this response can be sent straight from files, with `write_file`. Ask after
        `announce`.
        """

    @abc.abstractmethod
    async def write_file(self, part: FilePart, header: bytes, payload_bytes: int) -> None:
        """Sends a file range that is in the page cache, with `header` before every `payload_bytes`
        bytes, as side-band framing needs.

        Raises: ConnectionError, Unavailable.
        """


class Keepalive:
    """Sends a git client progress, or else keepalives, while its `async with` block runs."""

    def __init__(
        self,
        reply: Reply,
        keepalive: bytes,
        interval_s: float = KEEPALIVE_INTERVAL_S,
        before: Callable[[], bytes] = bytes,
    ) -> None:
        """`keepalive` is b"" when the client has no band for it: then nothing is ever sent.
        `before()` gives what has to stand before the next frame."""
        self._reply = reply
        self._keepalive = keepalive
        self._interval_s = interval_s
        self._pause_s = min(_PROGRESS_DELAY_S, interval_s)
        self._before = before
        self._pending: list[bytes] = []
        self._stop = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def say(self, frames: bytes) -> None:
        """Queues progress messages, which are sent only if the work takes long.

        Called on the event loop.
        """
        if frames:
            self._pending.append(frames)
            del self._pending[:-_PENDING_MAX]

    async def __aenter__(self) -> Keepalive:
        if self._keepalive:  # most work ends before the first frame is due, and needs no task
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._pause_s, self._start, loop.time())
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_exception: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is None:
            return
        self._stop.set()
        if kind is not None and issubclass(kind, asyncio.CancelledError):
            self._task.cancel()
        await asyncio.wait({self._task})  # the next write must not split a frame
        if not self._task.cancelled() and (error := self._task.exception()) is not None:
            log.debug("client is gone", exc_info=error)  # the next write says so too

    def _start(self, entered_at: float) -> None:
        self._task = asyncio.create_task(self._run(entered_at))

    async def _run(self, written_at: float) -> None:
        loop = asyncio.get_running_loop()
        while not self._stop.is_set():
            frames, self._pending = b"".join(self._pending), []
            if not frames and loop.time() - written_at >= self._interval_s:
                frames = self._keepalive
            if frames:
                await self._reply.write(self._before() + frames)
                written_at = loop.time()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._pause_s):
                    await self._stop.wait()

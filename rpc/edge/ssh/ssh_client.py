"""Adapts an SSH session's byte streams to `Incoming` and `Reply`, one request at a time."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Protocol

from quorepo.rpc.common.git_over_ssh import Commands, RequestSplitter, read_commands
from quorepo.rpc.edge.request.reply import Bytes
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import InvalidArgument, Unavailable
from quorepo.storage.git.protocol.pack_end import PackEnd
from quorepo.storage.objectformat import ObjectFormat

_PAUSE_S_MAX = 3600.0
_EXTRA_BYTES_MAX = 8  # after a pack, such as a flush; few, because every piece is searched
_READ_BYTES = 256 * 1024
# Encrypted at a time, while nothing else happens in this process. 256 KiB and their framing fit.
_WRITE_BYTES = 288 * 1024


class Streams(Protocol):
    """The input and output of an SSH session. Raises ConnectionError when the client is gone."""

    async def read(self, bytes_max: int) -> bytes:
        """Returns the next received bytes; b"" when the client has closed its end."""

    async def send(self, data: Bytes) -> None:
        """Sends a copy of `data` to the SSH client, and waits until flow control allows more."""


class SshReply:
    """Writes the response to a git request to an SSH session, through the `Reply` interface.

    SSH does not mark the end of a reply, so the client finds it from git's own protocol.
    """

    def __init__(
        self, streams: Streams, idle_timeout_s: float, on_bytes: Callable[[int], None]
    ) -> None:
        """A write fails if the client reads nothing for `idle_timeout_s`."""
        self._streams = streams
        self._idle_timeout_s = idle_timeout_s
        self._on_bytes = on_bytes
        self.is_last = False  # nothing can follow this answer

    def announce(self, size: int) -> None:
        """Ignores the response's announced size, because SSH has no Content-Length."""

    async def write(self, data: Bytes) -> bool:
        """Sends bytes; waits while the client is slow. Raises ConnectionError when it is gone."""
        view = memoryview(data)
        for start in range(0, len(view), _WRITE_BYTES):
            try:
                async with asyncio.timeout(self._idle_timeout_s):
                    await self._streams.send(view[start : start + _WRITE_BYTES])
            except TimeoutError as error:
                raise ConnectionResetError("the client has stopped reading") from error
        self._on_bytes(len(view))
        return True

    async def write_last(self, data: Bytes) -> None:
        """Writes a response's last bytes, and leaves the channel open for further responses."""
        await self.write(data)

    def close_after(self) -> None:
        """Ends the session after this reply, so that unread input is not taken for a request."""
        self.is_last = True

    def abort(self) -> None:
        """Ends the session after an incomplete response, so that the client fails."""
        self.is_last = True


async def _once(body: bytes) -> AsyncIterator[bytes]:
    yield body


def buffered_request(body: bytes, idle_timeout_s: float) -> Incoming:
    """Wraps a fully received body as a request stream."""
    return Incoming(_once(body), idle_timeout_s)


class Client:
    """Splits the bytes that git sends in one SSH session into requests."""

    def __init__(
        self,
        streams: Streams,
        idle_timeout_s: float,
        request_bytes_max: int,
        on_bytes: Callable[[int], None],
    ) -> None:
        """The limits come from `limits.request_idle_s` and `limits.fetch_request_bytes_max`."""
        self._idle_timeout_s = idle_timeout_s
        self._incoming = Incoming(pieces(streams), idle_timeout_s, on_bytes)
        self._splitter = RequestSplitter(request_bytes_max)

    async def section(self, *, or_done: bool = False) -> bytes:
        """Reads pkt-lines up to a flush, or with `or_done` up to `done`; b"" at end of input.

        Raises:
            InvalidArgument: it is too long, no pkt-line, or broken off.
            Unavailable: the client sent nothing for the idle timeout.
        """
        while (section := self._splitter.take(or_done=or_done)) is None:
            if not (piece := await self._incoming.read()):
                if self._splitter.has_partial_request:
                    raise InvalidArgument("protocol error: the request is truncated")
                return b""
            self._splitter.feed(piece)
        return section

    async def fetch_request(self, *, or_done: bool = False) -> bytes:
        """Reads the next request of a fetch, which may begin after a long pause.

        Between requests git checks its own refs and objects, and holds no slot of the node.
        """
        pause_s = max(_PAUSE_S_MAX, self._idle_timeout_s)
        try:
            async with asyncio.timeout(pause_s):
                await self.wait()
        except TimeoutError:
            raise Unavailable(
                f"no request arrived for {pause_s:g} s", next_step="try again"
            ) from None
        return await self.section(or_done=or_done)

    async def wait(self) -> None:
        """Waits without a timeout for git's next request over SSH, because a hook on the client's
        machine may run for any length of time.
        """
        if not self._splitter.has_partial_request:
            await self._incoming.wait()

    async def push(self, commands: bytes) -> Incoming:
        """Waits until a push's pack begins to arrive, and returns the whole request as a stream
        that starts with the already read ref update `commands`.

        So a client holds no slot while it counts and compresses objects.
        """
        announced = read_commands(commands)
        if announced.has_options:
            commands += await self.section()
        if announced.creates:
            await self.wait()
        return Incoming(self._push(commands, announced), self._idle_timeout_s)

    async def _push(self, commands: bytes, announced: Commands) -> AsyncIterator[bytes]:
        yield commands
        if not announced.creates:
            return

        # git closes its side after the pack, but other clients leave it open and await the report.
        is_sha256 = b"object-format=sha256" in announced.capabilities
        end = PackEnd(ObjectFormat.SHA256 if is_sha256 else ObjectFormat.SHA1, _EXTRA_BYTES_MAX)
        piece = self._splitter.take_rest() or await self._incoming.read()
        while piece:
            yield piece
            end.feed(piece)
            if end.extra_bytes() is not None:
                return
            piece = await self._incoming.read()


async def pieces(streams: Streams) -> AsyncIterator[bytes]:
    """Yields the client's input in chunks, until it closes its end."""
    while piece := await streams.read(_READ_BYTES):
        yield piece

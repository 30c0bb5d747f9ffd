"""Relays HTTP requests from a front to the edge's own HTTP server, over a unix socket.

Each client connection gets its own connection to the edge. That begins with a `Peer`, before any
byte of the client, so no client can forge one. The front frames each body itself, and never sends
a request twice. aiohttp's client is not used: it would cost a small push more than all the rest.
"""

import asyncio
import contextlib
import logging
import socket
import struct
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, cast

import msgspec
from aiohttp import HttpVersion11, web
from aiohttp.http_exceptions import HttpProcessingError

from quorepo.rpc.edge.http.smart_http import StreamedResponse, error_response
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.http_streams import reset_unless_completed
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

RELAY_SOCKET = "relay.sock"  # in the node's private folder
_PIECE_BYTES = 256 * 1024
_REUSE_S = 30.0  # well within the edge's keepalive, so that it never closes under a request
_OF_ONE_HOP = frozenset({b"connection", b"content-length", b"transfer-encoding", b"upgrade"})
# The edge always gets HTTP/1.1, whose chunks show a truncated answer. Without these headers it
# sends no interim answer and no keepalive, as it would not to a client of HTTP/1.0.
_NOT_FROM_1_0 = _OF_ONE_HOP | {b"expect", b"accept-encoding"}


class Peer(msgspec.Struct):
    """The addresses and TLS details of a relayed client's connection, named as in asyncio's
    `get_extra_info`.
    """

    peername: Any
    sockname: Any
    peercert: Any
    sslcontext: bool
    is_http_1_0: bool


class _PeerTransport:
    """The edge's end of a relayed connection, which reports the client's addresses as its own."""

    def __init__(self, transport: asyncio.Transport, peer: Peer) -> None:
        self._transport, self._peer = transport, peer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name not in Peer.__struct_fields__:
            return self._transport.get_extra_info(name, default)
        value = getattr(self._peer, name)
        return tuple(value) if isinstance(value, list) else value or default


class RelayedConnection(asyncio.Protocol):
    """Reads the client's connection details (`Peer`) at the start of a relayed connection, and
    passes the rest to the edge's HTTP server.
    """

    def __init__(self, http: Callable[[], asyncio.Protocol]) -> None:
        self._http, self._received = http, b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keeps the transport of a front's new connection, until the client's details arrive."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Buffers the first line, which describes the client, and then hands the connection and the
        remaining bytes to the edge's HTTP server.
        """
        self._received, is_whole, rest = (self._received + data).partition(b"\n")
        if is_whole:
            peer, protocol = msgspec.json.decode(self._received, type=Peer), self._http()
            self._transport.set_protocol(protocol)
            protocol.connection_made(cast("Any", _PeerTransport(self._transport, peer)))
            protocol.data_received(rest)


class Relay:
    """Forwards to the edge the HTTP requests that a front cannot serve itself."""

    def __init__(self, runtime_dir: Path, metrics: EdgeMetrics) -> None:
        self._metrics = metrics
        self._path = str(runtime_dir / RELAY_SOCKET)
        self._upstreams: dict[object, _Upstream] = {}  # by the task of the client's connection

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Forwards a request to the edge, and returns its response. If that is incomplete, it
        breaks the client's connection, because any status would claim to know what became of a
        write.
        """
        if (upstream := self._upstreams.get(request.task)) is None:
            upstream = self._upstreams[request.task] = _Upstream(self._path)
            request.task.add_done_callback(lambda task: self._upstreams.pop(task).close())
        try:
            return await upstream.exchange(request)
        except Unavailable as error:  # the edge has got nothing, so it counts nothing
            self._metrics.errors.labels(error.reason).inc()
            self._metrics.http_requests.labels(str(error.http_status)).inc()
            response = error_response(error)
            response.force_close()  # the edge may serve the next connection itself
            return response
        except OSError, asyncio.IncompleteReadError:
            transport = request.transport
            if transport and not transport.is_closing() and request.version < HttpVersion11:
                at_once = struct.pack("ii", 1, 0)  # an orderly close would mean "complete"
                tcp = transport.get_extra_info("socket")
                tcp.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, at_once)
                transport.abort()
            request.protocol.force_close()
            raise asyncio.CancelledError from None  # as aiohttp ends a request without a client


class _Upstream:
    """The connection to the edge that belongs to one client connection."""

    _reader: asyncio.StreamReader

    def __init__(self, path: str) -> None:
        self._path = path
        self._writer: asyncio.StreamWriter | None = None
        self._reusable_until = 0.0
        self._version = HttpVersion11  # of the client, as the edge was told

    def close(self) -> None:
        if self._writer is not None:
            self._writer.transport.abort()
            self._writer = None

    async def exchange(self, request: web.Request) -> web.StreamResponse:
        head, writer, sending = _head(request), self._writer, None
        is_old = time.monotonic() > self._reusable_until or request.version != self._version
        if writer is None or is_old or writer.is_closing() or self._reader.at_eof():
            self.close()
            peer = Peer(*map(request.get_extra_info, Peer.__struct_fields__))
            peer.sslcontext = bool(peer.sslcontext)
            peer.is_http_1_0 = request.version < HttpVersion11
            head = msgspec.json.encode(peer) + b"\n" + head
            self._reader, writer = await self._connect()
            self._writer, self._version = writer, request.version
        if request.content.is_eof() and not _is_chunked(request):
            writer.write(head + request.content.read_nowait())
        else:  # the edge may answer before it has read the body
            writer.write(head)
            sending = asyncio.create_task(_send_body(request, writer))
        self._reusable_until = 0.0
        try:
            response = await self._answer(request)
            if sending is None or (sending.done() and sending.result()):
                self._reusable_until = time.monotonic() + _REUSE_S
            return response
        finally:
            if sending is not None and sending.cancel():
                await asyncio.wait([sending])  # aiohttp reads the rest of the body

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            return await asyncio.open_unix_connection(self._path, limit=_PIECE_BYTES)
        except OSError as error:
            log.warning("cannot reach the edge", extra=fields(socket=self._path, error=str(error)))
            raise Unavailable(
                "this node cannot reach its edge process",
                unchanged=True,
                next_step="try again, or use another node",
            ) from error

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        while (head := await self._reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100"):
            await request.writer.write(head)
            request.writer.output_size = 0
        first, *lines = head[:-4].decode(errors="surrogateescape").split("\r\n")
        version, status, reason = first.split(" ", 2)
        headers = [line.partition(": ")[::2] for line in lines]
        is_chunked = ("Transfer-Encoding", "chunked") in headers
        # A stream may be silent for long, and its client must get the headers meanwhile.
        kind = web.StreamResponse if is_chunked else StreamedResponse
        response = kind(status=int(status), reason=reason, headers=headers)
        response.headers.pop("Transfer-Encoding", "")
        is_last = response.headers.pop("Connection", "") == "close" or version != "HTTP/1.1"
        if is_last or (is_chunked and request.version < HttpVersion11):
            response.force_close()
        size = response.content_length or 0
        await response.prepare(request)
        if request.method != "HEAD" and response.status not in (204, 304):
            is_download = is_chunked and request.method == "GET"
            async with reset_unless_completed(request) if is_download else contextlib.nullcontext():
                async for piece in self._chunks() if is_chunked else self._pieces(size):
                    await response.write(piece)
        return response

    async def _chunks(self) -> AsyncIterator[bytes]:
        size = None
        while size != 0:
            size = int(await self._reader.readuntil(b"\r\n"), 16)
            async for piece in self._pieces(size):
                yield piece
            await self._reader.readexactly(2)

    async def _pieces(self, size: int) -> AsyncIterator[bytes]:
        while size:
            if not (piece := await self._reader.read(min(size, _PIECE_BYTES))):
                raise asyncio.IncompleteReadError(b"", size)
            size -= len(piece)
            yield piece


def _is_chunked(request: web.Request) -> bool:
    return request.body_exists and request.content_length is None


def _head(request: web.Request) -> bytes:
    dropped = _NOT_FROM_1_0 if request.version < HttpVersion11 else _OF_ONE_HOP
    lines = [f"{request.method} {request.raw_path} HTTP/1.1".encode(errors="surrogateescape")]
    lines += [b"%s: %s" % pair for pair in request.raw_headers if pair[0].lower() not in dropped]
    if "Host" not in request.headers:
        lines.append(f"Host: {request.host}".encode())
    if _is_chunked(request):
        lines.append(b"Transfer-Encoding: chunked")
    elif request.content_length is not None:
        lines.append(b"Content-Length: %d" % (request.content_length * request.body_exists))
    return b"\r\n".join([*lines, b"", b""])


async def _send_body(request: web.Request, writer: asyncio.StreamWriter) -> bool:
    """Sends the body as fast as the edge reads it. Returns whether all of it was sent."""
    is_chunked = _is_chunked(request)
    try:
        while True:
            try:
                piece = await request.content.readany()
            except web.RequestPayloadError, HttpProcessingError:
                writer.transport.abort()
                break
            if writer.is_closing():
                break
            writer.write(b"%x\r\n%s\r\n" % (len(piece), piece) if is_chunked else piece)
            if not piece:
                return True
            await writer.drain()
    except ConnectionError as error:  # the reader of the answer notices it too
        error.__traceback__ = None  # the stream keeps the error, which would keep `piece`
    return False

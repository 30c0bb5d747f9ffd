"""Keeps an HTTP client from mistaking a truncated response of unknown length for a complete one.

A stream is an answer without a length. Git's protocol and Connect's envelopes mark their own ends,
and need none of this.
"""

import contextlib
import re
import socket
import struct
from collections.abc import AsyncIterator

from aiohttp import HttpVersion11, web

_VIA_1_0 = re.compile(r"(?:^|,)\s*(?:HTTP/)?1\.0\s")  # a hop's received-protocol (RFC 9110, 7.6.3)
_REST = re.compile(r"bytes=0*[1-9][0-9]*-")


def stream_refusal(request: web.Request) -> str:
    """Returns why a response without Content-Length is unsafe for this request, as over HTTP/1.0;
    empty if it is safe.
    """
    if _has_hop_in_http_1_0(request):
        return (
            "over HTTP/1.0 a truncated response looks complete: use HTTP/1.1, in each proxy too "
            "(nginx: proxy_http_version 1.1)"
        )

    # If it gets the whole instead, wget skips as many bytes as it has, and appends the rest. What
    # it has may be damaged, or come from another commit. A client with If-Range starts again.
    if _REST.fullmatch(request.headers.get("Range", "")) and "If-Range" not in request.headers:
        return "this download cannot be resumed: delete the partial file, and start again"
    return ""


def _has_hop_in_http_1_0(request: web.Request) -> bool:
    # A front relays with HTTP/1.1, and passes on its client's version.
    if request.version < HttpVersion11 or request.get_extra_info("is_http_1_0"):
        return True
    return any(map(_VIA_1_0.search, request.headers.getall("Via", ())))


@contextlib.asynccontextmanager
async def reset_unless_completed(request: web.Request) -> AsyncIterator[None]:
    """Resets the connection if the block raises, or if this process dies within it.

    wget takes an orderly close in the middle of a chunk for the end of the answer.
    """
    _set_reset_on_close(request, is_on=True)
    try:
        yield
        if not request.secure:  # TLS marks an orderly close itself
            await flush(request)
    except BaseException:
        if request.transport is not None:
            request.transport.abort()
        raise
    _set_reset_on_close(request, is_on=False)


async def flush(request: web.Request) -> None:
    """Waits until the write buffer of the request's connection is empty; only for connections
    without TLS.
    """
    transport = request.transport
    if transport is None or transport.is_closing() or not transport.get_write_buffer_size():
        return
    transport.set_write_buffer_limits(0)
    try:
        await request.writer.drain()
    finally:
        if not transport.is_closing():
            transport.set_write_buffer_limits()


def _set_reset_on_close(request: web.Request, *, is_on: bool) -> None:
    if (transport := request.transport) is not None and not transport.is_closing():
        linger = struct.pack("ii", is_on, 0)
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)

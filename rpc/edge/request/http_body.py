"""Reads the body of an HTTP request, and undoes its Content-Encoding.

aiohttp inflates nothing for us: a front relays bodies unchanged, and some versions of aiohttp
inflate without a limit.
"""

import asyncio
import zlib
from collections.abc import AsyncIterator

from aiohttp import web

from quorepo.rpc.edge.request.request_context import count_received
from quorepo.storage.errors import InvalidArgument

COMPRESSIONS = ("gzip", "x-gzip", "deflate")  # RFC 9110, 8.4.1
_UNSUPPORTED = ("br", "zstd")  # other names mean nothing: some clients put a charset there
_PIECE_BYTES = 256 * 1024
_OVERHEAD_BYTES_MAX = 128 * 1024  # how far the input may be ahead of twice its output
_STREAMS_MAX = 1000  # a gzip file may consist of several


class Body(AsyncIterator[bytes]):
    """Yields a request's body as it arrives, decompressed.

    The caller must limit the total size. That limits the compressed size too.
    """

    def __init__(self, request: web.BaseRequest) -> None:
        self._content = request.content
        self._encoding = request.headers.get("Content-Encoding", "").lower()
        self._inflater: zlib._Decompress | None = None
        self._input = b""  # received, and not yet inflated
        self._may_have_output = False
        self._overhead_bytes = self._streams = 0

    def buffered(self) -> bytes | None:
        """Returns the rest of an uncompressed body if all of it has arrived; else None."""
        if self._encoding or not self._content.is_eof():
            return None
        try:
            rest = self._content.read_nowait()
        except web.RequestPayloadError as error:
            raise _unreadable(error) from error
        count_received(len(rest))
        return rest

    async def __anext__(self) -> bytes:
        if not (piece := await self.read()):
            raise StopAsyncIteration
        count_received(len(piece))
        return piece

    async def read(self, bytes_max: int = 0) -> bytes:
        """Returns the next piece, or b"" at the end. Raises InvalidArgument."""
        if self._encoding in _UNSUPPORTED:
            raise _unreadable(f"content encoding {self._encoding!r} is unsupported; use gzip")
        try:
            if self._encoding in COMPRESSIONS:
                return await self._inflated(bytes_max or _PIECE_BYTES)
            return await (self._content.read(bytes_max) if bytes_max else self._content.readany())
        except web.RequestPayloadError as error:
            raise _unreadable(error) from error
        except zlib.error as error:
            raise _unreadable(f"it is not valid {self._encoding}: {error}") from error

    async def _inflated(self, bytes_max: int) -> bytes:
        while self._overhead_bytes <= _OVERHEAD_BYTES_MAX and self._streams <= _STREAMS_MAX:
            await asyncio.sleep(0)  # a little input may give much work
            if not (self._input or self._may_have_output):
                self._input = await self._content.read(_PIECE_BYTES)
                if not self._input:
                    if self._inflater is not None:
                        raise _unreadable(f"its {self._encoding} stream is truncated")
                    return b""
            if piece := self._inflate(bytes_max):
                return piece
        raise _unreadable(f"most of its {self._encoding} data inflates to nothing")

    def _inflate(self, bytes_max: int) -> bytes:
        if self._inflater is None:
            # Some clients send `deflate` without zlib's header (RFC 1950, 2.2).
            deflate_bits = 15 if self._input[0] & 0xF == zlib.DEFLATED else -15
            self._inflater = zlib.decompressobj(deflate_bits if self._encoding == "deflate" else 31)
            self._streams += 1
        inflater = self._inflater
        piece = inflater.decompress(self._input, bytes_max)
        rest = inflater.unused_data if inflater.eof else inflater.unconsumed_tail
        self._overhead_bytes += len(self._input) - len(rest) - 2 * len(piece)
        self._input = rest
        self._may_have_output = len(piece) == bytes_max and not inflater.eof
        if inflater.eof:  # it would collect all further input
            self._inflater = None
        return piece


def _unreadable(why: object) -> InvalidArgument:
    return InvalidArgument(f"the request body can't be read: {why}")

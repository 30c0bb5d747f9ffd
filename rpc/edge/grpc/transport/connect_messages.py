"""Encodes and decodes the bodies of Connect calls: binary or JSON, in envelopes or plain."""

import asyncio
import base64
import json
import re
import struct
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from typing import Any

from aiohttp import web
from google.protobuf import json_format
from google.protobuf.message import DecodeError, Message

from quorepo.rpc.common import api_json
from quorepo.rpc.edge.grpc.calls.interceptor import HttpBody
from quorepo.rpc.edge.request.http_body import Body
from quorepo.storage.errors import InvalidArgument, LimitExceeded, Unavailable

# By whether the call streams. Plain JSON on a stream is our addition, for curl.
CONTENT_TYPES = {
    False: ("application/json", "application/proto"),
    True: ("application/json", "application/connect+json", "application/connect+proto"),
}
_MESSAGE_BYTES_MAX = 4 * 1024 * 1024  # as gRPC's
_BODY_BYTES_MAX = 6 * 1024 * 1024  # the same message in base64
_ANONYMOUS_BYTES_MAX = 256 * 1024
_ON_LOOP_BYTES_MAX = 4096  # about a millisecond of JSON
_READ_TIMEOUT_S = 60.0
_ANONYMOUS_TIMEOUT_S = 10.0
_PREFIX = struct.Struct(">BI")
_BASE64 = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")
_USE_TEXT = "to send names as plain text, add the header `Quorepo-Bytes: text`"
_NO_DOCUMENT = object()
# protobuf raises SystemError for a key with a lone surrogate, and OverflowError for 1e999.
_UNDECODABLE = (
    *(ValueError, DecodeError, json_format.ParseError),
    *(RecursionError, SystemError, OverflowError, TypeError),
)


def envelope(flags: int, data: bytes) -> bytes:
    """Encodes one frame of a Connect stream."""
    return _PREFIX.pack(flags, len(data)) + data


class Codec(HttpBody):
    """Decodes the requests and encodes the responses of one API call over HTTP.

    `hint` is text to append to the call's error message. `mistake` describes an error in the HTTP
    headers. That error is raised only at the first read of the body, so that the caller is
    authenticated first and the failed call is logged.
    """

    def __init__(self, request: web.Request, kind: Any, threads: Executor) -> None:
        self._request = request
        self._body = Body(request)
        self._kind = kind
        self._threads = threads
        self._is_json = request.content_type.endswith("json")
        self._is_text = "Quorepo-Bytes" in request.headers
        self._bytes_max = _BODY_BYTES_MAX
        self._held: Any = None
        # The rest of the last envelope or of the plain body, and its whole size.
        self._parts: Iterator[Any] = iter(())
        self._size: int | None = None
        self.is_framed = "connect+" in request.content_type
        self.hint = self.mistake = ""

    def document(self, message: Message) -> dict[str, Any]:
        """Converts a protobuf message to a dict in the JSON variant that the client chose:
        protobuf's canonical one, or quorepo's own.
        """
        return (api_json.to_document if self._is_text else json_format.MessageToDict)(message)

    async def encoded(self, kind: Any, answer: bytes) -> bytes:
        """Converts a serialized answer to JSON if the client uses JSON; else returns it as is."""

        def as_json() -> bytes:
            document = self.document(kind.FromString(answer))
            return json.dumps(document, ensure_ascii=False).encode() + b"\n"

        return await self._converted(len(answer), as_json) if self._is_json else answer

    async def first(self) -> Any:
        """Returns the first request message of an API call over HTTP, without consuming it. Returns
        None if the body is empty.
        """
        self._bytes_max = _ANONYMOUS_BYTES_MAX
        try:
            async with asyncio.timeout(_ANONYMOUS_TIMEOUT_S):
                self._held = await anext(self, None)
        except TimeoutError:
            raise Unavailable(f"no request arrived within {_ANONYMOUS_TIMEOUT_S:g} s") from None
        self._bytes_max = _BODY_BYTES_MAX
        return self._held

    async def __anext__(self) -> Any:
        if self.mistake:
            raise InvalidArgument(self.mistake)
        held, self._held = self._held, None
        if held is not None:
            return held
        try:
            while (part := next(self._parts, _NO_DOCUMENT)) is _NO_DOCUMENT:
                await self._read_parts()
            await asyncio.sleep(0)  # many small messages may have arrived: a turn for others
            message = await self._converted(self._size or 0, lambda: self._parsed(part))
        except _UNDECODABLE as error:
            why = str(error)[:500].encode(errors="backslashreplace").decode()
            raise InvalidArgument(f"the request can't be decoded: {why}") from None
        if message.ByteSize() > _MESSAGE_BYTES_MAX:
            raise self._too_large()
        return message

    async def _converted[T](self, size: int, convert: Callable[[], T]) -> T:
        if size <= _ON_LOOP_BYTES_MAX or not self._is_json:
            return convert()
        return await asyncio.get_running_loop().run_in_executor(self._threads, convert)

    async def _read_parts(self) -> None:
        """Reads the next envelope, or the plain body. Raises StopAsyncIteration at the end."""
        if self.is_framed:
            data = await self._enveloped()
        elif self._size is None:
            data = await self._read(self._bytes_max + 1)
        else:
            raise StopAsyncIteration
        if len(data) > self._bytes_max:
            raise self._too_large()
        self._size, parts = len(data), [data]
        if self._is_json:
            parts = await self._converted(len(data), lambda: api_json.documents_in(data))
        if self.is_framed and len(parts) != 1:
            raise InvalidArgument("an envelope must hold exactly one message")
        self._parts = iter(parts)

    async def _enveloped(self) -> bytes:
        if not (prefix := await self._read(_PREFIX.size)):
            raise StopAsyncIteration
        flags, size = _PREFIX.unpack(prefix.ljust(_PREFIX.size, b"\0"))
        is_gzip = self._request.headers.get("Connect-Content-Encoding", "").lower() == "gzip"
        if flags > is_gzip:
            raise InvalidArgument(
                f"the body is not a Connect envelope: its flags are {flags}, and only 0 is known, "
                "or 1 with `Connect-Content-Encoding: gzip`"
            )
        if size > self._bytes_max:
            raise self._too_large()
        data = await self._read(size)
        if len(prefix) + len(data) < _PREFIX.size + size:
            raise InvalidArgument("an envelope is truncated")
        if flags and data:  # a few bytes may take 20 ms
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._threads, _inflated, data, self._bytes_max)
        return data

    async def _read(self, size: int) -> bytes:
        """Reads `size` bytes, or fewer at the body's end."""
        data = bytearray()
        try:
            while len(data) < size:
                async with asyncio.timeout(_READ_TIMEOUT_S):
                    part = await self._body.read(min(size - len(data), 65536))
                if not part:
                    break
                data += part
        except TimeoutError:
            raise Unavailable(f"nothing was sent for {_READ_TIMEOUT_S:g} s") from None
        except ConnectionError:  # the client is gone, which is no failure of the node
            raise asyncio.CancelledError from None
        return bytes(data)

    def _too_large(self) -> LimitExceeded:
        why = "a message may have 4 MiB, and a body or an envelope 6 MiB"
        if self._bytes_max == _ANONYMOUS_BYTES_MAX:
            why = "with a token that only a callback may know, the first message may have 256 KiB"
        next_step = "push large content with git, or send it in the chunks of a stream"
        return LimitExceeded(why, limit="message size", next_step=next_step)

    def _parsed(self, document: Any) -> Any:
        """Parses a request. JSON refuses unknown fields: a misspelt one must not force a write."""
        if not self._is_json:
            return self._kind.FromString(document)
        if self._is_text or not isinstance(document, dict):
            return api_json.from_document(self._kind, document)
        self._prepare(self._kind.DESCRIPTOR, document)
        return json_format.ParseDict(document, self._kind())

    def _prepare(self, descriptor: Any, document: dict[str, Any]) -> None:
        """Preserves time zones and checks base64, as protobuf drops zones and bad characters."""
        api_json.fill_utc_offset(descriptor, document)
        for field in descriptor.fields:
            for key in {field.name, field.json_name} & document.keys():
                if isinstance(value := document[key], list):
                    document[key] = [self._prepared(field, one) for one in value]
                else:
                    document[key] = self._prepared(field, value)

    def _prepared(self, field: Any, value: Any) -> Any:
        if isinstance(value, dict) and field.message_type is not None:
            self._prepare(field.message_type, value)
        elif isinstance(value, str) and field.type == field.TYPE_BYTES:
            # protobuf uses the URL-safe decoder, which a Python after 3.15 lets drop these two.
            value = value.replace("+", "-").replace("/", "_")
            self._check_base64(field, value)
        return value

    def _check_base64(self, field: Any, value: str) -> None:
        if not _BASE64.fullmatch(value) or len(value.rstrip("=")) % 4 == 1:
            raise ValueError(f"{field.name} must be base64; {_USE_TEXT}")
        if api_json.is_text(field):
            try:
                base64.urlsafe_b64decode(value + "==").decode()
            except UnicodeDecodeError:  # `main` is valid base64, of three odd bytes
                self.hint = f" ({field.name} was read as base64; {_USE_TEXT})"


def _inflated(data: bytes, bytes_max: int) -> bytes:
    """Decompresses gzip data, and stops one byte beyond `bytes_max`."""
    inflater = zlib.decompressobj(16 + zlib.MAX_WBITS)
    try:
        data = inflater.decompress(data, bytes_max + 1)
    except zlib.error:
        raise InvalidArgument("a compressed envelope must be gzip") from None
    if len(data) <= bytes_max and (inflater.unused_data or not inflater.eof):
        raise InvalidArgument("a compressed envelope is truncated or has trailing data")
    return data

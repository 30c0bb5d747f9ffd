"""The messages in the bodies of Connect: binary or JSON, in envelopes or plain."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import struct
import zlib
from collections.abc import AsyncIterator
from typing import Any

from aiohttp import web
from google.protobuf import json_format
from google.protobuf.message import DecodeError

from quorepo.rpc.common import api_json
from quorepo.storage.errors import InvalidArgument, Unavailable

# By whether the call streams. Plain JSON on a stream is our addition, for curl.
CONTENT_TYPES = {
    False: ("application/json", "application/proto"),
    True: ("application/json", "application/connect+json", "application/connect+proto"),
}
_MESSAGE_BYTES_MAX = 4 * 1024 * 1024  # as gRPC's
_BODY_BYTES_MAX = 6 * 1024 * 1024  # the same message in base64
_READ_TIMEOUT_S = 60.0
_PREFIX = struct.Struct(">BI")
_BASE64 = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")
_USE_TEXT = "to send names as plain text, add the header `Quorepo-Bytes: text`"
_TOO_LARGE = "a message may have 4 MiB, and 6 MiB as JSON"


def envelope(flags: int, data: bytes) -> bytes:
    """One frame of a stream."""
    return _PREFIX.pack(flags, len(data)) + data


class Codec:
    """Reads and writes the messages of one request. `hint` belongs behind an error's message."""

    def __init__(self, request: web.Request, kind: Any) -> None:
        self._request = request
        self._kind = kind
        self._is_json = request.content_type.endswith("json")
        self._is_text = "Quorepo-Bytes" in request.headers
        self.is_framed = "connect+" in request.content_type
        self.hint = ""

    def encoded(self, kind: Any, answer: bytes) -> bytes:
        """A serialized answer in the client's form."""
        if not self._is_json:
            return answer
        convert = api_json.to_document if self._is_text else json_format.MessageToDict
        return json.dumps(convert(kind.FromString(answer)), ensure_ascii=False).encode() + b"\n"

    async def requests(self) -> AsyncIterator[Any]:
        """The messages of the body. Raises QuorepoError."""
        if not self.is_framed:
            for message in self._decoded(await self._read(_BODY_BYTES_MAX + 1)):
                yield message
            return
        while prefix := await self._read(_PREFIX.size):
            flags, size = _PREFIX.unpack(prefix.ljust(_PREFIX.size, b"\0"))
            if size > _BODY_BYTES_MAX:
                raise InvalidArgument(_TOO_LARGE)
            data = await self._read(size)
            if len(prefix) + len(data) < _PREFIX.size + size or flags > 1:
                raise InvalidArgument("an envelope is cut short or has unknown flags")
            for message in self._decoded(_inflated(data) if flags else data):
                yield message

    async def _read(self, size: int) -> bytes:
        """Fewer bytes only at the body's end. aiohttp has undone a Content-Encoding."""
        data = bytearray()
        try:
            while len(data) < size:
                async with asyncio.timeout(_READ_TIMEOUT_S):
                    part = await self._request.content.read(min(size - len(data), 65536))
                if not part:
                    break
                data += part
        except TimeoutError:
            raise Unavailable(f"nothing was sent for {_READ_TIMEOUT_S:g} s") from None
        except web.RequestPayloadError:
            raise InvalidArgument("the body is cut short or wrongly compressed") from None
        return bytes(data)

    def _decoded(self, data: bytes) -> Any:
        if len(data) > _BODY_BYTES_MAX:
            raise InvalidArgument(_TOO_LARGE)
        try:
            parts = api_json.documents_in(data) if self._is_json else [data]
            for part in parts:
                message = self._parsed(part) if self._is_json else self._kind.FromString(part)
                if message.ByteSize() > _MESSAGE_BYTES_MAX:
                    raise InvalidArgument(_TOO_LARGE)
                yield message
        except (ValueError, DecodeError, json_format.ParseError, RecursionError) as error:
            raise InvalidArgument(f"the request can't be decoded: {error}") from None

    def _parsed(self, document: Any) -> Any:
        """Both parsers refuse unknown fields: a misspelt condition must not force a write."""
        if self._is_text or not isinstance(document, dict):
            return api_json.from_document(self._kind, document)
        self._check_bytes(self._kind.DESCRIPTOR, document)
        return json_format.ParseDict(document, self._kind())

    def _check_bytes(self, descriptor: Any, document: dict[str, Any]) -> None:
        """protobuf's parser skips characters that are not base64, and so would store garbage."""
        for field in descriptor.fields:
            for key in {field.name, field.json_name} & document.keys():
                for one in document[key] if isinstance(document[key], list) else [document[key]]:
                    if isinstance(one, dict) and field.message_type is not None:
                        self._check_bytes(field.message_type, one)
                    elif isinstance(one, str) and field.type == field.TYPE_BYTES:
                        self._check_base64(field, one)

    def _check_base64(self, field: Any, value: str) -> None:
        if not _BASE64.fullmatch(value) or len(value.rstrip("=")) % 4 == 1:
            raise ValueError(f"{field.name} must be base64; {_USE_TEXT}")
        if api_json.is_text(field):
            try:
                base64.urlsafe_b64decode(value + "==").decode()
            except UnicodeDecodeError:  # `main` is valid base64, of three odd bytes
                self.hint = f" ({field.name} was read as base64; {_USE_TEXT})"


def _inflated(data: bytes) -> bytes:
    inflater = zlib.decompressobj(16 + zlib.MAX_WBITS)
    try:
        data = inflater.decompress(data, _BODY_BYTES_MAX + 1)
    except zlib.error:
        raise InvalidArgument("a compressed envelope must be gzip") from None
    if not inflater.eof:
        raise InvalidArgument(f"a compressed envelope is cut short or too large: {_TOO_LARGE}")
    return data

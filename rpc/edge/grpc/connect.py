"""The API on the HTTP port, by the Connect protocol (connectrpc.com/docs/protocol).

Owns the framing. Must not name a method or check a right: each call runs gRPC's wrapped handler.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import json
import time
from collections.abc import AsyncIterator, Iterable
from typing import Any, NoReturn

import grpc
import grpc.aio
from aiohttp import web
from google.rpc import status_pb2

from quorepo.rpc.common.methods import Method, all_methods
from quorepo.rpc.edge.grpc import openapi
from quorepo.rpc.edge.grpc.connect_messages import CONTENT_TYPES, Codec, envelope
from quorepo.rpc.edge.grpc.error_status import to_status
from quorepo.rpc.edge.grpc.interceptor import Methods
from quorepo.storage.errors import InvalidArgument, QuorepoError, Unauthenticated

# By the number of gRPC's code.
_HTTP_STATUS = (200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401)
_CODE_NAMES = {code.value[0]: code.name.lower() for code in grpc.StatusCode} | {1: "canceled"}
_TIMEOUT_DIGITS_MAX = 10
_END_OF_STREAM = 2


def connect_routes(methods: Methods) -> list[web.RouteDef]:
    """One POST for each call but the two-way streams. No URL of git or of a page takes a POST at
    these paths."""
    served = [
        method
        for method in all_methods()
        if not (method.descriptor.client_streaming and method.descriptor.server_streaming)
    ]
    described = json.dumps(openapi.document(served))

    async def describe(_request: web.Request) -> web.Response:
        return web.json_response(text=described)

    posts = [web.post(one.path, functools.partial(_serve, methods, one)) for one in served]
    # With a colon, so that the URL is no repository's page.
    return [web.get("/quorepo.v1:openapi.json", describe), *posts]


async def _serve(methods: Methods, method: Method, request: web.Request) -> web.StreamResponse:
    streams = method.descriptor.client_streaming or method.descriptor.server_streaming
    # A form of another site can send none of these types.
    if request.content_type not in CONTENT_TYPES[streams]:
        return web.Response(status=415, headers={"Accept-Post": ", ".join(CONTENT_TYPES[streams])})
    call = _Call(request, method)
    try:
        async with asyncio.timeout(call.check_headers()):
            # A task of its own, as in gRPC: the record of a change belongs to the task.
            await asyncio.create_task(call.run(methods.handler(method.path)))
    except grpc.aio.AbortError:
        pass  # `abort` has kept the status
    except QuorepoError as error:
        call.status = to_status(error)
    except TimeoutError:
        call.status = status_pb2.Status(
            code=grpc.StatusCode.DEADLINE_EXCEEDED.value[0],
            message="Connect-Timeout-Ms has passed; a change may still take effect",
        )
    return await call.end()


class _Call:
    """One request. The interceptor and the services take it for gRPC's context."""

    def __init__(self, request: web.Request, method: Method) -> None:
        self._request = request
        self._method = method
        self._codec = Codec(request, method.request)
        self._deadline: float | None = None
        self._trailers: dict[str, str] = {}
        self._stream: web.StreamResponse | None = None
        self._answer = b""
        self.status = status_pb2.Status()

    def check_headers(self) -> float | None:
        """Returns the seconds that the client waits. Raises QuorepoError."""
        headers = self._request.headers
        # A browser adds a Basic credential by itself.
        if not headers.get("Authorization", "Bearer ").lower().startswith("bearer "):
            raise Unauthenticated("the API takes only `Authorization: Bearer TOKEN`")
        if headers.get("Quorepo-Bytes", "text") != "text":
            raise InvalidArgument("the header Quorepo-Bytes can only be `text`")
        if (timeout := headers.get("Connect-Timeout-Ms")) is None:
            return None
        if not (timeout.isascii() and timeout.isdigit() and len(timeout) <= _TIMEOUT_DIGITS_MAX):
            raise InvalidArgument("Connect-Timeout-Ms must be a number of at most 10 digits")
        self._deadline = time.monotonic() + int(timeout) / 1000
        return self.time_remaining()

    async def run(self, handler: Any) -> None:
        """Runs the wrapped handler of the method."""
        sent: Any = self._codec.requests()
        if not handler.request_streaming:
            sent = await _only(sent)
        if handler.response_streaming:
            await handler.unary_stream(sent, self)
            return
        answer = await (handler.unary_unary or handler.stream_unary)(sent, self)
        if self._codec.is_framed:
            await self.write(answer)
        else:
            self._answer = self._codec.encoded(self._method.response, answer)

    async def end(self) -> web.StreamResponse:
        """Sends the answer, the error, or the end of the stream."""
        error = self._error() if self.status.code else None
        if self._stream is None and not self._codec.is_framed:
            return web.Response(
                status=_HTTP_STATUS[self.status.code],
                body=json.dumps(error).encode() if error else self._answer,
                content_type="application/json" if error else self._request.content_type,
                headers={f"Trailer-{key}": value for key, value in self._trailers.items()},
            )
        last: dict[str, Any] = {"error": error} if error else {}
        stream = await self._started()
        if self._codec.is_framed:
            last["metadata"] = {key: [value] for key, value in self._trailers.items()}
            await stream.write(envelope(_END_OF_STREAM, json.dumps(last).encode()))
        elif error:
            await stream.write(json.dumps(last).encode() + b"\n")
            if self._request.transport is not None:
                self._request.transport.close()  # without the last chunk, so that curl fails
        return stream

    def _error(self) -> dict[str, Any]:
        details = [
            {"type": one.TypeName(), "value": base64.b64encode(one.value).decode().rstrip("=")}
            for one in self.status.details
        ]
        message = self.status.message + self._codec.hint
        return {"code": _CODE_NAMES[self.status.code], "message": message, "details": details}

    async def _started(self) -> web.StreamResponse:
        if self._stream is None:
            kind = self._request.content_type if self._codec.is_framed else "application/x-ndjson"
            self._stream = web.StreamResponse(headers={"Content-Type": kind})
            await self._stream.prepare(self._request)
        return self._stream

    # ---- gRPC's context

    def peer(self) -> str:
        return self._request.remote or ""

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return [(key.lower(), value) for key, value in self._request.headers.items()]

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else self._deadline - time.monotonic()

    def set_trailing_metadata(self, metadata: Iterable[tuple[str, str]]) -> None:
        self._trailers = dict(metadata)

    async def write(self, answer: bytes) -> None:
        data = self._codec.encoded(self._method.response, answer)
        try:
            stream = await self._started()
            await stream.write(envelope(0, data) if self._codec.is_framed else data)
        except ConnectionError:  # the client is gone, which is no failure of the node
            raise asyncio.CancelledError from None

    async def abort(
        self, code: grpc.StatusCode, details: str, trailing_metadata: Any = ()
    ) -> NoReturn:
        self.status = status_pb2.Status(code=code.value[0], message=details)
        for _key, rich_status in trailing_metadata:
            self.status.ParseFromString(rich_status)
        raise grpc.aio.AbortError


async def _only(requests: AsyncIterator[Any]) -> Any:
    first = await anext(requests, None)
    if first is None or await anext(requests, None) is not None:
        raise InvalidArgument("this call takes exactly one message")
    return first

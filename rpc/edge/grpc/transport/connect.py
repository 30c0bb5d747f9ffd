"""The API on the HTTP port, by the Connect protocol (connectrpc.com/docs/protocol).

Owns the framing. Must not name a method or check a right: each call runs gRPC's wrapped handler.
"""

import asyncio
import base64
import functools
import json
import time
from collections.abc import Iterable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any, NoReturn

import grpc
import grpc.aio
from aiohttp import web
from google.rpc import status_pb2

from quorepo.cluster.state.levels import LEVEL
from quorepo.rpc.common.methods import Method, all_methods
from quorepo.rpc.common.option_levels import paths_up_to
from quorepo.rpc.edge.grpc.calls.interceptor import Methods
from quorepo.rpc.edge.grpc.transport import openapi
from quorepo.rpc.edge.grpc.transport.connect_messages import CONTENT_TYPES, Codec, envelope
from quorepo.rpc.edge.request.http_keys import ANSWERED_READ
from quorepo.rpc.edge.request.http_streams import stream_refusal

# By the number of gRPC's code.
_HTTP_STATUS = (200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401)
_CODE_NAMES = {code.value[0]: code.name.lower() for code in grpc.StatusCode} | {1: "canceled"}
_TIMEOUT_DIGITS_MAX = 10
_END_OF_STREAM = 2
# No URL of git, of LFS or of a page takes a POST at such a path. A mistyped call matches too.
_CALL_PATH = r"/{call:quorepo\.v1\.[A-Za-z]+/[A-Za-z0-9]+/?}"
_OPENAPI_PATH = "/quorepo.v1:openapi.json"
_METADATA = ("authorization", "traceparent")  # no cookie, and nothing that nodes tell each other
_JSON_THREADS = 2  # each busy thread keeps the interpreter from the loop for 5 ms at a time
_OFF = "this node serves no API on its HTTP port: set api.over_http = true, or use gRPC"


def connect_routes(methods: Methods | None) -> list[web.RouteDef]:
    """Returns the Connect routes, which serve every call but the two-way streams by POST. Without
    `methods` they answer that the node serves no calls."""
    served = [
        method
        for method in all_methods()
        if not (method.descriptor.client_streaming and method.descriptor.server_streaming)
    ]
    by_path = {path: method for method in served for path in paths_up_to(method.path, LEVEL)}
    threads = ThreadPoolExecutor(_JSON_THREADS, "json")

    async def post(request: web.Request) -> web.StreamResponse:
        if methods is None:
            return _unimplemented(request, _OFF)
        if (method := by_path.get(request.path)) is None:
            why = "this node has no such call, or it is a two-way stream, which needs gRPC"
            return _unimplemented(request, f"{request.path[1:200]}: {why}")
        return _refusal(request, method) or await _Call(request, method, threads).serve(methods)

    @functools.cache
    def described() -> str:
        return json.dumps(openapi.document(served))

    async def describe(_request: web.Request) -> web.Response:
        return web.json_response(text=described())

    routes = [web.post(_CALL_PATH, post)]
    return routes if methods is None else [*routes, web.get(_OPENAPI_PATH, describe)]


def _refusal(request: web.Request, method: Method) -> web.Response | None:
    """Returns the error response for an unsupported content type or encoding; else None."""
    types = CONTENT_TYPES[method.descriptor.client_streaming or method.descriptor.server_streaming]
    if request.content_type not in types:  # a form of another site can send none of them
        text = f"the Content-Type must be {' or '.join(types)}\n"
        return web.Response(status=415, text=text, headers={"Accept-Post": ", ".join(types)})
    for header in ("Content-Encoding", "Connect-Content-Encoding"):
        if request.headers.get(header, "identity").lower() not in ("identity", "gzip"):
            return _unimplemented(request, f"{header} must be gzip or identity")
    return None


def _unimplemented(request: web.Request, message: str) -> web.Response:
    error = {"code": "unimplemented", "message": message}
    if not request.content_type.startswith("application/connect+"):
        return web.json_response(error, status=501)
    end = envelope(_END_OF_STREAM, json.dumps({"error": error}).encode())
    return web.Response(body=end, content_type=request.content_type)


class _Call:
    """One API call over HTTP. The interceptor and the services use it as their gRPC context."""

    def __init__(self, request: web.Request, method: Method, threads: Executor) -> None:
        self._request = request
        self._method = method
        self._codec = Codec(request, method.request, threads)
        self._deadline: float | None = None
        self._trailers: dict[str, str] = {}
        self._stream: web.StreamResponse | None = None
        self._answer = b""
        self._status = status_pb2.Status()
        self._has_ended = False

    async def serve(self, methods: Methods) -> web.StreamResponse:
        """Runs the call to its end, or until aiohttp cancels it because the client is gone."""
        self._codec.mistake = self._read_headers()
        try:
            async with asyncio.timeout(self.time_remaining()):
                # A task of its own, as in gRPC: the record of a change belongs to the task.
                await asyncio.create_task(self._run(methods.handler(self._method.path)))
        except grpc.aio.AbortError:
            pass  # `abort` has kept the status
        except TimeoutError:
            advice = "; the change may still take effect: retry with the same request id"
            self._status = status_pb2.Status(
                code=grpc.StatusCode.DEADLINE_EXCEEDED.value[0],
                message=f"Connect-Timeout-Ms has passed{advice if self._method.changes else ''}",
            )
        finally:
            self._has_ended = True
        self._request[ANSWERED_READ] = not (self._status.code or self._method.changes)
        return await self._end()

    def _read_headers(self) -> str:
        """Notes the deadline. Returns the client's mistake, if there is one."""
        request, headers = self._request, self._request.headers
        if (timeout := headers.get("Connect-Timeout-Ms")) is not None:
            if not (timeout.isascii() and timeout.isdigit()) or len(timeout) > _TIMEOUT_DIGITS_MAX:
                return "Connect-Timeout-Ms must be a number of at most 10 digits"
            self._deadline = time.monotonic() + int(timeout) / 1000
        if headers.get("Connect-Protocol-Version", "1") != "1":
            return "Connect-Protocol-Version can only be 1"
        if headers.get("Quorepo-Bytes", "text") != "text":
            return "the header Quorepo-Bytes can only be `text`"
        is_plain_stream = self._method.descriptor.server_streaming and not self._codec.is_framed
        return stream_refusal(request) if is_plain_stream else ""

    async def _run(self, handler: Any) -> None:
        if handler.response_streaming:
            await handler.unary_stream(self._codec, self)
            return
        answer = await (handler.unary_unary or handler.stream_unary)(self._codec, self)
        if self._codec.is_framed:
            await self.write(answer)
        else:
            self._answer = await self._codec.encoded(self._method.response, answer)

    async def _end(self) -> web.StreamResponse:
        """Sends the answer, the error, or the end of the stream."""
        error = self._error() if self._status.code else None
        if self._stream is None and not self._codec.is_framed:
            headers = self._trailer_headers()
            if (status := _HTTP_STATUS[self._status.code]) == web.HTTPUnauthorized.status_code:
                headers["WWW-Authenticate"] = "Bearer"
            return web.Response(
                status=status,
                body=json.dumps(error).encode() + b"\n" if error else self._answer,
                content_type="application/json" if error else self._request.content_type,
                headers=headers,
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
        details = []
        for one in self._status.details:
            value, debug = base64.b64encode(one.value).decode(), self._codec.document(one)
            del debug["@type"]
            details.append({"type": one.TypeName(), "value": value.rstrip("="), "debug": debug})
        message = self._status.message + self._codec.hint
        return {"code": _CODE_NAMES[self._status.code], "message": message, "details": details}

    def _trailer_headers(self) -> dict[str, str]:
        return {f"Trailer-{key}": value for key, value in self._trailers.items()}

    async def _started(self) -> web.StreamResponse:
        if self._stream is None:
            kind = self._request.content_type if self._codec.is_framed else "application/x-ndjson"
            self._stream = web.StreamResponse(headers={"Content-Type": kind})
            if not self._codec.is_framed:  # such a stream has no other place for them
                self._stream.headers.update(self._trailer_headers())
            await self._stream.prepare(self._request)
        return self._stream

    # ---- gRPC's context

    def peer(self) -> str:
        return self._request.remote or ""

    def invocation_metadata(self) -> list[tuple[str, str]]:
        headers = self._request.headers
        return [(key, headers[key]) for key in _METADATA if key in headers]

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else self._deadline - time.monotonic()

    def set_trailing_metadata(self, metadata: Iterable[tuple[str, str]]) -> None:
        self._trailers = dict(metadata)

    async def write(self, answer: bytes) -> None:
        data = await self._codec.encoded(self._method.response, answer)
        if self._has_ended:  # the interceptor shields the first write from a timeout
            return
        try:
            stream = await self._started()
            await stream.write(envelope(0, data) if self._codec.is_framed else data)
            await asyncio.sleep(0)  # `write` waits only for a client that is behind
        except ConnectionError:  # the client is gone, which is no failure of the node
            raise asyncio.CancelledError from None

    async def abort(
        self, code: grpc.StatusCode, details: str, trailing_metadata: Any = ()
    ) -> NoReturn:
        self._status = status_pb2.Status(code=code.value[0], message=details)
        for _key, rich_status in trailing_metadata:
            self._status.ParseFromString(rich_status)
        raise grpc.aio.AbortError

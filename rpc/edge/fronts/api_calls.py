"""Forwards read-only gRPC calls from the edge (`CallForwarder`) to the front processes
(`ForwardedCalls`).

gRPC's library cannot adopt a connection, and one connection carries all calls of a client. So the
edge keeps the port, and passes each read on without decoding it. The front authenticates, limits
and audits the call, with the same wrapped handler that the edge has.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import time
from collections.abc import Iterable
from typing import Any, NoReturn

import grpc
import grpc.aio

from quorepo.rpc.common.methods import Method
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.link import Call, Handlers, LinkClosed
from quorepo.rpc.edge.fronts.pool import ConnectedFront, Fronts
from quorepo.rpc.edge.fronts.routing import can_authenticate, front_methods
from quorepo.rpc.edge.grpc.calls.error_status import Context, abort
from quorepo.rpc.edge.grpc.calls.interceptor import Methods, send_headers, write_message
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.phases import current_phases
from quorepo.storage.errors import QuorepoError

# Passing one of these on would take about as long as answering it.
_LOOKUPS = frozenset({"GetRef", "CheckRefExists", "GetDefaultBranch"})
_REQUEST_BYTES_MAX = 256 * 1024  # larger ones would pile up in the link to a front that hangs
_PART_BYTES = 256 * 1024  # a stream's handler waits once it has written this much ahead
_MESSAGE_BYTES_MIN = 1024  # what a message counts for, so that tiny ones are bounded too


@dataclasses.dataclass(eq=False, repr=False)
class CallForwarder:
    """Passes the edge's gRPC reads to the fronts.

    A read changes nothing, so the edge serves it if a front fails before the first message.
    """

    fronts: Fronts
    methods: Methods
    stopping: asyncio.Event
    metrics: EdgeMetrics
    config: NodeConfig

    def __post_init__(self) -> None:
        self._numbers = itertools.count()

    def handlers(self) -> dict[str, Any]:
        """Returns the gRPC handlers that forward read-only calls to the fronts, by full method
        name.
        """
        return {
            path: self._handler(method)
            for path, method in front_methods().items()
            if method.descriptor.name not in _LOOKUPS
        }

    def _handler(self, method: Method) -> Any:
        own = self.methods.handler(method.path)

        async def call(request: bytes, context: Context) -> Any:
            may_pass = len(request) <= _REQUEST_BYTES_MAX and not self.stopping.is_set()
            if may_pass and (front := self.fronts.least_busy()):
                last = await self._pass(front, method, request, context)
                if last is not None:
                    await _set_status(context, last)
                    return None if own.response_streaming else last.messages[0]
            serve = own.unary_unary or own.unary_stream
            return await serve(own.request_deserializer(request), context)

        if own.response_streaming:
            return grpc.unary_stream_rpc_method_handler(call)
        return grpc.unary_unary_rpc_method_handler(call)

    async def _pass(
        self, front: ConnectedFront, method: Method, request: bytes, context: Context
    ) -> messages.CallPart | None:
        """Runs a call in a front, and sends a stream's messages. Returns the last part of the
        answer, or None if nothing was sent and the edge must serve the call."""
        left_s = context.time_remaining()
        asked = messages.RunCall(
            number=next(self._numbers),
            path=method.path,
            request=request,
            metadata=[(k, v) for k, v in context.invocation_metadata() or () if isinstance(v, str)],
            peer=context.peer(),
            deadline=None if left_s is None else time.monotonic() + left_s,
        )

        is_stream = method.descriptor.server_streaming
        part = None
        try:
            # The client has received nothing yet, so the edge can take over from a dead front.
            with contextlib.suppress(LinkClosed):
                part = await front.work(asked)
            if part is not None and part.headers:
                await send_headers(context, part.headers)

            while is_stream and part is not None:
                for message in part.messages:
                    self.methods.note_message(message)
                    await write_message(context, message)
                if part.code:  # only the last part has a status
                    break
                part = await front.work(messages.ContinueCall(asked.number))
            return part
        except QuorepoError as error:  # the front has ended, or the client reads nothing
            if isinstance(error, LinkClosed):  # otherwise the front counts the call
                self.metrics.errors.labels(error.reason).inc()
            await abort(context, error, self.config)
        finally:
            # The front keeps an unfinished stream's handler running until it is told to stop.
            if is_stream and (part is None or not part.code):
                front.link.notify(messages.DropCall(asked.number))


async def _set_status(context: Context, last: messages.CallPart) -> None:
    trailers = tuple(last.trailers)
    if last.code != grpc.StatusCode.OK.name:
        await context.abort(grpc.StatusCode[last.code], last.details, trailers)
    if trailers:
        context.set_trailing_metadata(trailers)


@dataclasses.dataclass(eq=False, repr=False)
class ForwardedCalls:
    """Serves in a front the gRPC calls that the edge passes on."""

    logins: Logins
    methods: Methods

    def __post_init__(self) -> None:
        self._streams: dict[int, _ForwardedCall] = {}
        self.handlers: Handlers = {
            messages.RunCall: self._run,
            messages.ContinueCall: self._continue,
            messages.DropCall: self._drop,
        }

    async def _run(self, asked: messages.RunCall, call: Call) -> messages.CallPart | None:
        current_phases.set(())  # the request belongs to this process
        if not await can_authenticate(self.logins, dict(asked.metadata).get("authorization")):
            return None
        handler = self.methods.handler(asked.path)
        passed = _ForwardedCall(asked)
        if not handler.response_streaming:
            await passed.run(handler)
            return passed.part
        self._streams[asked.number] = passed
        passed.start(handler)
        return await self._continue(messages.ContinueCall(asked.number), call)

    async def _continue(self, asked: messages.ContinueCall, _call: Call) -> messages.CallPart:
        part = await self._streams[asked.number].next_part()
        if part.code:
            del self._streams[asked.number]
        return part

    async def _drop(self, asked: messages.DropCall, _call: Call) -> None:
        if passed := self._streams.pop(asked.number, None):
            passed.task.cancel()


class _ForwardedCall:
    """One gRPC call that the edge has forwarded to this front. The interceptor and the services use
    it as their gRPC context.
    """

    buffers_writes = True

    def __init__(self, asked: messages.RunCall) -> None:
        self._asked = asked
        self.part = messages.CallPart()  # what the edge has not taken yet
        self._part_bytes = 0
        self._trailers: Iterable[tuple[str, Any]] = ()

    async def run(self, handler: Any) -> None:
        """Runs the handler, and puts the status into `part`."""
        request = handler.request_deserializer(self._asked.request)
        with contextlib.suppress(grpc.aio.AbortError):  # `abort` has kept the status
            if handler.response_streaming:
                await handler.unary_stream(request, self)
            else:
                self.part.messages.append(await handler.unary_unary(request, self))
            self.part.code = grpc.StatusCode.OK.name
        self.part.trailers = list(self._trailers)

    def start(self, handler: Any) -> None:
        """Runs a stream's handler in a task, so that it works while the edge sends a part."""
        self._has_news = asyncio.Event()
        self._was_taken = asyncio.Event()
        self.task = asyncio.create_task(self.run(handler))
        self.task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            # A task keeps its CancelledError until it is retrieved. The error's frames refer to
            # this call, and that cycle would keep their buffers.
            with contextlib.suppress(asyncio.CancelledError):
                task.result()
        self._has_news.set()

    async def next_part(self) -> messages.CallPart:
        """Returns what a stream has written, as soon as its handler waits for anything or ends."""
        if not (self.part.messages or self.task.done()):
            self._has_news.clear()
            await self._has_news.wait()
        if self.task.done():
            self.task.result()  # a handler that ended without a status must not look complete
        part = self.part
        self.part = messages.CallPart()
        self._part_bytes = 0
        self._was_taken.set()
        return part

    # ---- gRPC's context

    def peer(self) -> str:
        return self._asked.peer

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return self._asked.metadata

    def time_remaining(self) -> float | None:
        deadline = self._asked.deadline
        return None if deadline is None else deadline - time.monotonic()

    def set_trailing_metadata(self, metadata: Iterable[tuple[str, str]]) -> None:
        self._trailers = metadata

    async def send_initial_metadata(self, metadata: Iterable[tuple[str, str]]) -> None:
        self.part.headers = list(metadata)

    async def write(self, message: bytes) -> None:
        self.part.messages.append(message)
        self._part_bytes += max(len(message), _MESSAGE_BYTES_MIN)
        self._has_news.set()
        if self._part_bytes >= _PART_BYTES:
            self._was_taken.clear()
            await self._was_taken.wait()

    async def abort(
        self, code: grpc.StatusCode, details: str, trailing_metadata: Any = ()
    ) -> NoReturn:
        self.part.code = code.name
        self.part.details = details
        self._trailers = trailing_metadata or self._trailers
        raise grpc.aio.AbortError

"""A faster transport than gRPC for the frequent calls from edge to core.

Every request needs a read index or a proposal, and even an idle edge keeps asking and reporting.
gRPC costs several times as much time and CPU for each (`bench.core_calls`). This module has the
frames and both ends of the socket. It uses the messages, servicer and errors of the gRPC service.

    frame    bytes that follow u32, number of the call u32, kind u8, body
    kind     of a request: which of METHODS; of an answer: 0, or the gRPC status code of an error,
             whose text is the body; or 255: the answer waits for a transfer, so wait longer

Calls are never cancelled on the wire, because every request carries its own deadline. A broken
connection ends its calls with UNAVAILABLE, and their outcome is unknown.
"""

import asyncio
import contextlib
import contextvars
import itertools
import logging
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NoReturn, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from quorepo.internal.v1 import core_pb2

log = logging.getLogger(__name__)

NEXT_STEP_KEY = "next-step-bin"  # in the trailing metadata of a call that the core refuses
NO_MAJORITY_STEP = "quorepo cluster health"  # what to do where no leader answers
AWAITS_COPY = "the leader waits for a voter that is still copying earlier writes"
BEHIND = "the leader answers, but this node has not caught up with the latest writes"
AWAITS_EVICTION = "this node waits for a slow eviction from its disk to cold storage"
MESSAGE_BYTES_MAX: Final = 16 * 1024 * 1024
# A proposal with a shorter timeout has its client's deadline, and does not wait for transfers.
PATIENT_S_MIN: Final = 8.0
CATCH_UP_S_MAX: Final = 1800.0  # how long a request waits for a replica that makes progress
_EXTEND: Final = 255
_EXTENSION_S: Final = 6.0
_HEADER: Final = struct.Struct(">LLB")
_LENGTH_BYTES: Final = 4
_RECONNECT_S: Final = 0.05
_FLUSH_S: Final = 1.0
_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
# A method's position is its number on the wire, so only append.
METHODS: Final = (
    ("ReadIndex", core_pb2.CoreReadIndexRequest, core_pb2.CoreReadIndexResponse),
    ("Propose", core_pb2.ProposeRequest, core_pb2.ProposeResponse),
    ("ProposeMany", core_pb2.ProposeManyRequest, core_pb2.ProposeManyResponse),
    ("ReplicateLfsFiles", core_pb2.ReplicateLfsFilesRequest, core_pb2.ReplicateLfsResponse),
    ("ReplicateUpload", core_pb2.ReplicateUploadRequest, core_pb2.ReplicateLfsResponse),
    ("GetStatus", core_pb2.CoreStatusRequest, core_pb2.CoreStatus),
    ("ReportAccess", core_pb2.ReportAccessRequest, core_pb2.ReportAccessResponse),
    ("Load", core_pb2.LoadRequest, core_pb2.LoadResponse),
)
_NUMBERS: Final[dict[type, int]] = {asked: number for number, (_, asked, _) in enumerate(METHODS)}


def _path(socket_path: Path | str) -> str:
    """Returns the path of the socket for these calls, next to the gRPC service's socket."""
    return str(Path(socket_path).with_suffix(".calls"))


class _Frames(asyncio.Protocol):
    """Sends and parses length-prefixed frames on the socket between edge and core."""

    body_bytes_max = MESSAGE_BYTES_MAX

    def __init__(self) -> None:
        self._received = bytearray()
        self._lost = asyncio.Event()
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass

    def connection_lost(self, error: Exception | None) -> None:
        self._lost.set()

    @property
    def is_lost(self) -> bool:
        """Whether the connection has ended."""
        return self._lost.is_set()

    async def close(self) -> None:
        """Flushes the frames already sent, and closes the connection."""
        if self.transport is None:
            return
        self.transport.close()
        try:
            async with asyncio.timeout(_FLUSH_S):
                await self._lost.wait()
        except TimeoutError:
            self.transport.abort()
            await self._lost.wait()

    def frames(self, data: bytes) -> Iterator[tuple[int, int, bytes]]:
        """Yields call, kind and body of each frame that `data` completes. Read it to its end."""
        self._received += data
        received, start = self._received, 0
        while len(received) - start >= _HEADER.size:
            size, call, kind = _HEADER.unpack_from(received, start)
            if size > self.body_bytes_max + _HEADER.size:
                log.error("received an invalid frame on the core's socket")
                assert self.transport is not None
                self.transport.abort()
                return
            end = start + _LENGTH_BYTES + size
            if end > len(received):
                break
            yield call, kind, bytes(received[start + _HEADER.size : end])
            start = end
        del received[:start]

    def send(self, call: int, kind: int, body: bytes) -> None:
        """Sends a frame; it is lost when the connection is."""
        assert self.transport is not None
        if not self.transport.is_closing():  # uvloop raises
            size = _HEADER.size - _LENGTH_BYTES + len(body)
            self.transport.write(_HEADER.pack(size, call, kind) + body)


# ---- the core's end


_extend: contextvars.ContextVar[Callable[[], None]] = contextvars.ContextVar("extend")


def extend_call() -> None:
    """Extends the deadline of the edge's call that the current task is handling, if any."""
    _extend.get(lambda: None)()


class _AbortedError(Exception):
    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(details)
        self.code = code


class _Context:
    """Stands in for gRPC's call context, with only the part that the servicer uses."""

    async def abort(self, code: grpc.StatusCode, details: str = "") -> NoReturn:
        raise _AbortedError(code, details)


class _Session(_Frames):
    """The core's side of a connection: it answers the calls of one edge."""

    def __init__(self, servicer: Any, tasks: set[asyncio.Task[None]]) -> None:
        super().__init__()
        self._servicer = servicer
        self._tasks = tasks

    def data_received(self, data: bytes) -> None:
        for call, kind, body in self.frames(data):
            task = asyncio.get_running_loop().create_task(self._answer(call, kind, body))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _answer(self, call: int, kind: int, body: bytes) -> None:
        code, answer = 0, b""
        _extend.set(lambda: self.send(call, _EXTEND, b""))
        try:
            name, request, _ = METHODS[kind]
            method = getattr(self._servicer, name)
            answer = (await method(request.FromString(body), _Context())).SerializeToString()
        except _AbortedError as error:
            code, answer = error.code.value[0], str(error).encode()
        except (DecodeError, IndexError) as error:
            code, answer = grpc.StatusCode.UNIMPLEMENTED.value[0], repr(error).encode()
        except Exception as error:  # as gRPC does: the caller can't tell what happened
            log.exception("a call of the edge failed")
            code, answer = grpc.StatusCode.UNKNOWN.value[0], repr(error).encode()
        self.send(call, code, answer)


async def serve_calls(
    servicer: Any, socket_path: Path, stack: contextlib.AsyncExitStack, grace_s: float
) -> None:
    """Serves the edge's frequent calls to the core without gRPC, on a Unix socket next to
    `socket_path`, until `stack` closes. Running calls then get `grace_s` to finish.
    """
    tasks: set[asyncio.Task[None]] = set()
    loop = asyncio.get_running_loop()
    sessions: list[_Session] = []

    def session() -> _Session:
        sessions[:] = [old for old in sessions if not old.is_lost]
        sessions.append(_Session(servicer, tasks))
        return sessions[-1]

    server = await loop.create_unix_server(session, _path(socket_path))

    async def stop() -> None:
        server.close()
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=grace_s)
            for task in late:
                task.cancel()
        for old in sessions:
            await old.close()

    stack.push_async_callback(stop)


# ---- the edge's end


class _Connection(_Frames):
    # An answer may repeat every ref name of every refused command in the call.
    body_bytes_max = 16 * MESSAGE_BYTES_MAX

    def __init__(self) -> None:
        super().__init__()
        self.waiting: dict[int, asyncio.Future[tuple[int, bytes]]] = {}
        self.timeouts: dict[int, asyncio.Timeout] = {}

    def data_received(self, data: bytes) -> None:
        for call, kind, body in self.frames(data):
            if kind == _EXTEND:
                if (timeout := self.timeouts.get(call)) and not timeout.expired():
                    later = asyncio.get_running_loop().time() + _EXTENSION_S
                    timeout.reschedule(max(later, timeout.when() or 0))
            elif (answer := self.waiting.pop(call, None)) and not answer.done():
                answer.set_result((kind, body))

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        lost = (grpc.StatusCode.UNAVAILABLE.value[0], b"the connection to the core was lost")
        for answer in self.waiting.values():
            if not answer.done():
                answer.set_result(lost)
        self.waiting.clear()


class CoreCalls:
    """The edge's client for its frequent calls to the core (`METHODS`), which bypass gRPC.

    Use it from one event loop.
    """

    def __init__(self, socket_path: Path | str) -> None:
        """Sets up the client without connecting. `socket_path` is the gRPC service's socket."""
        self._path = _path(socket_path)
        self._connection: _Connection | None = None
        self._connecting = asyncio.Lock()
        self._numbers = itertools.count()

    async def close(self) -> None:
        """Closes the connection, which fails the pending calls."""
        if self._connection is not None:
            await self._connection.close()

    @property
    def is_connected(self) -> bool:
        """Whether the connection to the core is open."""
        return self._connection is not None and not self._connection.is_lost

    async def connected(self) -> None:
        """Waits until the connection to the core is open, without a timeout."""
        async with self._connecting:
            while not self.is_connected:
                try:
                    _, self._connection = await asyncio.get_running_loop().create_unix_connection(
                        _Connection, self._path
                    )
                except OSError:
                    await asyncio.sleep(_RECONNECT_S)

    async def call(self, request: Message, timeout_s: float) -> Any:
        """Sends a request from the edge to the core, and returns the response; the request's type
        selects the method. Raises AioRpcError, as gRPC's stub does.
        """
        connection = self._connection
        if connection is None or connection.is_lost:
            raise _error(grpc.StatusCode.UNAVAILABLE, "no connection to the core")
        kind = _NUMBERS[type(request)]
        body = request.SerializeToString()
        if len(body) > MESSAGE_BYTES_MAX:
            raise _error(grpc.StatusCode.RESOURCE_EXHAUSTED, f"a request of {len(body)} bytes")
        call = next(self._numbers) & 0xFFFFFFFF
        answered = asyncio.get_running_loop().create_future()
        connection.waiting[call] = answered
        connection.send(call, kind, body)
        try:
            async with asyncio.timeout(timeout_s) as connection.timeouts[call]:
                code, answer = await answered
        except TimeoutError:
            raise _error(grpc.StatusCode.DEADLINE_EXCEEDED, "the core did not answer") from None
        finally:
            connection.waiting.pop(call, None)
            del connection.timeouts[call]
        if code:
            raise _error(_CODES[code], answer.decode())
        return METHODS[kind][2].FromString(answer)


def _error(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)

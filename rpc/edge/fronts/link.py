"""Typed calls in both directions between the edge and one front, over a unix socket.

A call runs in the other process as if in its caller's task. It uses the caller's fair share, its
phases and CPU time go to the caller's request, and a cancel reaches it. Nothing is retried.
"""

import asyncio
import contextlib
import functools
import itertools
import json
import logging
import os
import pkgutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Literal, get_args

from msgspec import Raw, Struct, msgpack

from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.phases import Phases, current_phases
from quorepo.rpc.edge.request.request_context import (
    counted_as,
    cpu_account,
    has_client_left,
    other_account,
    user_served,
)
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import FatalError, QuorepoError, Unavailable

log = logging.getLogger(__name__)

_Kind = Literal["call", "cancel", "release", "result", "error", "tell", "cpu", "enter", "leave"]
_SIZE_BYTES = 4
_decode_call = msgpack.Decoder(tuple[str, str, Raw]).decode


class Message[T](Struct, array_like=True):
    """The base class of the remote procedure calls between the edge and a front. The fields are the
    arguments, and `T` is the result's type.
    """


class Call(Phases):
    """An incoming remote procedure call from the edge to a front, or from a front to the edge. It
    reports its timing phases back to the caller.
    """

    def __init__(self, link: Link, number: int) -> None:
        super().__init__()
        self._link, self._number = link, number

    def send_line(self, text: str) -> None:
        """Sends the calling process a line of text to show to its client, such as progress."""
        self._link.send("tell", self._number, text.encode(errors="backslashreplace"))

    async def hold(self, result: object = None) -> None:
        """Sends the result of a call that has acquired a resource, such as a slot, and then waits
        until the calling process releases it by leaving `Link.holding`.

        It is cancelled instead if the caller's client has left, which a queue needs to know.
        """
        released = self._link.holds[self._number] = asyncio.Event()
        try:
            self._link.send("result", self._number, result)
            await released.wait()
        finally:
            del self._link.holds[self._number]

    def enter(self, name: str, now: float) -> None:
        """Tells the calling process that the phase `name` has begun, for its breakdown of the
        request's duration.
        """
        self._link.send("enter", self._number, name)

    def leave(self, name: str, now: float) -> None:
        """Tells the calling process that the phase `name` has ended, for its breakdown of the
        request's duration.
        """
        self._link.send("leave", self._number, name)


Handlers = Mapping[type[Message[Any]], Callable[[Any, Call], Awaitable[object]]]


class _Waiter:
    """A call that this process has made, with the request that it works for."""

    def __init__(self, kind: type, notify: Notify | None) -> None:
        self.kind = kind
        self.result: asyncio.Future[Raw] = asyncio.Future()
        self._notify, self._account, self._requests = notify, cpu_account(), current_phases.get()
        self.phases: list[str] = []

    def note(self, kind: _Kind, value: Any) -> None:
        if kind == "error":
            self.result.set_exception(_decoded_error(value))
        elif kind == "tell" and self._notify:
            with contextlib.suppress(ConnectionError):  # the request's next write notices it
                self._notify(value.decode())
        elif kind == "cpu" and self._account:
            self._account(value)
        elif kind in ("enter", "leave"):
            (self.phases.append if kind == "enter" else self.phases.remove)(value)
            for phases in self._requests:
                (phases.enter if kind == "enter" else phases.leave)(value, time.perf_counter())


class Link:
    """One end of the connection between the edge and a front."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._numbers = itertools.count(1)  # negated for a call that gets no answer
        self._waiters: dict[int, _Waiter] = {}
        self._served: dict[int, asyncio.Task[None]] = {}
        self.holds: dict[int, asyncio.Event] = {}  # the served calls that are in `Call.hold`

    async def call[T](self, message: Message[T], notify: Notify | None = None) -> T:
        """Sends a call to the other process (the edge or a front), and returns its result. Raises
        its error, or Unavailable if the other process ends.
        """
        number = next(self._numbers)
        try:
            return await self._call(number, message, notify)
        except asyncio.CancelledError:
            self.send("cancel", number)
            raise

    @contextlib.asynccontextmanager
    async def holding[T](self, message: Message[T]) -> AsyncIterator[T]:
        """Makes a call that acquires a resource, such as a slot, in the other process, and holds it
        until the `with` block or this process ends.
        """
        number = next(self._numbers)
        is_held = False
        try:
            result = await self._call(number, message, None)
            is_held = True
            yield result
        finally:
            self.send("release" if is_held and not has_client_left() else "cancel", number)

    def notify(self, message: Message[None]) -> None:
        """Sends a one-way message to the other process (the edge or a front), without waiting for a
        result. Calls start in the order in which they were made.
        """
        self.send("call", -next(self._numbers), (type(message).__name__, "", message))

    def abandon(self, kind: type[Message[Any]]) -> None:
        """Cancels all pending calls of one message type to the other process (the edge or a front).
        Their callers get LinkClosed.
        """
        for number, waiter in self._waiters.items():
            if waiter.kind is kind and not waiter.result.done():
                self.send("cancel", number)
                waiter.result.set_exception(LinkClosed())

    def send(self, kind: _Kind, number: int, value: object = None) -> None:
        """Writes one frame, such as a call, a result or a cancellation, for the call `number` to
        the socket between the edge and a front. Callers wait for their results, which bounds the
        buffer.
        """
        frame = msgpack.encode((kind, number, value), enc_hook=os.fsencode)
        if (number > 0 or kind == "call") and not self._writer.is_closing():
            self._writer.write(len(frame).to_bytes(_SIZE_BYTES) + frame)

    async def serve(self, handlers: Handlers, failures: Failures) -> None:
        """Handles the calls from the other process (the edge or a front) until it ends, and then
        cancels those that still run.
        """
        by_name = {kind.__name__: (handlers[kind], _decoder(kind)) for kind in handlers}

        async def answer(number: int, body: Raw) -> None:
            name, user, message = _decode_call(body)
            handler, decode = by_name[name]
            current_phases.set((call := Call(self, number),))
            other_account.set(lambda seconds: self.send("cpu", number, seconds))
            try:
                with counted_as(user):
                    result = await handler(decode(message), call)
                self.send("result", number, result)
            except asyncio.CancelledError:
                if not self._served[number].cancelling():  # not the call, but what it waited for
                    self.send("error", number, _encoded_error(LinkClosed()))
                raise
            except FatalError as error:
                failures.on_fatal(error)
            except (QuorepoError, ConnectionError) as error:
                self.send("error", number, _encoded_error(error))
            except Exception as error:  # noqa: BLE001 - the caller gets an answer
                failure = QuorepoError(failures.report(log, f"call {name} failed", "", error))
                self.send("error", number, _encoded_error(failure))

        def start(number: int, body: Raw) -> None:
            task = self._served[number] = asyncio.create_task(answer(number, body))
            task.add_done_callback(lambda _task: self._served.pop(number))

        try:
            with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                await self._read(start)
        finally:
            self._writer.close()
            for task in self._served.values():
                task.cancel()
            for waiter in self._waiters.values():
                if not waiter.result.done():
                    waiter.result.set_exception(LinkClosed())

    async def _read(self, start: Callable[[int, Raw], None]) -> None:
        decode = msgpack.Decoder(tuple[_Kind, int, Raw]).decode
        while True:
            size = int.from_bytes(await self._reader.readexactly(_SIZE_BYTES))
            kind, number, body = decode(await self._reader.readexactly(size))
            if kind == "call":
                start(number, body)
            elif kind == "cancel":
                if number in self._served:  # a variable would keep the task's frames
                    self._served[number].cancel()
            elif kind == "release":
                if number in self.holds:
                    self.holds[number].set()
            elif (waiter := self._waiters.get(number)) and not waiter.result.done():
                if kind == "result":
                    waiter.result.set_result(body)
                else:
                    waiter.note(kind, msgpack.decode(body))

    async def _call[T](self, number: int, message: Message[T], notify: Notify | None) -> T:
        if self._writer.is_closing():
            raise LinkClosed
        kind: Any = type(message)
        self.send("call", number, (kind.__name__, user_served(), message))
        waiter = self._waiters[number] = _Waiter(kind, notify)
        try:
            result: T = _result_decoder(kind)(await waiter.result)
            return result
        finally:
            del self._waiters[number]
            while waiter.phases:
                waiter.note("leave", waiter.phases[-1])


class LinkClosed(Unavailable):
    """Raised when the process at the other end of a link has ended."""

    def __init__(self) -> None:
        super().__init__("a process of this node has ended", next_step="try again")


def _decoder(kind: Any) -> Callable[[Raw], Any]:
    return msgpack.Decoder(kind, dec_hook=lambda _path, name: Path(os.fsdecode(name))).decode


@functools.cache
def _result_decoder(message: Any) -> Callable[[Raw], Any]:
    return _decoder(get_args(message.__orig_bases__[0])[0])


def _encoded_error(error: Exception) -> str:
    """Encodes an error as JSON, which can hold text that is not valid Unicode."""
    name = f"{type(error).__module__}:{type(error).__name__}"
    return json.dumps([name, error.args, vars(error)], default=str)


def _decoded_error(text: str) -> Exception:
    name, arguments, attributes = json.loads(text)
    kind = pkgutil.resolve_name(name)
    assert issubclass(kind, QuorepoError | ConnectionError)
    error: Exception = kind.__new__(kind, *arguments)  # the constructors differ
    vars(error).update(attributes)
    return error

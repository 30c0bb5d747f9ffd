"""Waits for a gRPC stream's first message, and times out only if the node stops responding.

gRPC's deadline covers the whole stream, which may last an hour; the client leaves a frozen or dead
node much sooner.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import grpc
import grpc.aio


async def first_message(
    call: Any,
    messages: AsyncIterator[Any],
    patience_s: Callable[[], float] | None,
    works: Callable[[], Awaitable[bool]],
) -> Any:
    """Awaits a gRPC stream's first message, and returns it; None if the stream ends without one.

    After each `patience_s` of silence it cancels the call, unless the node still `works`.

    Raises:
        RpcError
    """
    if patience_s is None:
        return await anext(messages, None)
    reading = asyncio.ensure_future(anext(messages, None))
    try:
        while not (await asyncio.wait({reading}, timeout=patience_s()))[0]:
            if not await works():
                raise _timed_out()
        return reading.result()
    finally:
        reading.cancel()


def first_message_sync(
    call: Any,
    messages: Iterator[Any],
    patience_s: Callable[[], float] | None,
    works: Callable[[], bool],
) -> Any:
    """Blocks until a gRPC stream's first message arrives, and returns it; None if there is none.

    Every `patience_s()` seconds it calls `works`, and times out if that is false.
    """
    if patience_s is None:
        return next(messages, None)
    is_over, gave_up = threading.Event(), threading.Event()

    def watch() -> None:
        while not is_over.wait(patience_s()):
            if not works():
                gave_up.set()
                call.cancel()
                return

    threading.Thread(target=watch, name="first message", daemon=True).start()
    try:
        return next(messages, None)
    except grpc.RpcError as error:
        if gave_up.is_set() and call.code() == grpc.StatusCode.CANCELLED:
            raise _timed_out() from error
        raise
    finally:
        is_over.set()


def _timed_out() -> grpc.aio.AioRpcError:
    nothing, code = grpc.aio.Metadata(), grpc.StatusCode.DEADLINE_EXCEEDED
    return grpc.aio.AioRpcError(code, nothing, nothing, "timed out waiting for a response")

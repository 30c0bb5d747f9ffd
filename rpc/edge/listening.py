"""Binds a listening port, and retries while a killed edge process still holds it."""

import asyncio
import errno
import time
from collections.abc import Awaitable, Callable

# Connections that wait to be accepted. The libraries' 100 or 128 would reset a fleet's burst.
BACKLOG = 4096

_TIMEOUT_S = 5.0
_RETRY_S = 0.1


async def listen_when_free[T](listen: Callable[[], Awaitable[T]]) -> T:
    """Returns the result of `listen` once its address is free.

    Raises:
        OSError: it can't be listened at, or is still in use after a few seconds.
    """
    deadline = time.monotonic() + _TIMEOUT_S
    while True:
        try:
            return await listen()
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                raise
        await asyncio.sleep(_RETRY_S)

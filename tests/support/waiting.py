"""Waiting for a condition, never for a time."""

import asyncio
import socket
import time
from collections.abc import Callable

# Longer than anything takes that does not hang, on a machine that has other work too: no test fails
# for being slow.
PATIENCE_S = 240.0

_PAUSE_S_MIN, _PAUSE_S_MAX = 0.02, 0.5
# How much slower than two idle cores a machine may be.
_SLOWNESS = 4


def eventually[T](probe: Callable[[], T], *, timeout_s: float = 60.0, what: str = "") -> T:
    """The first truthy value of `probe`; fails with the last value or error when there is none.

    `timeout_s` is more than it takes on two idle cores; slower machines are given more.
    """
    timeout_s *= _SLOWNESS
    deadline = time.monotonic() + timeout_s
    last: object = None
    while True:
        began = time.monotonic()
        try:
            value = probe()
            if value:
                return value
            last = value
        except (AssertionError, OSError) as error:
            last = error
        if time.monotonic() >= deadline:
            raise AssertionError(f"{what or probe.__name__} not within {timeout_s} s: {last!r}")
        # A probe that starts a process must leave the cores to what it waits for.
        time.sleep(min(max(_PAUSE_S_MIN, 3 * (time.monotonic() - began)), _PAUSE_S_MAX))


def meet(monkeypatch, part, method, count):
    """The next `count` calls of the method wait for each other."""
    real, arrived, all_there = getattr(part, method), [], asyncio.Event()

    async def waiting(*arguments):
        arrived.append(arguments)
        if len(arrived) == count:
            all_there.set()
        await all_there.wait()
        return await real(*arguments)

    monkeypatch.setattr(part, method, waiting)


def listens(address: str) -> bool:
    """Whether HOST:PORT takes a connection."""
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


async def close_server(server: asyncio.Server) -> None:
    """Closes a server and all of its connections.

    `Server.close` alone leaks a connection that was accepted a moment before, and the warning
    about it fails a later test.
    """
    for listener in server.sockets:
        server.get_loop().remove_reader(listener.fileno())
    await asyncio.sleep(0)  # in which the accepted ones get their transports
    server.close()
    server.abort_clients()
    await server.wait_closed()

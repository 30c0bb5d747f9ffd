"""Opens a TCP connection to the first of a host's addresses that answers. Standard library only.

`socket.create_connection` waits its whole timeout for each silent address. Here the attempts
overlap, as in RFC 8305 ("Happy Eyeballs"). aiohappyeyeballs does that only in an event loop, and
these callers block. aiohttp, gRPC and obstore have their own ways.
"""

import collections
import contextlib
import itertools
import math
import os
import selectors
import socket
import time
from collections.abc import Sequence
from typing import Any

_NEXT_ADDRESS_S = 0.25
_PENDING_MAX = 8  # a name that a user gave may have any number of addresses
_WINDOWS_ERRORS: dict[int, str] = getattr(socket, "errorTab", {})  # `os.strerror` lacks these


def resolve(host: str, port: int) -> list[Any]:
    """Resolves a host with `getaddrinfo`, and interleaves the IPv6 and IPv4 results.

    Blocks; raises OSError.
    """
    by_family = collections.defaultdict(list)
    for entry in socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM):
        by_family[entry[0]].append(entry)
    rounds = itertools.zip_longest(*by_family.values())
    return [entry for entries in rounds for entry in entries if entry]


def connect_to_first(addresses: Sequence[Any], timeout_s: float | None) -> socket.socket:
    """Opens a TCP connection to the first of these `getaddrinfo` results that answers, without
    another DNS query.

    `timeout_s` is for all attempts together, and becomes the socket's timeout.
    Raises TimeoutError, or the OSError of the last attempt that failed.
    """
    deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    untried = collections.deque(addresses)
    pending: list[socket.socket] = []
    failure = OSError("the host has no address")

    try:
        while untried or pending:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise TimeoutError("timed out")

            try:
                if untried:
                    pending.append(_start(untried.popleft()))
                if len(pending) > _PENDING_MAX:
                    pending.pop(0).close()
                if connected := _take_finished(pending, min(left_s, _NEXT_ADDRESS_S)):
                    connected.settimeout(timeout_s)
                    return connected
            except OSError as error:
                failure = error
        raise failure
    finally:
        for attempt in pending:
            attempt.close()


def _start(entry: Any) -> socket.socket:
    """Begins to connect, without waiting. Raises OSError, also if the kernel lacks the family."""
    family, kind, protocol, _name, address = entry
    attempt = socket.socket(family, kind, protocol)
    try:
        attempt.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            attempt.connect(address)
    except BaseException:
        attempt.close()
        raise
    return attempt


def _take_finished(pending: list[socket.socket], wait_s: float) -> socket.socket | None:
    """Removes and returns an attempt that ends within `wait_s`. Raises its error if it failed."""
    with selectors.DefaultSelector() as selector:
        for attempt in pending:
            selector.register(attempt, selectors.EVENT_WRITE, attempt)
        events = selector.select(wait_s)
    if not events:
        return None

    finished: socket.socket = events[0][0].data
    pending.remove(finished)
    if code := finished.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        finished.close()
        raise OSError(code, _WINDOWS_ERRORS.get(code) or os.strerror(code))
    return finished

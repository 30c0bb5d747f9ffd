"""Lets the Raft thread sleep until it is woken or one of its connections is ready.

Owns the waiting and the list of connections.
"""

import os
import select
from collections.abc import Sequence
from typing import Protocol


class Stoppable(Protocol):
    """A pending request or a connection that is stopped when the Raft thread ends."""

    @property
    def done(self) -> bool:
        """Whether the request has already completed, or the connection is already closed."""

    def stop(self) -> None:
        """Aborts the request or closes the connection, because the Raft thread is exiting."""
        ...


class Connection(Stoppable, Protocol):
    """A non-blocking socket that a `Poller` watches on one thread; `stop` closes it."""

    events: int  # of select.epoll: what `ready` is called for

    def fileno(self) -> int: ...

    def ready(self) -> None:
        """Handles the connection when one of its `events` has occurred. Raises nothing."""


class Poller:
    """Waits until a socket is ready or another thread calls `wake`, and serves the ready sockets.

    All other methods belong to one thread.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll.register(self._bell, select.EPOLLIN)
        self._connections: dict[int, Connection] = {}

    def fileno(self) -> int:
        """Returns the epoll descriptor for an outer loop; readable when `wait` would not block."""
        return self._epoll.fileno()

    def wait(self, timeout_s: float) -> Sequence[int]:
        """Waits up to `timeout_s` seconds for events; returns the ready file descriptors."""
        return [descriptor for descriptor, _ in self._epoll.poll(timeout_s)]

    def serve(self, ready: Sequence[int]) -> None:
        """Calls the handler of each connection whose file descriptor is ready."""
        for descriptor in ready:
            if descriptor == self._bell:
                os.eventfd_read(self._bell)
            elif (connection := self._connections.get(descriptor)) is not None:
                connection.ready()

    def wake(self) -> None:
        """Interrupts the current `wait`, or else the next one."""
        os.eventfd_write(self._bell, 1)

    def add(self, connection: Connection) -> None:
        """Registers `connection` with epoll, unless it is already closed."""
        if not connection.done:
            self._connections[connection.fileno()] = connection
            self._epoll.register(connection.fileno(), connection.events)

    def remove(self, connection: Connection) -> None:
        """Unregisters and closes `connection`, if it is still open."""
        for descriptor, other in list(self._connections.items()):
            if other is connection:
                del self._connections[descriptor]
        connection.stop()  # and epoll forgets it

    def close(self) -> None:
        """Closes the poller and all its connections; it must not be used afterwards."""
        for connection in self._connections.values():
            connection.stop()
        self._connections.clear()
        self._epoll.close()
        os.close(self._bell)

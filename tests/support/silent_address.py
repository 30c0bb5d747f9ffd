"""A loopback address that never answers, as behind a firewall that drops packets."""

import contextlib
import select
import socket

SILENT = "127.0.0.2"


@contextlib.contextmanager
def silent_port(port):
    """Linux drops connection requests to a listener whose queue is full."""
    with (
        socket.create_server((SILENT, port), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        select.select([listener], [], [])
        yield

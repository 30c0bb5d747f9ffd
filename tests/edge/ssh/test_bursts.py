"""A fleet connects in the same moment."""

import contextlib
import socket
import threading

from support.waiting import PATIENCE_S


def test_http_and_ssh_ports_each_queue_200_connections_while_the_event_loop_is_blocked(ssh):
    is_busy, is_free = threading.Event(), threading.Event()
    ssh.server.loop.call_soon_threadsafe(lambda: (is_busy.set(), is_free.wait()))
    with contextlib.ExitStack() as stack:
        stack.callback(is_free.set)
        assert is_busy.wait(PATIENCE_S)
        for port in (ssh.server.address.rpartition(":")[2], ssh.port):
            for _ in range(200):
                stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S))

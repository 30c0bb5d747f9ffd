"""A TCP relay on loopback whose connections a test can cut."""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator

_PIECE_BYTES = 64 * 1024


class Relay(socketserver.ThreadingTCPServer):
    """Passes each connection on to a server.

    `limit_bytes`: if set, a connection is cut once the server has sent so much on it.
    """

    def __init__(self, server: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        host, _, port = server.rpartition(":")
        self._server = host, int(port)
        self._open: dict[socket.socket, threading.Event] = {}  # to the server; set at its end
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.limit_bytes: int | None = None

    def cut(self) -> None:
        """Delivers what the server has sent so far, and then closes every connection."""
        for server, ended in list(self._open.items()):
            _shut(server, socket.SHUT_RD)
            ended.wait()

    def finish_request(self, request, client_address) -> None:
        with socket.create_connection(self._server) as server:
            self._open[server] = threading.Event()
            upload = threading.Thread(target=_copy, args=(request, server))
            upload.start()
            _copy(server, request, self.limit_bytes)

            _shut(request, socket.SHUT_RDWR)
            _shut(server, socket.SHUT_RDWR)
            upload.join()
            self._open.pop(server).set()


def _copy(source: socket.socket, target: socket.socket, limit_bytes: int | None = None) -> None:
    copied = 0
    with contextlib.suppress(ConnectionError):
        while (limit_bytes is None or copied < limit_bytes) and (data := source.recv(_PIECE_BYTES)):
            target.sendall(data)
            copied += len(data)
    _shut(target, socket.SHUT_WR)


def _shut(connection: socket.socket, direction: int) -> None:
    with contextlib.suppress(OSError):  # it is closed already
        connection.shutdown(direction)


@contextlib.contextmanager
def relay_to(server: str) -> Iterator[Relay]:
    """Runs a relay to HOST:PORT until the block ends."""
    with Relay(server) as relay:
        thread = threading.Thread(target=relay.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield relay
        finally:
            relay.shutdown()
            thread.join()
            relay.cut()

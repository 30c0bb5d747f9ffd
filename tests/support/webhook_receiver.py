"""A receiver of webhooks on loopback, whose answers a test chooses."""

import contextlib
import hmac
import json
import socket
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple

from support.mock_server import MockServer
from support.waiting import PATIENCE_S

SECRET = "a secret of the receiver"
ANSWER = b"words of the receiver"


class Request(NamedTuple):
    id: str
    body: dict[str, Any]
    status: int
    target: str  # the path and the query
    is_signed_with: Callable[[str], bool]
    content: bytes
    headers: dict[str, str]


class Receiver(MockServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hook"
        self.status: Callable[[dict[str, Any]], int] = lambda _: 202
        self.requests: list[Request] = []
        self.changed = threading.Condition()
        self._open: set[socket.socket] = set()

    def process_request(self, request: Any, client_address: Any) -> None:
        with self.changed:
            self._open.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        super().shutdown_request(request)
        with self.changed:
            self._open.discard(request)
            self.changed.notify_all()

    def settle(self) -> None:
        """Answers what a sender that has stopped left on its way, before a test changes answers."""
        with socket.create_connection(("127.0.0.1", self.server_port)) as last:
            last.shutdown(socket.SHUT_WR)
            last.recv(1)  # connections are accepted in order
        with self.changed:
            assert self.changed.wait_for(lambda: not self._open, PATIENCE_S)

    def wait(self, count: int, status: int = 202) -> list[Request]:
        """The requests that got this status, once there are `count` of them."""

        def found() -> list[Request]:
            return [each for each in self.requests if each.status == status]

        with self.changed:
            assert self.changed.wait_for(
                lambda: len(self.requests) >= count and len(found()) >= count, PATIENCE_S
            ), self.requests[-20:]
            return found()


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        content, headers = self.rfile.read(int(self.headers["Content-Length"])), self.headers
        status = self.server.status(body := json.loads(content))

        def is_signed_with(secret: str) -> bool:
            digest = hmac.digest(secret.encode(), content, "sha256").hex()
            return headers["X-Hub-Signature-256"] == f"sha256={digest}"

        key = headers["X-GitHub-Delivery"]
        request = Request(key, body, status, self.path, is_signed_with, content, dict(headers))
        with self.server.changed:
            self.server.requests.append(request)
            self.server.changed.notify_all()
        self.send_response(status)
        self.send_header("Location", self.server.url)
        self.end_headers()
        with contextlib.suppress(ConnectionError):  # a node reads no answer's body
            self.wfile.write(ANSWER)

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


LISTENING: set[Receiver] = set()


@contextlib.contextmanager
def receiving() -> Iterator[Receiver]:
    with Receiver() as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        LISTENING.add(receiver)
        try:
            yield receiver
        finally:
            LISTENING.remove(receiver)
            receiver.shutdown()

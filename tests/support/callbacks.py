"""A callback's server on loopback, whose answers a test scripts."""

import contextlib
import hmac
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from typing import Any

from support.mock_server import MockServer

SECRET = "a-secret-for-tests-only"
YES, NO = {"allow": True}, {"allow": False}


def raw(body: bytes, status: int = 200, header: str = "Server: test") -> list[bytes]:
    return [
        f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n".encode(),
        body,
    ]


class Hook:
    """`answer` gets the question, and returns a document or the pieces of an HTTP answer."""

    def __init__(self) -> None:
        self.url = ""
        self.answer: Callable[[Any], Any] = lambda asked: YES
        self.asked: list[Any] = []
        self.errors: list[BaseException] = []
        self.ended = threading.Event()

    def serve(self, request: BaseHTTPRequestHandler) -> None:
        body = request.rfile.read(int(request.headers["Content-Length"]))
        signature = hmac.new(SECRET.encode(), body, "sha256").hexdigest()
        assert request.headers["Quorepo-Signature"] == f"sha256={signature}"
        self.asked.append(asked := json.loads(body))
        answer = self.answer(asked)
        for piece in raw(json.dumps(answer).encode()) if isinstance(answer, dict) else answer:
            request.wfile.write(piece)


@contextlib.contextmanager
def serving_hook(tls: ssl.SSLContext | None = None) -> Iterator[Hook]:
    """What `answer` raised is raised at the end of the block."""
    hook = Hook()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            try:
                with contextlib.suppress(ConnectionError):  # the node gave up
                    hook.serve(self)
            except BaseException as error:
                hook.errors.append(error)

    with MockServer(("127.0.0.1", 0), Handler) as server:
        hook.url = f"http://127.0.0.1:{server.server_port}/hook"
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield hook
        finally:
            hook.ended.set()
            server.shutdown()
            thread.join()
    if hook.errors:
        raise hook.errors[0]

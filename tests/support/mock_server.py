"""The HTTP server of the services that tests mock."""

import sys
from http.server import ThreadingHTTPServer


class MockServer(ThreadingHTTPServer):
    """Prints no traceback when a client hangs up or is killed: a traceback fails the test."""

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


def request_body(handler):
    """Reads the body of a handler's request, which git sends in chunks if it is large."""
    stream = handler.rfile
    if handler.headers.get("Transfer-Encoding") != "chunked":
        return stream.read(int(handler.headers.get("Content-Length", 0)))

    chunks = []
    while size := int(stream.readline(), 16):
        chunks.append(stream.read(size))
        stream.readline()
    stream.readline()
    return b"".join(chunks)

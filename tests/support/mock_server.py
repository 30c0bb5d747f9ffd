"""The HTTP server of the services that tests mock."""

import sys
from http.server import ThreadingHTTPServer


class MockServer(ThreadingHTTPServer):
    """Prints no traceback when a client hangs up or is killed: a traceback fails the test."""

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

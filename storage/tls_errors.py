"""Keeps the failure of one TLS connection from breaking the other connections of its thread.

OpenSSL has one queue of errors for each thread. Since 3.4 it adds failed system calls, and Python
raises those without clearing the queue (https://github.com/python/cpython/issues/148594). A later
read or write that has to wait then raises the old error, on any connection, even a blocking one.

TLS in an event loop works on memory and makes no system call, and gRPC has its own TLS library.
"""

import contextlib
import ssl
from collections.abc import Callable
from typing import Any


def _clearing_errors(operation: Callable[..., Any]) -> Callable[..., Any]:
    def run(*arguments: Any, **options: Any) -> Any:
        try:
            return operation(*arguments, **options)
        except ssl.SSLError:  # Python has cleared the queue
            raise
        except OSError:
            # Python has no function for it, but clears the queue when it reports this failure.
            with contextlib.suppress(ssl.SSLError):
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
            raise

    return run


class IsolatedSocket(ssl.SSLSocket):
    """A TLS socket that clears OpenSSL's per-thread error queue, so that its failure cannot affect
    other connections. Set it as a context's `sslsocket_class`.
    """

    # All other reads and writes call these.
    do_handshake = _clearing_errors(ssl.SSLSocket.do_handshake)
    read = _clearing_errors(ssl.SSLSocket.read)
    send = _clearing_errors(ssl.SSLSocket.send)
    unwrap = _clearing_errors(ssl.SSLSocket.unwrap)
    write = _clearing_errors(ssl.SSLSocket.write)

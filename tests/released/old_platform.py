"""Gives a release up to 0.10.0 the behaviour of the Python and OpenSSL that it was tested with.

On newer ones, its Raft connections can break for ever, and it logs refusals as crashes. A machine
may have no older Python, so program.py copies this file and today's fix into the release's tree.
"""

import ssl
import sys

if ssl.OPENSSL_VERSION_INFO >= (3, 4):
    from tls_errors import IsolatedSocket

    for name in ("do_handshake", "read", "send"):
        setattr(ssl.SSLSocket, name, getattr(IsolatedSocket, name))

if sys.version_info >= (3, 14):
    import logging

    logging.getLogger("asyncio").addFilter(lambda line: "in shielded future" not in str(line.msg))

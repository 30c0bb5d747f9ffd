"""The TLS context of our HTTPS clients. It trusts the same servers on every version of Python."""

from __future__ import annotations

import ssl
from pathlib import Path


def client_context(*, ca_file: Path | None = None, ca_pem: bytes | None = None) -> ssl.SSLContext:
    """Returns a TLS context that trusts only the given CAs, or without any, those of the system.
    Blocks. Raises OSError."""
    cadata = None if ca_pem is None else ca_pem.decode()
    context = ssl.create_default_context(cafile=ca_file, cadata=cadata)
    # Python 3.13 sets both flags. The strict checks refuse a CA without `keyUsage`, which a plain
    # `openssl req -x509` makes and git accepts. A partial chain may end at an intermediate CA.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context

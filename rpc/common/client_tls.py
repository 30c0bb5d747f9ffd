"""Loads the CA certificates that quorepo's outgoing TLS connections trust.

They trust the same servers on every version of Python.
"""

import contextlib
import errno
import functools
import re
import ssl
from pathlib import Path

from quorepo.storage.text_files import UndecodableText, as_utf8
from quorepo.storage.tls_errors import IsolatedSocket

_PEM = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----[^-]+-----END [A-Z0-9 ]+-----")
_DER_START = b"\x30\x82"  # an ASN.1 sequence of 256 bytes or more


def read_ca_file(path: Path) -> bytes:
    """Returns the PEM certificates of a file. Raises ValueError with a message for the user."""
    what = f"the CA file {str(path)!r}"
    try:
        content = as_utf8(path.read_bytes())
    except OSError as error:
        raise ValueError(f"cannot read {what}: {error.strerror}") from error
    except UndecodableText as error:
        raise ValueError(f"{what} {error}") from None
    if blocks := _PEM.findall(content):
        return b"\n".join([*map(_rewrapped, blocks), b""])
    if content.startswith(_DER_START):
        raise ValueError(f"{what} is DER, not PEM (convert it: openssl x509 -inform der -in FILE)")
    raise ValueError(f"{what} {'holds no certificate in PEM' if content.strip() else 'is empty'}")


def _rewrapped(block: bytes) -> bytes:
    """Repairs a pasted PEM block: it may be indented, on one line, or have no-break spaces."""
    _, begin, body, end, _ = block.split(b"-----")
    lines = re.findall(rb".{1,64}", re.sub(rb"[\s\x80-\xff]", b"", body))
    return b"\n".join([b"-----%s-----" % begin, *lines, b"-----%s-----" % end])


@functools.cache
def system_cas() -> bytes:
    """Returns the CAs of OpenSSL's default file and folder as PEM; empty if there are none."""
    default = ssl.get_default_verify_paths()
    paths = [Path(default.cafile)] if default.cafile else []
    if default.capath:  # OpenSSL trusts only the files that are named by a hash
        paths += Path(default.capath).glob("[0-9a-f]" * 8 + ".[0-9]*")
    blocks: list[bytes] = []
    for path in paths:
        with contextlib.suppress(OSError):  # a dangling link, which OpenSSL skips too
            blocks += _PEM.findall(path.read_bytes())
    return b"\n".join([*dict.fromkeys(blocks), b""])


def client_context(*, ca_file: Path | None = None, ca_pem: bytes | None = None) -> ssl.SSLContext:
    """Returns a TLS context that trusts only the given CAs, or without any, those of the system.
    Blocks. Raises OSError."""
    cadata = None if ca_pem is None else ca_pem.decode()
    try:
        context = ssl.create_default_context(cafile=ca_file, cadata=cadata)
    except ssl.SSLError as error:
        if ca_file is None:
            raise
        cause = "it is not a file of valid PEM certificates; if it is UTF-16, save it as UTF-8"
        raise OSError(errno.EINVAL, cause) from error

    context.sslsocket_class = IsolatedSocket
    # The default strict checks refuse a CA without `keyUsage`, which a plain
    # `openssl req -x509` makes and git accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context

"""Parses addresses of the gRPC API, and explains gRPC's connection errors.

Clients import it first, so it imports nothing heavy.
"""

import ipaddress
import re
from typing import NamedTuple
from urllib.parse import unquote

from quorepo.storage.certainty import with_conclusion

_DEFAULT_PORT = 7421
DEFAULT_ENDPOINT = f"127.0.0.1:{_DEFAULT_PORT}"
# gRPC's own forms, which it resolves by itself.
_RESOLVED_BY_GRPC = ("unix:", "unix-abstract:", "dns:", "ipv4:", "ipv6:")
_URL = re.compile(r"(?:https?|grpcs?|ssh)://(?:[^/@]*@)?([^/?#]*).*", re.IGNORECASE | re.DOTALL)
# Maps a git port to the API's port by its last digit, as `quorepo init` and `quorepo demo` lay them
# out (HTTP +0, gRPC +1, metrics +2, SSH +5).
_TO_THE_API = {0: 1, 2: -1, 5: -4}
_LAID_OUT_FROM = 1024
_LAST_ADDRESS = re.compile(r"\bipv[46]:(\S+:\d+): ")


class ConnectFailure(NamedTuple):
    """Why a client could not connect to an endpoint."""

    cause: str
    next_step: str = ""
    is_final: bool = False  # waiting does not help


NO_ANSWER = ConnectFailure("timed out")
_CHECK_NAME = "check the endpoint's spelling, and this machine's DNS"
_CHECK_DATES = "check this machine's clock; if it is right, renew the certificate"
_CLOSED = ConnectFailure(
    "the connection was closed",
    "look at the node's log, and check that the client has a CA file if the node uses TLS",
)
_UNKNOWN_HOST = (
    "Domain name not found",  # gRPC's own resolver
    "Name or service not known",  # glibc
    "Name does not resolve",  # musl
    "nodename nor servname provided",  # macOS
    "No such host is known",  # Windows
)
# By gRPC's words, because its status code is the same for all. The first match counts.
_FAILURES = {
    "Connection refused": ConnectFailure("connection refused", is_final=True),
    **dict.fromkeys(_UNKNOWN_HOST, ConnectFailure("unknown host", _CHECK_NAME, is_final=True)),
    "errors resolving": ConnectFailure("the host name could not be resolved", _CHECK_NAME),
    "Hostname Verification Check failed": ConnectFailure(
        "the certificate is for other host names",
        "use a name that the certificate has, or add this one to it "
        "(grpc.tls.names, if the node issues its own)",
        is_final=True,
    ),
    "certificate has expired": ConnectFailure(
        "the certificate or its CA has expired", _CHECK_DATES, is_final=True
    ),
    "certificate is not yet valid": ConnectFailure(
        "the certificate is not valid yet", _CHECK_DATES, is_final=True
    ),
    "CERTIFICATE_VERIFY_FAILED": ConnectFailure(
        "the certificate is not signed by a trusted CA",
        "check that the CA file is this cluster's, and that the node sends its whole chain",
        is_final=True,
    ),
    "WRONG_VERSION_NUMBER": ConnectFailure(
        "the port does not speak TLS", "check the port, and whether the node has [grpc.tls]"
    ),
    "Socket closed": _CLOSED,
    "Connection reset": _CLOSED,
    "Deadline Exceeded": NO_ANSWER,
    "handshaker shutdown": NO_ANSWER,
    "timed out": NO_ANSWER,
}


def parse_endpoint(text: str) -> str:
    """Returns `HOST:PORT` for an endpoint, which may be a URL or a host without a port.

    Raises:
        ValueError: the host or the port is invalid; the message says what is expected.
    """
    text = text.strip()
    if text.startswith(_RESOLVED_BY_GRPC):
        return text
    url = _URL.fullmatch(text)
    address = url[1] if url else text.removesuffix("/")
    host, port = _split(address)
    # Without the rest of the URL, which may hold a token.
    shown = address if url else text
    if not host or re.search(r"[\s/@\[\]]", host) or (":" in host and not _is_ipv6(host)):
        raise ValueError(f"{shown!r} is not HOST:PORT, as in git1.example.net:{_DEFAULT_PORT}")
    if not (port.isascii() and port.isdecimal() and 1 <= int(port) <= 65535):
        raise ValueError(f"{shown!r} has no port from 1 to 65535")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def needs_tls(text: str) -> bool:
    """Returns whether an endpoint is an `https://` or `grpcs://` URL."""
    return text.strip().lower().startswith(("https://", "grpcs://"))


def _split(address: str) -> tuple[str, str]:
    if _is_ipv6(address):
        return address, str(_DEFAULT_PORT)
    if address.startswith("[") and address.endswith("]"):
        return address[1:-1], str(_DEFAULT_PORT)
    host, separator, port = address.rpartition(":")
    if not separator:
        return address, str(_DEFAULT_PORT)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    return host, port


def _is_ipv6(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).version == 6
    except ValueError:
        return False


def connect_failure(endpoint: str, details: str) -> ConnectFailure:
    """Converts the `details` of gRPC's connection error into a readable cause and a next step.

    An unusual one keeps gRPC's words.
    """
    tried = _LAST_ADDRESS.search(details)
    unusual = ConnectFailure(details[tried.end() :] if tried else details)
    failure = next((known for words, known in _FAILURES.items() if words in details), unusual)

    # gRPC reports only the last address of a name, and the others may have failed differently.
    if tried and (address := unquote(tried[1])) != endpoint:
        return failure._replace(cause=f"{address}: {failure.cause}")
    return failure


def wrong_port(endpoint: str, details: str) -> tuple[str, str] | None:
    """Returns a message and advice if another protocol than gRPC answered; otherwise None.

    That is usually git over HTTP or SSH. `details` is gRPC's connection error.
    """
    speaks_otherwise = (
        "Expected SETTINGS frame" in details
        or "http1.x server" in details
        or "missing selected ALPN" in details
    )
    if not speaks_otherwise:
        return None
    host, _, port = endpoint.rpartition(":")
    number = int(port)
    step = _TO_THE_API.get(number % 10) if number >= _LAID_OUT_FROM else None
    api = f"{host}:{number + step if step else _DEFAULT_PORT}"
    return (
        with_conclusion(f"{endpoint} is git's port or another one without the API"),
        f"use the endpoint {api}: the API is there, or where listen.grpc of the node's "
        "configuration says",
    )

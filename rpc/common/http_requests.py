"""Sends one blocking HTTP request with urllib3, for commands and for the Kubernetes API.

It neither follows redirects nor retries. URLs that users give to a node go through
`rpc/edge/allowed_connections.py` instead. Import this only where it is used: urllib3 loads slowly.
"""

import base64
import contextlib
import socket
import ssl
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from urllib3.connection import HTTPConnection, HTTPException, HTTPSConnection
from urllib3.exceptions import HTTPError

from quorepo.rpc.common.connecting import connect_to_first, resolve

_HANDSHAKE_S = 2.0  # before the next address is tried
_failed_addresses: set[Any] = set()  # the next requests try them last


def send_request(
    method: str,
    url: str,
    body: bytes | None = None,
    *,
    headers: Mapping[str, str],
    tls: ssl.SSLContext | None,
    timeout_s: float,
    bytes_max: int | None = None,
    proxy_url: str = "",
) -> tuple[int, bytes]:
    """Returns the status of the response, and at most `bytes_max` bytes of its body.

    The other arguments and the errors are those of `connection_to`.
    """
    parts = urlsplit(url)
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    with connection_to(url, tls, timeout_s, proxy_url) as connection:
        connection.request(
            method, target, body, headers, preload_content=False, decode_content=False
        )
        with connection.getresponse() as response:
            return response.status, response.read(bytes_max)


@contextlib.contextmanager
def connection_to(
    url: str, tls: ssl.SSLContext | None, timeout_s: float, proxy_url: str = ""
) -> Iterator[HTTPConnection]:
    """Connects to a URL's host. Only https:// uses `tls`, and a tunnel through `proxy_url`.

    Raises:
        OSError: the server is unreachable or not trusted, or its answer in the block is not HTTP.
        ValueError: a URL is invalid.
    """
    server = urlsplit(url)
    if not server.hostname:
        raise ValueError("the URL has no host")

    try:
        if server.scheme == "https":
            connection: HTTPConnection = _connect_tls(server, tls, timeout_s, proxy_url)
        else:
            connection = _Http(server.hostname, server.port or 80, timeout=timeout_s)
            connection.addresses = resolve(server.hostname, connection.port)
            connection.connect()
        with contextlib.closing(connection):
            yield connection
    except HTTPException as error:
        raise OSError("no HTTP answer") from error
    except HTTPError as error:
        raise OSError(f"the HTTP answer broke off: {error}") from error


class _Resolved:
    """A mixin for urllib3's connections, which would wait the whole timeout for each address."""

    addresses: list[Any]
    timeout: Any  # seconds

    def _new_conn(self) -> socket.socket:
        connected = connect_to_first(self.addresses, self.timeout)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connected


class _Http(_Resolved, HTTPConnection):
    """An HTTP connection to one of `addresses`."""


class _Https(_Resolved, HTTPSConnection):
    """An HTTPS connection to one of `addresses`."""


def _connect_tls(
    server: SplitResult, tls: ssl.SSLContext | None, timeout_s: float, proxy_url: str
) -> _Https:
    """Connects, and soon tries the next address if one accepts but is silent during TLS."""
    first_hop = urlsplit(proxy_url) if proxy_url else server
    host, port = first_hop.hostname or "", first_hop.port or 443

    def attempt(addresses: list[Any], limit_s: float) -> _Https:
        connection = _Https(host, port, timeout=limit_s, ssl_context=tls)
        connection.addresses = addresses
        if proxy_url:
            headers = proxy_headers(proxy_url)
            connection.set_tunnel(server.hostname or "", server.port or 443, headers)
        try:
            connection.connect()
        except BaseException:
            connection.close()
            raise
        connection.timeout = timeout_s
        return connection

    found = resolve(host, port)
    if len(found) > 1:
        for entry in sorted(found, key=_failed_addresses.__contains__):
            try:
                return attempt([entry], min(_HANDSHAKE_S, timeout_s))
            except ssl.SSLCertVerificationError:
                raise
            except OSError:
                _failed_addresses.add(entry)
    return attempt(found, timeout_s)  # with the whole timeout, because the link may only be slow


def proxy_headers(proxy_url: str) -> dict[str, str]:
    """Returns the header that logs in at a proxy, if its URL has a user."""
    proxy = urlsplit(proxy_url)
    if proxy.username is None:
        return {}
    account = unquote_to_bytes(f"{proxy.username}:{proxy.password or ''}")
    return {"Proxy-Authorization": f"Basic {base64.b64encode(account).decode()}"}

"""Opens outbound HTTP connections to URLs that users gave, and only to allowed addresses.

Owns which addresses these are. A name is resolved once for each connection, all its addresses are
checked, and the connection goes to a checked address, so a DNS answer that changes in between has
no effect. Redirects connect in the same way, and a proxy is given the checked address in place of
the name.
"""

import contextlib
import functools
import http.client
import ipaddress
import os
import socket
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.connectionpool import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.exceptions import HTTPError

from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.connecting import connect_to_first, resolve
from quorepo.rpc.common.http_requests import proxy_headers
from quorepo.storage.processes.external_calls import DNS, waiting_for

_NAT64 = ipaddress.ip_network("64:ff9b::/96")
_IPV4_BYTES = 4
_FIRST_TUNNEL_S = 2.0
_context = functools.cache(client_context)  # to read the CAs costs more than a mirror's poll


class AddressRefused(HTTPError):
    """Raised when a host has a non-public address, and only public addresses are allowed."""


class ProxyFailed(HTTPError):
    """Raised when the proxy is unreachable or opens no tunnel. The message omits its address."""


def is_public(text: str) -> bool:
    """Returns whether an IP address is global unicast. An embedded IPv4 address must be so too."""
    address = ipaddress.ip_address(text.partition("%")[0])
    if isinstance(address, ipaddress.IPv6Address):
        embedded = address.ipv4_mapped or address.sixtofour
        if address in _NAT64:
            embedded = ipaddress.IPv4Address(address.packed[-_IPV4_BYTES:])
        if embedded is not None:
            return is_public(str(embedded))
        if address.teredo is not None or address.is_site_local:
            return False
    return address.is_global and not address.is_multicast and not address.is_reserved


def allowed_addresses(host: str, port: int, allow_private: bool) -> list[Any]:
    """Resolves a host with `getaddrinfo`, and refuses non-public addresses unless `allow_private`
    is set. Blocks. Raises AddressRefused, OSError.
    """
    with waiting_for(DNS):
        found = resolve(host, port)
    if not allow_private:
        for *_, address in found:
            if not is_public(str(address[0])):
                raise AddressRefused(f"{host} has the address {address[0]}")
    return found


def proxy_for(host: str, port: int, proxy_url: str) -> str:
    """Returns the proxy's URL; empty if there is none, or if `NO_PROXY` exempts the host."""
    listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    entries = [each.strip() for each in listed.lower().split(",")]
    ends = tuple(f".{name}" for each in entries if (name := each.lstrip("*.")))
    is_listed = any(f".{one.lower()}".endswith(ends) for one in (host, _authority(host, port)))
    return "" if is_listed or "*" in entries else proxy_url


def allowed_targets(host: str, port: int, allow_private: bool, proxy_url: str) -> list[str]:
    """Returns each HOST:PORT that an outbound request to a host may connect to, directly or through
    an HTTP proxy. Blocks. Raises as `allowed_addresses`.

    A proxy's DNS may answer differently, so it gets the name only if every address is allowed.
    """
    if proxy_url and allow_private:
        return [_authority(host, port)]
    found = allowed_addresses(host, port, allow_private)
    return [_authority(address[0], port) for *_, address in found]


def tunnel_attempts(targets: list[str], timeout_s: float) -> list[tuple[str, float]]:
    """Returns the HTTP CONNECT requests to try at a proxy, in order, each as its target (HOST:PORT)
    and its timeout in seconds.

    A proxy says nothing while it waits for a silent address, so the first timeout is short. The
    proxy may only be slow, so the timeouts grow, and at last the first target gets the whole time.
    """
    attempts = []
    if len(targets) > 1:
        for number, target in enumerate(targets, start=1):
            attempts.append((target, min(number * _FIRST_TUNNEL_S, timeout_s)))
    return [*attempts, (targets[0], timeout_s)]


def _authority(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _to_proxy(proxy_url: str, timeout_s: float | None, target: str = "") -> socket.socket:
    """A connection to the proxy; with `target`, a tunnel through it. Raises ProxyFailed."""
    proxy = urlsplit(proxy_url)
    connection = http.client.HTTPConnection(proxy.hostname or "", proxy.port, timeout_s)
    try:
        found = allowed_addresses(connection.host, connection.port, allow_private=True)
        made = connect_to_first(found, timeout_s)
        connection.sock = made
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not target:
            return made
        # `set_tunnel` does not report the proxy's status.
        connection.request("CONNECT", target, headers={"Host": target, **proxy_headers(proxy_url)})
        with http.client.HTTPResponse(made, method="CONNECT") as answer:
            answer.begin()
        if answer.status == http.HTTPStatus.OK:
            return made
        why = f"opens no tunnel to {target} ({answer.status})"
        if answer.status == http.HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            why = "wants another password (407)"
    except OSError as error:
        why = f"can't be reached: {error.strerror or 'no answer'}"
    except http.client.HTTPException:
        why = "does not speak HTTP"
    connection.close()
    raise ProxyFailed(f"the proxy (node.proxy_url) {why}")


class _Checked:
    """A mixin for urllib3's connections that connects only to allowed addresses."""

    allow_private = False
    proxy_url = ""
    host: str
    port: int
    timeout: Any  # seconds
    socket_options: Any

    def _targets(self) -> list[str]:
        return allowed_targets(self.host, self.port, self.allow_private, self.proxy_url)

    def _through_proxy(self) -> socket.socket:
        return _to_proxy(self.proxy_url, self.timeout)

    def _new_conn(self) -> socket.socket:
        if proxy_for(self.host, self.port, self.proxy_url):
            return self._through_proxy()
        found = allowed_addresses(self.host, self.port, self.allow_private)
        made = connect_to_first(found, self.timeout)
        for option in self.socket_options or ():
            made.setsockopt(*option)
        return made


class _CheckedHttp(_Checked, HTTPConnection):
    """An HTTP connection to an allowed address, directly or through the proxy."""

    def putrequest(
        self, method: str, url: str, skip_host: bool = False, skip_accept_encoding: bool = False
    ) -> None:
        """Gives a proxy the whole URL, because proxies usually open tunnels only for TLS."""
        if not proxy_for(self.host, self.port, self.proxy_url):
            super().putrequest(method, url, skip_host, skip_accept_encoding)
            return
        super().putrequest(method, f"http://{self._targets()[0]}{url}", True, skip_accept_encoding)
        if not skip_host:
            self.putheader("Host", _authority(self.host, self.port).removesuffix(":80"))
        for name, value in proxy_headers(self.proxy_url).items():
            self.putheader(name, value)


class _CheckedHttps(_Checked, HTTPSConnection):
    """An HTTPS connection to an allowed address, directly or through a proxy's tunnel."""

    def _through_proxy(self) -> socket.socket:
        *others, (last, _) = tunnel_attempts(self._targets(), self.timeout)
        for target, timeout_s in others:
            with contextlib.suppress(ProxyFailed):
                made = _to_proxy(self.proxy_url, timeout_s, target)
                made.settimeout(self.timeout)
                return made
        return _to_proxy(self.proxy_url, self.timeout, last)


def pool_manager(
    *,
    allow_http: bool,
    allow_private: bool,
    idle_timeout_s: float,
    ca_file: Path | None,
    proxy_url: str = "",
) -> urllib3.PoolManager:
    """Returns a urllib3 pool manager that connects only to allowed addresses.
    It takes no proxy from the environment, follows no redirect, and does not retry failures.
    """
    manager = urllib3.PoolManager(
        num_pools=4,
        retries=urllib3.Retry(total=None, connect=0, read=0, status=0, other=0, redirect=0),
        timeout=urllib3.Timeout(connect=idle_timeout_s, read=idle_timeout_s),
        cert_reqs="CERT_REQUIRED",
        ssl_context=_context(ca_file=ca_file),
    )

    class Http(_CheckedHttp):
        pass

    class Https(_CheckedHttps):
        pass

    Http.allow_private = Https.allow_private = allow_private
    Http.proxy_url = Https.proxy_url = proxy_url

    class HttpPool(HTTPConnectionPool):
        ConnectionCls = Http

    class HttpsPool(HTTPSConnectionPool):
        ConnectionCls = Https

    manager.pool_classes_by_scheme = {"https": HttpsPool}
    if allow_http:
        manager.pool_classes_by_scheme["http"] = HttpPool
    else:
        del manager.key_fn_by_scheme["http"]  # URLSchemeUnknown, as for every other scheme
    return manager

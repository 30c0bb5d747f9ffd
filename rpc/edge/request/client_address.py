"""Finds a client's address behind proxies. The address grants no right."""

import ipaddress
import re
from collections.abc import Iterable, Sequence

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

# The nginx of deploy/nginx vouches for X-Real-IP by connecting from here. 127.0.0.1 would not do: a
# tunnel or a balancer of TCP comes from there, and passes on whatever a client writes.
PROXY_ADDRESS = "127.74.20.1"
FORWARDED_FOR = "x-forwarded-for"
_HOPS_MAX = 16
_WITH_PORT = re.compile(r"\[(.+)\](?::\d+)?|([\d.]+):\d+")  # as Azure's and AWS's balancers write


class TrustedProxies:
    """The proxies whose X-Forwarded-For this node believes."""

    def __init__(self, networks: Sequence[str]) -> None:
        self._networks = [ipaddress.ip_network(one) for one in networks]

    def client(self, peer: str, forwarded_for: Iterable[str]) -> str:
        """Returns the nearest address that is no trusted proxy, or else the farthest valid one.

        Each proxy appends its own peer, so the entries before that address may be forged.
        """
        if not self._networks:
            return peer
        address = _parsed(peer)
        for hop in reversed(",".join(forwarded_for).rsplit(",", _HOPS_MAX)):
            if address is None or not any(address in one for one in self._networks):
                break
            address = _parsed(hop)
            peer = str(address or peer)
        return peer

    def middleware(self) -> Middleware:
        """Returns a middleware that makes the client's address the `remote` of each request."""

        @web.middleware
        async def real_client(request: web.Request, handler: Handler) -> web.StreamResponse:
            peer = request.remote or ""
            if peer == PROXY_ADDRESS and (named := _parsed(request.headers.get("X-Real-IP", ""))):
                peer = str(named)
            client = self.client(peer, request.headers.getall(FORWARDED_FOR, ()))
            if client == request.remote:
                return await handler(request)
            copy = request.clone(remote=client)
            try:
                return await handler(copy)
            finally:
                request.update(copy)  # aiohttp answers the original; a page's headers need this

        return real_client


def _parsed(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    if match := _WITH_PORT.fullmatch(text := text.strip()):
        text = match[1] or match[2]
    try:
        address = ipaddress.ip_address(text.partition("%")[0])  # a zone may be any text
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address

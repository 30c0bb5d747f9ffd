"""Builds the URLs at which an HTTP client reaches this cluster, also through a proxy."""

import re
from urllib.parse import quote

from aiohttp import web

_PORT = re.compile(r"[1-9][0-9]{0,4}")
_PORT_MAX = 65535
# Left out with either scheme: a proxy behind a balancer that ends TLS reports https and port 80.
_DEFAULT_PORTS = ("80", "443")


def base_url(request: web.Request, public_url: str) -> str:
    """Returns `advertise.public_url`, or else the scheme and host that this request was sent to.

    The headers of a proxy need no trust, because the answer goes only to their sender. They may
    turn http into https, and never the other way.
    """
    if public_url:
        return public_url
    forwarded = request.forwarded[0] if request.forwarded else {}

    def from_proxy(name: str) -> str:
        listed = request.headers.get(f"X-Forwarded-{name}", "")
        return forwarded.get(name) or listed.partition(",")[0].strip()

    scheme = "https" if from_proxy("proto").lower() == "https" else request.scheme
    host = (from_proxy("host") or request.host).encode("ascii", "replace").decode()
    port, has_port = from_proxy("port"), ":" in host.rpartition("]")[2]
    is_valid = _PORT.fullmatch(port) and int(port) <= _PORT_MAX
    if is_valid and not has_port and port not in _DEFAULT_PORTS:
        host += f":{port}"
    return f"{scheme}://{host}"


def clone_url(request: web.Request, public_url: str, path: str) -> str:
    """Returns the clone URL of the repository at a normalized path, for this request's client."""
    return f"{base_url(request, public_url)}/{quote(path)}.git"

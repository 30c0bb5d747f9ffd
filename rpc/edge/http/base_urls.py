"""The address at which a client of HTTP reaches this cluster."""

from __future__ import annotations

from aiohttp import web


def base_url(request: web.Request, public_url: str) -> str:
    """`advertise.public_url`, or else the address that this request was sent to.

    The headers of a proxy need no trust, because the answer goes only to their sender. They may
    turn http into https, and never the other way.
    """
    if public_url:
        return public_url
    forwarded = request.forwarded[0] if request.forwarded else {}

    def told(name: str) -> str:
        listed = request.headers.get(f"X-Forwarded-{name}", "")
        return forwarded.get(name) or listed.partition(",")[0].strip()

    scheme = "https" if told("proto").lower() == "https" else request.scheme
    host = (told("host") or request.host).encode("ascii", "replace").decode()
    return f"{scheme}://{host}"

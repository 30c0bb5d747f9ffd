"""Decides whether an address is a loopback address, for both servers and clients.

Clients import it before anything heavy: standard library only.
"""

import ipaddress


def is_loopback(host: str) -> bool:
    """Returns whether a host is `localhost` or a loopback address. Resolves no names."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_local_endpoint(endpoint: str) -> bool:
    """Returns whether `HOST:PORT`, `[V6]:PORT`, a bare host or `unix:PATH` is on this machine."""
    if endpoint.startswith("unix:"):
        return True
    return is_loopback(endpoint.rpartition(":")[0].strip("[]") or endpoint)

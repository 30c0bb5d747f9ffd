"""Validates the values that several configuration sections share: addresses, names and units."""

import re
import socket
from typing import Annotated

from pydantic import AfterValidator

NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")
_TAKES_UNIT = re.compile(r"(^|_)(bytes|s)(_|$)")
_WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - valid listen addresses


def split_address(address: str) -> tuple[str, int]:
    """Splits `HOST:PORT` or `[V6]:PORT`.

    Returns:
        The host without brackets and the port.

    Raises:
        ValueError: no port, or a port outside 1..65535.
    """
    host, separator, port = address.rpartition(":")
    if not separator or not host:
        raise ValueError(f"expected HOST:PORT, got {address!r}")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"an IPv6 address needs brackets, as in [::1]:7420; got {address!r}")
    if not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError(f"port must be 1 to 65535, got {address!r}")
    return host, int(port)


def is_wildcard(host: str) -> bool:
    """Returns whether the host is a wildcard address such as 0.0.0.0."""
    return host in _WILDCARDS


def machine_host() -> str:
    """Returns the host name of the machine, in lower case."""
    return socket.gethostname().lower()


def machine_name() -> str:
    """Returns the host name of the machine up to its first dot."""
    return machine_host().partition(".")[0]


def takes_unit(key: str) -> bool:
    """Returns whether a key's name marks it as seconds or bytes, so its value may have a unit."""
    return _TAKES_UNIT.search(key) is not None


def _check_address(address: str) -> str:
    split_address(address)
    return address


def _check_reachable_address(address: str) -> str:
    host, _port = split_address(address)
    if is_wildcard(host):
        raise ValueError(f"{address!r} is a wildcard address; name the one to connect to")
    return address


def _check_node_name(name: str) -> str:
    if not NODE_NAME.fullmatch(name):
        raise ValueError(
            f"node name {name!r} must be 1 to 32 of a-z, 0-9 and '-', with no '-' at either end"
        )
    return name


Address = Annotated[str, AfterValidator(_check_address)]
ReachableAddress = Annotated[str, AfterValidator(_check_reachable_address)]
NodeName = Annotated[str, AfterValidator(_check_node_name)]

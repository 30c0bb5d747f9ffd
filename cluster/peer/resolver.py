"""Finds the IP addresses of other nodes, also while DNS is slow or down.

An outdated address does no harm, because TLS proves which node answers. Must not open connections.
"""

import asyncio
import dataclasses
import ipaddress
import re
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from urllib.parse import quote, unquote

from quorepo.storage.processes.external_calls import DNS, STALLED_S, call_external

_SLOW_S = 0.25  # a lookup that takes longer delays nobody who has an address to try
_NSSWITCH = Path("/etc/nsswitch.conf")


def host_of(address: str) -> str:
    """Returns the host of HOST:PORT or [HOST]:PORT."""
    return address.rpartition(":")[0].strip("[]")


def source_ip(grpc_peer: str) -> str:
    """Returns the IP address in gRPC's name of a caller, such as `ipv6:%5B::1%5D:5000`."""
    return host_of(unquote(grpc_peer).partition(":")[2])


def grpc_target(address: str, ips: Sequence[str]) -> str:
    """Returns a gRPC target for the port of `address` at `ips`, which needs no lookup.

    gRPC tries the next IP address when one is silent for 250 ms (RFC 8305).
    """
    if list(ips) == [host_of(address)]:
        return address

    # A target has one family, so IPv4 addresses are mapped. gRPC unmaps them without IPv6.
    port = address.rpartition(":")[2]
    mapped = (quote(ip, safe=":") if ":" in ip else f"::ffff:{ip}" for ip in ips)
    return "ipv6:" + ",".join(f"[{ip}]:{port}" for ip in mapped)


def is_name_gone(error: OSError) -> bool:
    """Returns whether a failed lookup proves that its name does not exist. Blocks.

    Only plain DNS is known to tell an outage from an unknown name. glibc reports the result of the
    last source that it has asked, so RHEL's `myhostname` after `dns` hides an outage. And systemd's
    `resolve` reports a SERVFAIL as an unknown name.
    """
    if error.errno != socket.EAI_NONAME:
        return False

    try:
        sources = _NSSWITCH.read_text(errors="replace")
    except OSError as unread:
        # Without the file, musl and glibc 2.33 or newer ask the hosts file and then DNS.
        return isinstance(unread, FileNotFoundError)

    lines = re.findall(r"(?m)^[ \t]*hosts[ \t]*:([^#\n]*)", sources)
    return all(line.split() in (["dns"], ["files", "dns"]) for line in lines)


@dataclasses.dataclass(slots=True)
class _Name:
    """What is known about a host name."""

    ips: Sequence[str] = ()
    failure: str = ""  # of the last lookup that has finished
    lookup: asyncio.Future[None] | None = None
    lookup_began: float = 0.0
    timed_out: bool = False  # the last lookup that has finished failed after a long wait


class Resolver:
    """Looks host names up with the system's resolver, and keeps the last answers for an outage.

    Use it only on one event loop.
    """

    def __init__(self) -> None:
        self._names: dict[str, _Name] = {}

    def failure(self, host: str) -> str:
        """Returns why the last lookup of a host failed, or ""."""
        return self._names[host].failure if host in self._names else ""

    def is_stalled(self, hosts: Iterable[str]) -> bool:
        """Returns whether the DNS lookups of all these hosts hang or time out.

        IP addresses do not count.
        """
        names = [self._names[host] for host in hosts if host in self._names]
        overdue = time.monotonic() - STALLED_S
        return bool(names) and all(
            name.timed_out
            or (name.lookup and not name.lookup.done() and name.lookup_began < overdue)
            for name in names
        )

    async def resolve(
        self, host: str, timeout_s: float, seen_at: Callable[[], Sequence[str]] = tuple
    ) -> Sequence[str]:
        """Returns the IP addresses to try for a host; none if none is known within `timeout_s`.

        `seen_at` returns the addresses of other live connections with that node. They and the last
        answer stand in for a lookup that fails or is slow.
        """
        if _is_ip(host):
            return [host]

        name = self._names.setdefault(host, _Name())
        if name.lookup is None or name.lookup.done():
            name.lookup = call_external(DNS, lambda: _look_up(host, name))
            name.lookup_began = time.monotonic()
        lookup = name.lookup

        deadline = time.monotonic() + timeout_s
        while not lookup.done() and (now := time.monotonic()) < deadline:
            if now >= name.lookup_began + _SLOW_S and (name.ips or seen_at()):
                break
            await asyncio.wait([lookup], timeout=min(_SLOW_S, deadline - now))

        if lookup.done() and not name.failure:
            return name.ips
        return list(dict.fromkeys([*seen_at(), *name.ips]))


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _look_up(host: str, name: _Name) -> None:
    began = time.monotonic()
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        name.failure = "not a valid host name"
    except OSError as error:
        name.failure = error.strerror or str(error)
        if is_name_gone(error):
            # A pod's name vanishes with its address. Waiting there would delay the next pod.
            name.ips = ()
    else:
        numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV  # keeps the scope of IPv6
        ips = (socket.getnameinfo(entry[4], numeric)[0] for entry in found)
        name.ips = list(dict.fromkeys(ips))
        name.failure = ""

    name.timed_out = bool(name.failure) and time.monotonic() > began + STALLED_S

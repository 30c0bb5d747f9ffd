"""TCP sockets for a host with several addresses: a listener binds all, and a caller tries all.

Owns what `::` means to a listener: every address of the machine, IPv4 too. Each family has a socket
of its own, so that callers are known by their plain addresses.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Sequence

_NO_SUCH_FAMILY = frozenset((errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL))


def host_to_bind(host: str) -> str | None:
    """Converts a listen host for `getaddrinfo` and asyncio: `::` becomes None, which means all
    addresses of all families.
    """
    return None if host == "::" else host


def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """Opens a listening socket on each address of `host`, all at one port; 0 picks a free one.

    Raises OSError; then none is left open.
    """
    found = socket.getaddrinfo(
        host_to_bind(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    sockets: list[socket.socket] = []
    refused: OSError | None = None
    try:
        for family, address in dict.fromkeys((family, entry[0]) for family, *_, entry in found):
            try:
                sockets.append(socket.create_server((str(address), port), family=family))
            except OSError as error:
                if error.errno not in _NO_SUCH_FAMILY:
                    raise
                refused = error  # a machine without IPv6, say
            else:
                port = sockets[0].getsockname()[1]
    except OSError:
        for opened in sockets:
            opened.close()
        raise
    if refused is not None and not sockets:
        raise refused
    return sockets


async def connect(ips: Sequence[str], port: int, timeout_s: float) -> socket.socket:
    """Connects to the first IP address that answers. Each gets its share of the time.

    Raises OSError, the last address's. A TimeoutError is one.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    failure = OSError(errno.EADDRNOTAVAIL, "no address to connect to")
    for tried, ip in enumerate(ips):
        try:
            async with asyncio.timeout((deadline - loop.time()) / (len(ips) - tried)):
                return await _connect_to(ip, port)
        except OSError as error:
            failure = error
    raise failure


async def _connect_to(ip: str, port: int) -> socket.socket:
    made = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
    try:
        made.setblocking(False)
        await asyncio.get_running_loop().sock_connect(made, (ip, port))
    except BaseException:
        made.close()
        raise
    return made

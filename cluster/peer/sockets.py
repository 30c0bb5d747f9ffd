"""Opens TCP sockets for a host with several IP addresses: a server binds all of them, and a client
tries all.

Owns what `::` means to a listener: every address of the machine, IPv4 too. Each family has a socket
of its own, so that callers are known by their plain addresses.
"""

import asyncio
import errno
import socket
from collections.abc import Sequence

_NEXT_ADDRESS_S = 0.25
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
    """Connects to the first IP address that answers. The attempts overlap, as in RFC 8305.

    Raises OSError. A TimeoutError is one.
    """
    from aiohappyeyeballs import start_connection  # most importers of this module only listen

    if not ips:
        raise OSError(errno.EADDRNOTAVAIL, "no address to connect to")

    addresses = [
        (socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port))
        for ip in ips
    ]
    async with asyncio.timeout(timeout_s):
        return await start_connection(addresses, happy_eyeballs_delay=_NEXT_ADDRESS_S)

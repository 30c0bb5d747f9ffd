"""DNS resolvers for aiohttp's client, which replace the default one because its lookups can hang
the process.

That one uses libuv's thread pool. Two hung lookups there block every other, and the process's exit.
"""

import math
import socket

from aiohttp.abc import AbstractResolver, ResolveResult

from quorepo.cluster.peer.resolver import Resolver
from quorepo.rpc.config.config_types import split_address


class CheckedTargets(AbstractResolver):
    """An aiohttp resolver that returns a fixed list of already validated addresses, and never
    queries DNS.
    """

    def __init__(self, targets: list[str]) -> None:
        self._targets = targets

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Returns the fixed, already validated addresses, whatever host and port are asked for."""
        return [_result(host, *split_address(target)) for target in self._targets]

    async def close(self) -> None:
        """Does nothing, because it holds no resources."""


class ConfiguredHosts(AbstractResolver):
    """An aiohttp resolver for the few hosts in the configuration, which reuses the last answers
    during a DNS outage.
    """

    def __init__(self) -> None:
        self._resolver = Resolver()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Resolves a host name to its IP addresses, or to the last known ones during a DNS outage.
        Raises OSError if there are none.
        """
        ips = await self._resolver.resolve(host, math.inf)  # the request has a timeout
        if not ips:
            raise OSError(f"cannot resolve {host}: {self._resolver.failure(host)}")
        return [_result(host, ip, port) for ip in ips]

    async def close(self) -> None:
        """Does nothing, because it holds no resources."""


def _result(host: str, ip: str, port: int) -> ResolveResult:
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    return ResolveResult(
        hostname=host, host=ip, port=port, family=family, proto=0, flags=socket.AI_NUMERICHOST
    )

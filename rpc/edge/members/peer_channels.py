"""Keeps gRPC channels to the other nodes' public API, to check their health and to forward calls to
them.

Owns how they are trusted, and when a caller's token may travel on them.
"""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2, health_pb2_grpc

from quorepo.cluster.peer.clients import handshake_failure
from quorepo.cluster.peer.resolver import Resolver, grpc_target, host_of
from quorepo.cluster.state.rows import NodeRow
from quorepo.rpc.common.loopback import is_local_endpoint
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.tls import api_credentials
from quorepo.storage.errors import ConfigError, Unavailable
from quorepo.storage.processes.external_calls import ExternalCall

PASSED_ON = "quorepo-passed-on"  # metadata of a call that came from another node
_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 5000),  # for one attempt to connect: three round trips
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.use_local_subchannel_pool", 1),  # or a new channel would share the old connection
]
_SILENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
_NEW_CHANNEL_S = 5.0  # a far node may need more than one call's timeout for the handshake
_RELOAD_S = 0.5
_LOOKUP_S = 0.25  # a slower lookup continues, and a later call gets its result
_LAST_CALLS_S = 3600.0  # on a channel that was replaced; their own timeouts end them sooner

_PROBLEMS = {
    grpc.StatusCode.UNIMPLEMENTED: "runs an older release, which lacks this call",
    grpc.StatusCode.UNAVAILABLE: "is not reachable, or does not serve",
    grpc.StatusCode.DEADLINE_EXCEEDED: "did not answer in time",
    grpc.StatusCode.UNAUTHENTICATED: "does not accept your credential",
}


class NoAnswer(Exception):
    """Raised when a call to another node fails or times out.

    The message is written to follow the node's name, as in "NODE refuses: ...".
    """

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(_PROBLEMS.get(code) or f"refuses: {details}")
        self.code, self.details = code, details


class PeerChannels:
    """Keeps one open gRPC channel to the public API of each other node.

    The channels use TLS if this node does, because either all nodes of a cluster use TLS or none.
    """

    def __init__(self, config: NodeConfig) -> None:
        self.failed_handshakes: dict[str, str] = {}  # the cause by address; "": another failure
        self._config = config
        self._credentials = None if config.grpc.tls is None else api_credentials(config)
        self._reload = ExternalCall("the files of [grpc.tls]", self._load_credentials)
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._opened_at: dict[str, float] = {}
        self._replaced: dict[asyncio.Task[None], grpc.aio.Channel] = {}
        self._resolver = Resolver()
        self._routes: dict[str, Sequence[str]] = {}
        self._ips: dict[str, set[str]] = {}  # of each channel; empty: gRPC looks the name up

    def set_route(self, address: str, ips: Sequence[str]) -> bool:
        """Records the IP addresses at which Raft reaches the node of `address`, as a fallback for
        when its name does not resolve.

        Returns whether that has changed.
        """
        before = self._routes.get(address)
        self._routes[address] = ips
        return ips != before

    async def unresolved_host(self, node: NodeRow) -> str:
        """Returns a host that a node advertises and this machine cannot resolve, or ""."""
        hosts = sorted({host_of(node.grpc_address), host_of(node.peer_address)} - {""})
        await asyncio.gather(*(self._resolver.resolve(host, _LOOKUP_S) for host in hosts))
        return next(filter(self._resolver.failure, hosts), "")

    def is_dns_stalled(self, addresses: list[str]) -> bool:
        """Returns whether the DNS lookups for all these addresses hang."""
        return self._resolver.is_stalled(map(host_of, addresses))

    async def health(self, address: str, timeout_s: float) -> bool | None:
        """Returns whether the node at `address` is ready, according to its gRPC health check; None
        if it does not answer in time.
        """
        channel = await self._channel(address)
        stub = health_pb2_grpc.HealthStub(channel)
        try:
            answer = await stub.Check(
                health_pb2.HealthCheckRequest(service="readiness"), timeout=timeout_s
            )
        except grpc.aio.AioRpcError as error:
            self.failed_handshakes[address] = handshake_failure(error.details() or "")
            self._failed(address, channel, error)
            return None
        self.failed_handshakes.pop(address, None)
        return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)

    async def forward(
        self,
        address: str,
        method: str,
        request: Message,
        kind: Any,
        context: grpc.aio.ServicerContext[Any, Any],
        timeout_s: float,
    ) -> Any:
        """Forwards a gRPC call to another node with the caller's token, and returns the response,
        or None if the call fails.
        """
        try:
            return await self.ask(
                address, method, request, kind, authorization_of(context), timeout_s
            )
        except NoAnswer:
            return None

    async def ask[Answer: Message](
        self,
        address: str,
        method: str,
        request: Message,
        kind: type[Answer],
        authorization: str,
        timeout_s: float,
    ) -> Answer:
        """Makes a gRPC call to another node with the original caller's token, and returns the
        response. Raises NoAnswer.

        The token never leaves the machine without TLS, and a forwarded call is not forwarded again.
        """
        if self._credentials is None and not is_local_endpoint(address):
            raise NoAnswer(
                grpc.StatusCode.FAILED_PRECONDITION, "tokens are not forwarded without grpc.tls"
            )
        metadata = [(PASSED_ON, "1"), ("authorization", authorization)]
        channel = await self._channel(address)
        call: Any = channel.unary_unary(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=kind.FromString,
        )
        try:
            answer: Answer = await call(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            self._failed(address, channel, error)
            raise NoAnswer(error.code(), error.details() or "") from None
        return answer

    async def close(self) -> None:
        """Closes all channels."""
        for channel in [*self._channels.values(), *self._replaced.values()]:
            await channel.close()
        await asyncio.gather(*self._replaced)

    def _failed(self, address: str, channel: grpc.aio.Channel, error: grpc.aio.AioRpcError) -> None:
        """Drops the channel to a silent node, which may come back at another IP address.

        The channel would keep a dead connection for minutes.
        """
        is_new = time.monotonic() < self._opened_at[address] + _NEW_CHANNEL_S
        if error.code() in _SILENT and self._channels.get(address) is channel and not is_new:
            self._drop(address)

    def _drop(self, address: str) -> None:
        channel = self._channels.pop(address)
        closing = asyncio.create_task(channel.close(_LAST_CALLS_S))
        self._replaced[closing] = channel
        closing.add_done_callback(self._replaced.pop)

    async def _channel(self, address: str) -> grpc.aio.Channel:
        """Returns the channel to an address. A new connection gets the current IP addresses and
        certificates."""
        channel = self._channels.get(address)
        if channel is not None and channel.get_state() is grpc.ChannelConnectivity.READY:
            return channel

        ips: Sequence[str] = ()
        if self._credentials is not None:  # only TLS makes an outdated address safe
            ips = await self._resolver.resolve(
                host_of(address), _LOOKUP_S, lambda: self._routes.get(address, ())
            )
            if channel := self._channels.get(address):
                is_old = time.monotonic() > self._opened_at[address] + _NEW_CHANNEL_S
                is_idle = channel.get_state() is grpc.ChannelConnectivity.IDLE
                if (is_old and is_idle) or set(ips) != self._ips[address]:
                    self._drop(address)
            if address not in self._channels:
                with contextlib.suppress(Unavailable):  # health reports files that hang
                    await self._reload.run(_RELOAD_S)

        if address not in self._channels:
            self._channels[address] = self._open(address, ips)
            self._opened_at[address] = time.monotonic()
            self._ips[address] = set(ips)
        return self._channels[address]

    def _load_credentials(self) -> None:
        # The previous ones stay; the watches of these files report the error.
        with contextlib.suppress(ConfigError, OSError):
            self._credentials = api_credentials(self._config)

    def _open(self, address: str, ips: Sequence[str]) -> grpc.aio.Channel:
        if self._credentials is None:
            return grpc.aio.insecure_channel(address, options=_OPTIONS)

        target = grpc_target(address, ips) if ips else address
        options = [*_OPTIONS, ("grpc.default_authority", address)]  # the name that TLS verifies
        return grpc.aio.secure_channel(target, self._credentials, options=options)


def authorization_of(context: grpc.aio.ServicerContext[Any, Any]) -> str:
    """Returns the credential that a call came with, or "" if it has none."""
    value = dict(context.invocation_metadata() or ()).get("authorization")
    return value if isinstance(value, str) else ""


def was_forwarded(context: grpc.aio.ServicerContext[Any, Any]) -> bool:
    """Returns whether another node has forwarded this call."""
    return any(key == PASSED_ON for key, _ in context.invocation_metadata() or ())

"""The public gRPC server of a node: all services, health and reflection on one port.

Owns the server's options and what health says.
"""

import asyncio
import contextlib
import importlib
import logging
import sys
import time
from collections.abc import Callable, Sequence
from typing import cast

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health_aio
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc

from quorepo.cluster.peer.sockets import listening_sockets
from quorepo.rpc.common.methods import PACKAGE
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.background import BackgroundJob, JobRunner
from quorepo.rpc.edge.grpc.calls.interceptor import Methods
from quorepo.rpc.edge.grpc.services.content.transfer_service import TransferService
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.listening import listen_when_free
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

LIVENESS, READINESS = "liveness", "readiness"
_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
_UNREADY_POLL_INTERVAL_S = 0.2  # a node that starts, or lost its leader, is seen soon
_READY_POLL_INTERVAL_S = 0.5
# For pushes and fetches to end before the server closes: as long as HTTP's get
# (http/http_server.py).
_TRANSFER_GRACE_S = 10.0
_UNTIL_STOP_S = 1e6  # a grace that `stop` cuts short
_UNCHECKED_CALLS = 16
_GOAWAY_S_FIRST = 5.0  # a balancer has dropped the node by then
_GOAWAY_S_MAX = 60.0

_OPTIONS = [
    ("grpc.so_reuseport", 1),  # a new server listens before the old one stops
    ("grpc.max_receive_message_length", 4 * 1024 * 1024),
    ("grpc.max_metadata_size", 32 * 1024),  # or tokens above 8 KiB are refused at random
    ("grpc.max_send_message_length", 8 * 1024 * 1024),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
]


class GrpcServer:
    """Serves quorepo.v1 on one address, in the running event loop."""

    def __init__(
        self,
        methods: Methods,
        services: Sequence[object],
        transfers: TransferService,
        readiness: Readiness,
        jobs: JobRunner,
        api: ApiSection,
        address: str,
        tls: Callable[[], grpc.ServerCredentials] | None,
    ) -> None:
        """`services` are the servicers of quorepo.v1, and `transfers` is one of them.

        `address` is HOST:PORT; without `tls` a loopback one (rpc/config/listener_config.py).
        """
        self._transfers = transfers
        self._readiness = readiness
        self._address = address
        self._tls = tls
        self._health = health_aio.HealthServicer()
        self._jobs = jobs
        self._watching = contextlib.AsyncExitStack()
        self._methods = methods
        # `Methods` shares api.calls_max between users. This bounds the calls that it has not
        # checked yet, or is refusing.
        self._calls_max = 2 * api.calls_max + api.watchers_max * 5 // 4 + _UNCHECKED_CALLS
        self._server = self._new_server()
        self._closing: dict[asyncio.Task[None], grpc.aio.Server] = {}  # until their calls end
        self._kept_clients_at = time.monotonic()
        self._goaway_at = self._kept_clients_at + _GOAWAY_S_FIRST
        self._add_services(methods, services, api)

    async def start(self) -> None:
        """Starts listening, and keeps the health service in step with the core's readiness.

        Raises:
            ConfigError: the address is taken.
        """
        await self._bind()
        await self._set_readiness(ready=False)
        await self._health.set(LIVENESS, _SERVING)
        await self._server.start()
        await self._watching.enter_async_context(self._jobs.running([self._readiness_job()]))
        log.info("grpc serving", extra=fields(address=self._address))

    def stop_listening(self) -> None:
        """Stops accepting gRPC calls, and sends HTTP/2 GOAWAY so that clients use another node.
        Running calls continue.
        """
        self._retire(self._server)

    async def stop(self, grace_s: float) -> None:
        """Reports the server as not serving to health checks, lets running calls finish within
        `grace_s`, and closes it.

        Pushes and fetches get longer, unless `grace_s` is 0.
        """
        await self._watching.aclose()
        await self._set_readiness(ready=False)
        if grace_s:
            await self._transfers.finish(_TRANSFER_GRACE_S)
        servers = {self._server, *self._closing.values()}
        await asyncio.gather(*(server.stop(grace_s) for server in servers), *self._closing)

    def _new_server(self) -> grpc.aio.Server:
        return grpc.aio.server(
            handlers=[self._methods], options=_OPTIONS, maximum_concurrent_rpcs=self._calls_max
        )

    def _retire(self, server: grpc.aio.Server) -> None:
        task = asyncio.create_task(server.stop(_UNTIL_STOP_S))
        self._closing[task] = server
        task.add_done_callback(self._closing.pop)

    async def _shed_clients(self) -> None:
        """Asks clients to reconnect, with backoff, while other nodes would serve them better.

        gRPC sends GOAWAY only when a server stops, so a new server takes over the port.
        """
        now = time.monotonic()
        if not self._readiness.shedding.is_set() or self._readiness.is_leaving:
            self._kept_clients_at = now
            self._goaway_at = now + _GOAWAY_S_FIRST
        elif now >= self._goaway_at and not self._methods.downloads:
            self._goaway_at = now + min(now - self._kept_clients_at, _GOAWAY_S_MAX)
            new = self._new_server()
            self._add_port(new)
            old, self._server = self._server, new
            try:
                await new.start()
            finally:
                self._retire(old)

    async def _bind(self) -> None:
        """Binds the gRPC port, and waits briefly if a previous process that is exiting still holds
        it.
        """

        async def bind() -> None:
            # With SO_REUSEPORT alone, two nodes on one port would silently split the traffic.
            for trial in listening_sockets(*split_address(self._address)):
                trial.close()
            self._add_port(self._server)

        try:
            await listen_when_free(bind)
        except (OSError, RuntimeError) as error:
            raise ConfigError(
                f"listen.grpc {self._address!r} cannot be bound: {error}",
                next_step="stop what listens there or choose another port",
            ) from error

    def _add_port(self, server: grpc.aio.Server) -> None:
        """Adds the listening address to `server`, with TLS if it is configured. Raises
        RuntimeError. Credentials that reload their certificate serve only one server.
        """
        if self._tls is None:
            server.add_insecure_port(self._address)
        else:
            server.add_secure_port(self._address, self._tls())

    def _readiness_job(self) -> BackgroundJob:
        """Returns the job that sets the health of `readiness` and of the whole server (``""``) from
        the core's state: formed, leaders known, and caught up."""
        known: bool | None = None

        async def step() -> None:
            nonlocal known
            if known and self._readiness.is_check_stale():
                await self._set_readiness(ready=False)  # until it is known what happened meanwhile
                known = False
            ready = await self._readiness.check()
            if ready != known:
                log.info("readiness", extra=fields(ready=ready))
                await self._set_readiness(ready=ready)
                known = ready
            await self._shed_clients()

        def interval_s() -> float:
            return _READY_POLL_INTERVAL_S if known else _UNREADY_POLL_INTERVAL_S

        return BackgroundJob("readiness", step, interval_s, starts_immediately=True)

    async def _set_readiness(self, *, ready: bool) -> None:
        for service in ("", READINESS):
            await self._health.set(service, _SERVING if ready else _NOT_SERVING)

    def _add_services(self, methods: Methods, services: Sequence[object], api: ApiSection) -> None:
        server = cast(grpc.aio.Server, methods)  # as generated code sees it
        names = [add_service(service, server) for service in services]
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        names.append(health_pb2.DESCRIPTOR.services_by_name["Health"].full_name)
        if api.channelz:  # behind authentication, as every service but health
            channelz = importlib.import_module("grpc_channelz.v1.channelz")
            channelz_grpc = importlib.import_module("grpc_channelz.v1.channelz_pb2_grpc")
            channelz_grpc.add_ChannelzServicer_to_server(channelz.aio.ChannelzServicer(), server)
        if self._tls is None:  # it asks for no token: on this machine only
            reflected = reflection.aio.ReflectionServicer([*names, reflection.SERVICE_NAME])
            reflection_pb2_grpc.add_ServerReflectionServicer_to_server(reflected, server)


def add_service(service: object, server: object) -> str:
    """Registers a servicer through the module of its generated base class. Returns the service's
    full name."""
    (base,) = type(service).__bases__
    getattr(sys.modules[base.__module__], f"add_{base.__name__}_to_server")(service, server)
    return f"{PACKAGE}.{base.__name__.removesuffix('Servicer')}"

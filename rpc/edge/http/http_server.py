"""Builds, starts and stops the edge's HTTP servers: one for git clients, and one for /metrics.

Its middleware logs each git request, and turns an unhandled error into a response.
"""

import asyncio
import dataclasses
import logging
import math
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError, LineTooLong

from quorepo.cluster.peer.sockets import host_to_bind
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.config.listener_config import MetricsSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.health.process_metrics import ProcessMetrics
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.http.ready_route import ready_routes
from quorepo.rpc.edge.http.smart_http import error_response
from quorepo.rpc.edge.listening import BACKLOG, listen_when_free
from quorepo.rpc.edge.metrics import EdgeMetrics, MetricSample
from quorepo.rpc.edge.request.client_address import TrustedProxies
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.http_keys import ANSWERED_READ, RECORD
from quorepo.storage.errors import FatalError, QuorepoError, Unauthenticated
from quorepo.storage.limits import StorageLimits
from quorepo.storage.processes.linux_constants import TCP_USER_TIMEOUT
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_ENDED_KEPT_MAX = 100
_HEADER_BYTES_MAX = 32 * 1024  # a browser sends all cookies of a domain in one header
_IDLE_WHILE_SHEDDING_S = 5.0  # a balancer has dropped the node by then
_C_INT_MAX = 2**31 - 1

_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _ClientMistakes(logging.Filter):
    """A log filter that demotes malformed HTTP and client disconnects to INFO, with no traceback.

    Anybody can cause these errors, so they must neither fill the log nor set off an alarm.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        is_gone = isinstance(error, ConnectionError) and type(error) is not ConnectionRefusedError
        if is_gone or isinstance(error, HttpProcessingError | web.RequestPayloadError):
            why = str(error).partition("\n\n")[0].replace("\n", " ")[:200]
            if isinstance(error, LineTooLong):  # its text quotes the line, which may be a secret
                why = "the URL or a header is too long"
            record.msg, record.args = "%s (%s)", (record.getMessage(), why)
            record.exc_info, record.exc_text = None, None
            record.levelno, record.levelname = logging.INFO, "INFO"
        return True


_CLIENT_MISTAKES = _ClientMistakes()


@dataclasses.dataclass(slots=True)
class _Connections:
    """Tracks the HTTP connections and their running requests, for a drain or a shutdown."""

    # By the task of a request, which outlives the handler until the answer is written.
    busy: dict[object, web.RequestHandler] = dataclasses.field(default_factory=dict)
    # The number of each connection's answers. uvloop's transports allow no weak references.
    commands: dict[web.RequestHandler, int] = dataclasses.field(default_factory=dict)

    async def close_idle(self, shedding: asyncio.Event) -> None:
        """Closes quiet clients' connections while the node sheds, since no answer tells them."""
        while await shedding.wait():
            await asyncio.sleep(_IDLE_WHILE_SHEDDING_S)
            for connection in self.commands.keys() - self.busy.values():
                tcp = connection.transport and connection.transport.get_extra_info("socket")
                if shedding.is_set() and tcp and tcp.family != socket.AF_UNIX:  # else it is a front
                    connection.force_close()


_CONNECTIONS = web.AppKey("connections", _Connections)


def mark_connection_busy(request: web.Request) -> None:
    """Marks a request's connection as busy, so that a drain or shutdown leaves it open."""
    task, busy = asyncio.current_task(), request.app[_CONNECTIONS].busy
    assert task is not None
    if task not in busy:
        busy[task] = request.protocol
        task.add_done_callback(busy.pop)


def git_application(
    routes: list[web.RouteDef],
    failures: Failures,
    metrics: EdgeMetrics,
    limits: StorageLimits,
    proxies: TrustedProxies,
    shedding: asyncio.Event,
) -> web.Application:
    """Builds the application that serves git over HTTP, /healthz and /readyz.

    While `shedding` is set, each answer closes its connection, so that a balancer chooses again.
    """
    connections = _Connections()

    @web.middleware
    async def observe(request: web.Request, handler: _Handler) -> web.StreamResponse:
        started = time.monotonic()
        status = "cancelled"
        mark_connection_busy(request)
        try:
            response = await _guarded(failures, metrics, request, handler)
            status = str(response.status)
            return response
        except web.HTTPException as error:
            status = str(error.status)
            raise
        except ConnectionError:
            if request.transport is not None and not request.transport.is_closing():
                raise
            # Nobody gets this. aiohttp would keep the error, and its frames, in a reference cycle.
            return web.Response(status=500)
        finally:
            metrics.http_requests.labels(status).inc()
            log.log(
                _level(request, status),
                "request",
                extra=fields(
                    method=request.method,
                    path=request.path,
                    service=request.query.get("service", "")[:32],
                    status=status,
                    seconds=round(time.monotonic() - started, 4),
                    client=request.remote,
                    agent=request.headers.get("User-Agent", "")[:80],
                ),
            )

    async def closing_idle(_: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(connections.close_idle(shedding), name="close idle connections")
        yield
        task.cancel()
        await asyncio.wait([task])

    application = web.Application(middlewares=[proxies.middleware(), observe])
    application.add_routes(routes)
    application.on_response_prepare.append(_session_end(limits, shedding, connections.commands))
    application.cleanup_ctx.append(closing_idle)
    application[_CONNECTIONS] = connections
    return application


def _level(request: web.Request, status: str) -> int:
    """Returns the log level of a request's line.

    Pushes and refused logins are logged elsewhere, every git begins with a 401, and successful
    probes may come every two seconds, so these get DEBUG. So do successful API reads, as the line
    would cost a small one a quarter of its time, and the audit counts them.
    """
    if status == "200" and request.path in ("/healthz", "/readyz"):
        return logging.DEBUG
    if request.get(ANSWERED_READ):
        return logging.DEBUG
    change = request.get(RECORD)
    is_logged = status == "401" or (change is not None and change.has_line)
    return logging.DEBUG if is_logged else logging.INFO


def _session_end(
    limits: StorageLimits, shedding: asyncio.Event, commands: dict[web.RequestHandler, int]
) -> Callable[[web.Request, web.StreamResponse], Awaitable[None]]:
    """Returns a hook that closes a connection after its last allowed request, or when the client
    reads nothing for the request idle timeout.

    The kernel does the latter (tcp(7), TCP_USER_TIMEOUT): it alone knows whether a slow client
    takes a little, and it still does when the answer has left this process.
    """
    idle_ms = min(math.ceil(limits.request_idle_s * 1000), _C_INT_MAX)

    async def count(request: web.Request, response: web.StreamResponse) -> None:
        if request.transport is None:
            return  # the client is gone
        connection = request.protocol
        before = commands.get(connection, 0)
        if not before:
            tcp = request.transport.get_extra_info("socket")
            if tcp.family != socket.AF_UNIX:  # else a front has the client
                tcp.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, idle_ms)
        if not before and len(commands) % _ENDED_KEPT_MAX == 0:
            for ended in [known for known in commands if known.transport is None]:
                del commands[ended]
        commands[connection] = before + 1
        if commands[connection] >= limits.session_commands_max or shedding.is_set():
            response.force_close()
            response.headers["Connection"] = "close"

    return count


async def _guarded(
    failures: Failures, metrics: EdgeMetrics, request: web.Request, handler: _Handler
) -> web.StreamResponse:
    try:
        return await handler(request)
    except QuorepoError as error:
        # Every git begins with a GET without a credential, and sends one only after a 401.
        is_first_try = request.method == "GET" and not request.headers.get("Authorization")
        if not (is_first_try and isinstance(error, Unauthenticated)):
            metrics.errors.labels(error.reason).inc()
        return error_response(error)
    except web.HTTPException, ConnectionError:
        raise
    except FatalError as error:
        failures.on_fatal(error)
        raise
    except Exception as error:  # the client gets an answer  # noqa: BLE001
        return error_response(
            QuorepoError(failures.report(log, "request failed", request.path, error))
        )


def metrics_application(
    metrics: EdgeMetrics,
    of_fronts: Callable[[], Awaitable[list[MetricSample]]],
    core: Core,
    readiness: Readiness,
    logins: Logins,
    guard: Guard,
    refused_logins: RefusedLogins,
    config: MetricsSection,
    proxies: TrustedProxies,
) -> web.Application:
    """Builds the application for GET /metrics: the edge's metrics, then the core's if it is up.

    Behind TLS, which may leave the machine, only users with a token get it.
    """
    open_to_all = config.tls is None
    processes = ProcessMetrics()

    async def serve(request: web.Request) -> web.Response:
        if not open_to_all:
            try:
                header = request.headers.get("Authorization")
                identity = await logins.by_header(header)
                guard.require_metrics(identity)
            except QuorepoError as error:
                if isinstance(error, Unauthenticated):
                    refused_logins.report_error(
                        "metrics", request.remote or "", request.path, error
                    )
                return error_response(error)
        metrics.ready.set((await readiness.service()).pushes)
        try:
            of_core = await core.metrics(timeout_s=2.0)
            up = 1
        except QuorepoError as error:
            of_core = f"# the core does not answer: {error.reason}\n".encode()
            up = 0
        state = (
            "# HELP quorepo_core_up Whether this node's core process answered.\n"
            f"# TYPE quorepo_core_up gauge\nquorepo_core_up {up}\n"
        )
        taken = await asyncio.to_thread(processes.text)
        return web.Response(
            body=metrics.text(await of_fronts()) + taken + state.encode() + of_core,
            headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"},
        )

    application = web.Application(middlewares=[proxies.middleware()])
    # A probe has no client certificate, which the git port may ask for.
    application.add_routes([web.get("/metrics", serve), *ready_routes(readiness)])
    return application


async def start_server(
    application: web.Application, address: str | None, tls: ssl.SSLContext | None = None
) -> web.AppRunner:
    """Serves an application at HOST:PORT. `cleanup()` of the result stops it.

    Without an address, the caller brings the connections.

    Raises:
        OSError: the address is in use, and still is after a few seconds.
    """
    logging.getLogger("aiohttp.server").addFilter(_CLIENT_MISTAKES)  # once, however often
    runner = web.AppRunner(
        application,
        # A client that goes away ends the work for it: not aiohttp's default.
        handler_cancellation=True,
        access_log=None,
        auto_decompress=False,  # `Body` does it
        max_field_size=_HEADER_BYTES_MAX,
        max_line_size=_HEADER_BYTES_MAX,  # a bundle's URL contains its holder's encrypted token
        shutdown_timeout=10.0,
        # Pushes of large repositories arrive for hours on one connection; idle ones end sooner.
        keepalive_timeout=75.0,
    )
    await runner.setup()
    if address is None:
        return runner
    host, port = split_address(address)

    async def bind() -> None:
        site = web.TCPSite(
            runner,
            host_to_bind(host),
            port,
            ssl_context=tls,
            reuse_address=True,
            reuse_port=False,
            backlog=BACKLOG,
        )
        try:
            await site.start()
        except OSError:
            await site.stop()
            raise

    try:
        await listen_when_free(bind)
    except BaseException:
        await runner.cleanup()
        raise
    return runner


async def stop_listening(git_server: web.AppRunner) -> None:
    """Closes the git HTTP server's listening sockets and idle connections.

    A git that is between two requests connects again. Running requests continue; `cleanup()` would
    drop the rest of their bodies.
    """
    for site in list(git_server.sites):
        await site.stop()
    assert git_server.server is not None
    busy = git_server.app[_CONNECTIONS].busy.values()
    for connection in set(git_server.server.connections).difference(busy):
        connection.force_close()

"""Direct TLS connections that carry Raft frames, beside the gRPC stream between two nodes.

The stream identifies and authorizes the caller, and ends the connection. With its hello the
receiver names a port and a token; a caller that gets through sends the token there and then its
frames (frames.py), and any other caller sends them by the stream. Owns the sockets until TLS has
verified both ends and the token is accepted.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from quorepo.cluster.peer.certificates import (
    Credentials,
    load_pair,
    node_dns_name,
    node_of_names,
)
from quorepo.cluster.peer.clients import Keepalive
from quorepo.cluster.peer.sockets import connect, listening_sockets
from quorepo.storage.errors import FatalError
from quorepo.storage.processes.linux_constants import TCP_USER_TIMEOUT
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import cancel_and_wait
from quorepo.storage.tls_errors import IsolatedSocket

log = logging.getLogger(__name__)

_TOKEN_BYTES: Final = 16
_ACCEPT_PAUSE_S: Final = 0.5
_HANDSHAKES_MAX: Final = 64  # at a time; more callers than that are turned away


class ExpectedConnection:
    """A direct connection that this node awaits from a peer, and the token that it must present."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.token = secrets.token_bytes(_TOKEN_BYTES)
        self.arrived: asyncio.Future[ssl.SSLSocket] = asyncio.get_running_loop().create_future()

    def abandon(self) -> None:
        """Stops waiting for a peer's direct TLS connection, or closes it if it has
        already arrived.
        """
        self.arrived.cancel()
        if not self.arrived.cancelled():
            self.arrived.result().close()


class DirectConnections:
    """Opens and accepts the TLS connections on which Raft messages bypass gRPC.

    Runs in the core's event loop.
    """

    def __init__(self, credentials: Credentials, timeout_s: float, keepalive: Keepalive) -> None:
        """`timeout_s` limits a handshake, from the first packet to the token."""
        self.use_credentials(credentials)
        self._timeout_s = timeout_s
        self._silence_ms = int(1000 * (keepalive.interval_s + keepalive.timeout_s))
        self._expected: dict[bytes, ExpectedConnection] = {}
        self._listening: list[socket.socket] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def use_credentials(self, credentials: Credentials) -> None:
        """Sets the credentials of new connections."""
        self._server = _context(credentials, ssl.PROTOCOL_TLS_SERVER)
        self._server.verify_mode = ssl.CERT_REQUIRED
        self._server.num_tickets = 0  # no connection is resumed
        self._client = _context(credentials, ssl.PROTOCOL_TLS_CLIENT)

    # ---- accepting connections

    @property
    def port(self) -> int:
        """The listening port; 0 if there is none."""
        return int(self._listening[0].getsockname()[1]) if self._listening else 0

    def listen(self, host: str, port: int) -> None:
        """Listens for direct connections at `host` and `port`; port 0 picks a free one.

        Raises FatalError (EXIT_CONFIG) when the address can't be bound.
        """
        try:
            self._listening = listening_sockets(host, port)
        except OSError as error:
            raise FatalError(
                f"cannot listen for Raft connections at {host}:{port}: {error.strerror}; "
                "stop what uses the port or change listen.raft",
                exit_code=FatalError.EXIT_CONFIG,
            ) from error
        for listening in self._listening:
            listening.setblocking(False)
            self._spawn(self._accept(listening))

    @contextlib.contextmanager
    def expect(self, node: str) -> Iterator[ExpectedConnection]:
        """Issues a one-time token with which `node` may open a direct TLS connection to this node
        during the `with` block.

        The code that takes the socket closes it.
        """
        expected = ExpectedConnection(node)
        self._expected[expected.token] = expected
        try:
            yield expected
        finally:
            self._expected.pop(expected.token, None)
            expected.arrived.cancel()

    async def close(self) -> None:
        """Stops listening for the peers' direct TLS connections."""
        await cancel_and_wait(*self._tasks)
        for listening in self._listening:
            listening.close()
        self._listening = []

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            # Not `sock_accept`: a cancellation right behind it would leave the socket open.
            await _ready(listening)
            try:
                accepted, address = listening.accept()
            except BlockingIOError:
                continue
            except OSError as error:  # no descriptor is left, or the caller is gone already
                log.warning("could not accept a Raft connection", extra=fields(why=str(error)))
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            if len(self._tasks) > _HANDSHAKES_MAX:
                accepted.close()
            else:
                self._begin_admission(accepted, address[0])

    def _begin_admission(self, accepted: socket.socket, address: str) -> None:
        """Admits a connection in a task. Closes the socket afterwards, unless TLS took it over."""
        self._spawn(self._admit(accepted, address)).add_done_callback(lambda _: accepted.close())

    async def _admit(self, accepted: socket.socket, address: str) -> None:
        with contextlib.ExitStack() as undo:
            try:
                connection = undo.enter_context(
                    self._server.wrap_socket(
                        accepted, server_side=True, do_handshake_on_connect=False
                    )
                )
                async with asyncio.timeout(self._timeout_s):
                    _prepare(connection)
                    await _until_done(connection, connection.do_handshake)
                    token = await _until_done(connection, lambda: connection.recv(_TOKEN_BYTES))
            except (OSError, TimeoutError) as error:
                why = str(error) or "it took too long"
                log.info(
                    "the handshake of a Raft connection failed", extra=fields(peer=address, why=why)
                )
                return
            certificate: Any = connection.getpeercert()
            names = [name for kind, name in certificate["subjectAltName"] if kind == "DNS"]
            node = node_of_names(names)
            expected = self._expected.pop(token, None)
            if expected is None or expected.node != node or expected.arrived.done():
                why = "the connection's token is not valid for this peer"
                log.warning("peer refused", extra=fields(peer=node or address, why=why))
                return
            undo.pop_all()
            expected.arrived.set_result(connection)

    # ---- making connections

    async def dial(
        self, node: str, ips: Sequence[str], port: int, token: bytes, timeout_s: float | None = None
    ) -> ssl.SSLSocket:
        """Opens a TLS connection for Raft messages to `node`, and sends the one-time `token` that
        `node` has issued for it. Raises OSError or TimeoutError.
        """
        timeout_s = timeout_s or self._timeout_s
        with contextlib.ExitStack() as undo:
            async with asyncio.timeout(timeout_s):
                plain = undo.enter_context(await connect(ips, port, timeout_s))
                connection = undo.enter_context(
                    self._client.wrap_socket(
                        plain, do_handshake_on_connect=False, server_hostname=node_dns_name(node)
                    )
                )
                _prepare(connection)
                # Where only this connection's packets are dropped, pings of the stream miss it.
                # A far peer gets longer for its retransmissions, as for its handshake.
                silence_ms = self._silence_ms + int(1000 * timeout_s)
                connection.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, silence_ms)
                await _until_done(connection, connection.do_handshake)
                await _until_done(connection, lambda: connection.send(token))
            undo.pop_all()
            return connection


def _context(credentials: Credentials, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.sslsocket_class = IsolatedSocket
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=credentials.ca_pem.decode("ascii"))
    load_pair(context, credentials.certificate_pem, credentials.key_pem)
    return context


def _prepare(connection: ssl.SSLSocket) -> None:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


async def _until_done(connection: ssl.SSLSocket, step: Callable[[], Any]) -> Any:
    """Retries a non-blocking TLS operation whenever the socket is ready; returns its result."""
    while True:
        try:
            return step()
        except ssl.SSLWantReadError:
            await _ready(connection)
        except ssl.SSLWantWriteError:
            await _ready(connection, to_write=True)


async def _ready(connection: socket.socket, *, to_write: bool = False) -> None:
    loop, ready, descriptor = asyncio.get_running_loop(), asyncio.Event(), connection.fileno()
    (loop.add_writer if to_write else loop.add_reader)(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if to_write else loop.remove_reader)(descriptor)

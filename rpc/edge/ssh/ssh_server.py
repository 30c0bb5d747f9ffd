"""Accepts SSH connections, authenticates them by public key, and starts their sessions.

Only the commands of git and git-lfs are served: no shell, no files, no forwarding.
"""

import asyncio
import contextlib
import logging
import time
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

from quorepo.cluster.peer.sockets import host_to_bind
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.config.sections import SshSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import ExpiredCredential, RefusedLogins, network_of
from quorepo.rpc.edge.listening import BACKLOG, listen_when_free
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.reply import Bytes
from quorepo.rpc.edge.request.request_context import RequestContext, count_received, count_sent
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.ssh.algorithms import Algorithms
from quorepo.rpc.edge.ssh.commands import FAILED, Serve, Session
from quorepo.storage.errors import Unauthenticated, Unavailable
from quorepo.storage.processes.logs import fields

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # cryptography's, of DSA, which is not used here
    import asyncssh


log = logging.getLogger(__name__)

_KEEPALIVE_S = 15  # below the idle timeouts of balancers
_UNANSWERED_MAX = 15  # keepalives; then the client counts as gone
_HANG_UP_S = 1.0  # for a client to take the end of its command; `ssh` fails if it is cut off before
_LOGIN_S_MAX = 120.0  # including the prompts for a passphrase
_USUAL_LOGIN_S = 10.0  # a client without a prompt needs less, even on a busy node
_KEY_EXCHANGE_S = 3.0  # it comes before any prompt
_POLL_INTERVAL_S = 0.02
_OFFERED_KEYS_MAX = 64  # an agent offers all its keys and certificates in turn
_MSG_IGNORE = 2  # RFC 4253, section 11.2


class SshServer:
    """The SSH server that serves git at `listen.ssh`."""

    def __init__(
        self,
        serve: Serve,
        guard: Guard,
        logins: Logins,
        refused_logins: RefusedLogins,
        metrics: EdgeMetrics,
        ssh_config: SshSection,
        address: str,
        host_keys: Sequence[bytes],
        algorithms: Algorithms,
    ) -> None:
        """`host_keys` are the server's private keys, each of another type."""
        self.serve = serve
        self.guard = guard
        self.logins = logins
        self.refused_logins = refused_logins
        self.metrics = metrics
        self.ssh_config = ssh_config
        self.logging_in: set[_Connection] = set()
        self.logins_elsewhere: Callable[[], int] = int  # at the fronts
        self.checks_limit = True  # for a front, the edge checks ssh.logins_max
        self.on_login_end: Callable[[], None] = lambda: None
        self.running: set[asyncio.Task[None]] = set()
        # With the monotonic time at which their last command ended.
        self.connections: dict[asyncssh.SSHServerConnection, float] = {}
        self.is_listening = True
        self._address = address
        self._algorithms = algorithms
        self._acceptor: asyncio.Server | None = None
        self._host_keys = [asyncssh.import_private_key(key) for key in host_keys]
        logging.getLogger("asyncssh").setLevel(logging.WARNING)  # its lines repeat ours
        self._options = asyncssh.SSHServerConnectionOptions(
            server_factory=lambda: _Connection(self),
            server_host_keys=self._host_keys,
            encryption_algs=self._algorithms.ciphers,
            mac_algs=self._algorithms.macs,
            kex_algs=self._algorithms.key_exchanges,
            login_timeout=_LOGIN_S_MAX,
            max_auth_tries=_OFFERED_KEYS_MAX,
            max_startups=None,  # `_Connection` keeps to ssh.logins_max, and counts refusals
            keepalive_interval=_KEEPALIVE_S,
            keepalive_count_max=_UNANSWERED_MAX,
            encoding=None,
            compression_algs=["none"],  # packs are compressed
            agent_forwarding=False,
            allow_pty=False,
            line_editor=False,
            gss_host=None,
        )

    def protocol(self) -> asyncio.Protocol:
        """Returns a new asyncio protocol object that serves SSH on one accepted connection.

        `asyncssh.run_server` would rebuild the options in a thread for each connection.
        """
        return asyncssh.SSHServerConnection(asyncio.get_running_loop(), self._options)

    def is_full(self) -> bool:
        """Returns whether the node has `ssh.logins_max` connections that have not logged in yet."""
        return len(self.logging_in) + self.logins_elsewhere() >= self.ssh_config.logins_max

    def drop_login(self) -> None:
        """Closes one unauthenticated connection of the address that has the most."""
        if counts := Counter(login.network for login in self.logging_in):
            min(self.logging_in, key=lambda login: (-counts[login.network], login.claim())).drop()

    async def listen(self) -> None:
        """Begins to accept connections. Raises OSError."""
        host, port = split_address(self._address)
        self._acceptor = await listen_when_free(
            lambda: asyncio.get_running_loop().create_server(
                self.protocol, host_to_bind(host), port, reuse_address=True, backlog=BACKLOG
            )
        )

    def offer(self) -> tuple[tuple[str, ...], Algorithms]:
        """Returns the host keys' fingerprints and the algorithms that this server offers."""
        return tuple(key.get_fingerprint() for key in self._host_keys), self._algorithms

    def log_start(self, key_count: int) -> None:
        """Logs the server's host keys and algorithms, and the number of keys in the users file."""
        offered = (f"{key.get_algorithm()} {key.get_fingerprint()}" for key in self._host_keys)
        log_fields = fields(
            address=self._address,
            host_key=self._host_keys[0].get_fingerprint(),
            host_keys=", ".join(offered),
            keys=key_count,
            **{key: ",".join(names) for key, names in self._algorithms._asdict().items()},
        )
        log.info("ssh serving", extra=log_fields)

    def stop_listening(self) -> None:
        """Stops accepting connections. Running commands continue."""
        self.is_listening = False
        if self._acceptor is not None:
            self._acceptor.close()

    async def stop(self, grace_s: float) -> None:
        """Stops accepting connections, and gives running commands at most `grace_s` to end."""
        self.stop_listening()
        if self.running:
            await asyncio.wait(set(self.running), timeout=grace_s)
        now = time.monotonic()
        latest = now + _HANG_UP_S
        while now < min(latest, max(self.connections.values(), default=0.0) + _HANG_UP_S):
            await asyncio.sleep(_POLL_INTERVAL_S)
            now = time.monotonic()
        for connection in list(self.connections):  # one without a command may stay for days
            connection.abort()


class _Streams:
    """Wraps asyncssh's streams, and raises their errors as ConnectionError."""

    def __init__(self, stdin: asyncssh.SSHReader[bytes], stdout: asyncssh.SSHWriter[bytes]) -> None:
        self._stdin = stdin
        self._stdout = stdout
        # asyncssh formats a log line for each packet, even while its log is off.
        for method in ("log_sent_packet", "log_received_packet"):
            setattr(stdout.channel, method, lambda *_args, **_options: None)

    async def read(self, bytes_max: int) -> bytes:
        with _gone():
            data = await self._stdin.read(bytes_max)
        count_received(len(data))
        return data

    async def send(self, data: Bytes) -> None:
        with _gone():
            self._stdout.write(cast("bytes", data))  # asyncssh copies any buffer
            count_sent(len(data))
            await self._stdout.drain()


@contextlib.contextmanager
def _gone() -> Iterator[None]:
    """Turns asyncssh's errors into ConnectionResetError."""
    try:
        yield
    except (asyncssh.Error, ConnectionError) as error:
        # The session keeps the error, whose frames would keep the session's buffers.
        raise ConnectionResetError(str(error)) from error.with_traceback(None)


def _omit_empty_packets(connection: asyncssh.SSHServerConnection) -> None:
    """Stops asyncssh from encrypting an empty packet before each real one; it has no option.

    They protect only CBC ciphers (RFC 4251, section 9.3.1), which are never offered.
    """
    send = weakref.WeakMethod(connection._send_packet)  # a cycle would keep closed connections

    def send_packet(pkttype: int, *args: Any, **options: Any) -> None:
        if pkttype != _MSG_IGNORE and (method := send()):
            method(pkttype, *args, **options)

    connection._send_packet = send_packet  # type: ignore[method-assign]


class _Connection(asyncssh.SSHServer):
    """Handles asyncssh's callbacks for one connection: the login by key, and new sessions."""

    def __init__(self, server: SshServer) -> None:
        self._server = server
        self._offered: Identity | None = None  # whose key was shown last
        self._ctx: RequestContext | None = None  # of the whole connection
        self._connection: asyncssh.SSHServerConnection | None = None
        self._peer, self._key = "", b""
        self._expired_user = self._why_refused = ""
        self._had_session = False
        self._began = time.monotonic()
        self.network = ""
        self._tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        _omit_empty_packets(conn)
        self._connection = conn
        self._server.connections[conn] = 0.0
        self._peer = str((conn.get_extra_info("peername") or ("",))[0])
        self.network = network_of(self._peer)
        is_extra = self._server.checks_limit and self._server.is_full()
        self._server.logging_in.add(self)
        if is_extra:
            self._server.drop_login()

    def claim(self) -> tuple[bool, bool, bool, float]:
        """Ranks a waiting login among those of its address; the lowest is dropped first.

        Those that stall before the key exchange go first, then old ones, and then silent ones.
        So a burst loses logins that have cost nothing yet, and the running ones finish.
        """
        assert self._connection is not None
        age_s, known = time.monotonic() - self._began, self._connection.get_extra_info
        if age_s >= _KEY_EXCHANGE_S and not known("send_cipher"):
            return False, False, False, self._began
        return True, age_s < _USUAL_LOGIN_S, bool(known("client_version")), self._began

    def drop(self) -> None:
        """Closes the connection before its login, because too many are waiting."""
        assert self._connection is not None
        self._server.logging_in.discard(self)
        self._count("busy")
        self._server.refused_logins.report("ssh", self._peer, why="busy: ssh.logins_max")
        self._connection.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, OSError):
            exc.__traceback__ = None  # as in `_gone`, for a failed write
        if self._connection is not None:
            self._server.connections.pop(self._connection, None)
        if self._ctx is not None:
            self._server.guard.contexts.discard(self._ctx)
        if self in self._server.logging_in:
            self._server.logging_in.discard(self)
            self._count("refused")
            why = self._why_refused or str(exc or "no key of a user")
            self._server.refused_logins.report("ssh", self._peer, why=why, user=self._expired_user)
        for task in self._tasks:
            task.cancel()  # a client's disconnect cancels its work

    def public_key_auth_supported(self) -> bool:
        return True

    async def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        """Returns whether a key may log in.

        The user name is ignored: everyone logs in as `git`. Called for each key that a client
        offers, and again right before its signature is checked.
        asyncssh goes from the return through that check to `auth_completed` without suspending.
        So nothing here may wait after `_offered` is set, or another key could take its place.
        """
        try:
            self._offered = await self._server.logins.by_key(key.public_data)
            self._key = key.public_data
        except ExpiredCredential as error:
            # Anybody can offer a public key, so the banner names no user.
            self._expired_user, self._why_refused = (
                error.user,
                f"{error.why}; offered, not verified",
            )
            assert self._connection is not None
            self._connection.send_auth_banner(
                f"quorepo: your {error.credential} has expired; {error.next_step}\n"
            )
            return False
        except Unauthenticated:
            return False
        except Unavailable as error:
            assert self._connection is not None
            self._connection.send_auth_banner(f"quorepo: {error}\n")
            return False
        return True

    def auth_completed(self) -> None:
        assert self._offered is not None
        assert self._connection is not None
        self._ctx = RequestContext(self._server.guard, self._offered, close=self._connection.abort)
        self._server.guard.contexts.add(self._ctx)
        self._server.logging_in.discard(self)
        self._count("ok")

    def session_requested(self) -> asyncssh.SSHServerSessionFactory | bool:
        """Accepts a session, but no further one while the node stops; `ssh` then reconnects."""
        if self._had_session and not self._server.is_listening:
            return False
        self._had_session = True
        return self._session

    async def _session(
        self,
        stdin: asyncssh.SSHReader[bytes],
        stdout: asyncssh.SSHWriter[bytes],
        stderr: asyncssh.SSHWriter[bytes],
    ) -> None:
        task, channel = asyncio.current_task(), stdin.channel
        assert task is not None
        assert isinstance(channel, asyncssh.SSHServerChannel)
        self._tasks.add(task)
        self._server.running.add(task)
        status = FAILED
        try:
            status = await self._serve(stdin, stdout, stderr)
        except ConnectionError as error:
            log.debug("ssh client disconnected", exc_info=error)
        finally:
            self._tasks.discard(task)
            self._server.running.discard(task)
            if self._connection in self._server.connections:
                self._server.connections[self._connection] = time.monotonic()
            if not channel.is_closing():
                channel.exit(status)

    async def _serve(
        self,
        stdin: asyncssh.SSHReader[bytes],
        stdout: asyncssh.SSHWriter[bytes],
        stderr: asyncssh.SSHWriter[bytes],
    ) -> int:
        """Serves one command, and sends its exit status."""
        assert self._ctx is not None
        identity = self._ctx.identity
        channel = stdin.channel
        asked = channel.get_command()
        if asked is None:
            stderr.write(f"Hello {identity.user}: there is no shell here, only git.\n".encode())
            return 1
        agent = str(channel.get_extra_info("client_version", ""))[:80]
        version = channel.get_environment_bytes().get(b"GIT_PROTOCOL", b"")
        session = Session(self._key, asked, version.decode("ascii", "replace"), self._peer, agent)
        return await self._server.serve(
            identity, session, _Streams(stdin, stdout), lambda line: stderr.write(line.encode())
        )

    def _count(self, result: str) -> None:
        self._server.metrics.ssh_logins.labels(result).inc()
        self._server.on_login_end()

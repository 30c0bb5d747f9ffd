"""The SSH server of an edge: connections, logins by key, and sessions.

Owns listening, logins and their limits, the log line of each command. Must not know git's protocol.
Nothing but the commands of git and git-lfs is served: no shell, no files, no forwarding.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import warnings
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

from quorepo.cluster.peer.sockets import host_to_bind
from quorepo.rpc.common.git_over_ssh import ARCHIVE, TRANSFERS, parse_command
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.config.sections import SshSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.listening import BACKLOG, when_free
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.advertisement import RECEIVE_PACK
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.record import Change
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.visits import Visit, count_received, count_sent
from quorepo.rpc.edge.ssh.algorithms import Algorithms
from quorepo.rpc.edge.ssh.lfs_session import LfsCommand, LfsCommands
from quorepo.rpc.edge.ssh.ssh_session import GitCommand, GitCommands
from quorepo.storage.errors import FatalError, QuorepoError, Unauthenticated, Unavailable
from quorepo.storage.logs import fields
from quorepo.storage.moments import path_of

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # cryptography's, of DSA, which is not used here
    import asyncssh


log = logging.getLogger(__name__)

_KEEPALIVE_S = 15  # below the idle timeouts of balancers
_UNANSWERED_MAX = 15  # keepalives; then the client counts as gone
_FAILED = 128  # as git's own commands end
_HANG_UP_S = 1.0  # for a client to take the end of its command; `ssh` fails if it is cut off before
_LOOK_INTERVAL_S = 0.02
_MSG_IGNORE = 2  # RFC 4253, section 11.2


class SshServer:
    """The SSH server that serves git at `listen.ssh`."""

    def __init__(
        self,
        auditor: Auditor,
        git_commands: GitCommands,
        guard: Guard,
        lfs_commands: LfsCommands,
        logins: Logins,
        refused_logins: RefusedLogins,
        failures: Failures,
        metrics: EdgeMetrics,
        ssh_config: SshSection,
        address: str,
        host_keys: Sequence[bytes],
        algorithms: Algorithms,
    ) -> None:
        """`host_keys` are the server's private keys, each of another type."""
        self.auditor = auditor
        self.git_commands = git_commands
        self.guard = guard
        self.lfs_commands = lfs_commands
        self.logins = logins
        self.refused_logins = refused_logins
        self.failures = failures
        self.metrics = metrics
        self.ssh_config = ssh_config
        self.logging_in: set[_Connection] = set()
        self.running: set[asyncio.Task[None]] = set()
        self.lfs_uploads: set[LfsCommand] = set()  # between two files they have no visit
        # With the monotonic time at which their last command ended.
        self.connections: dict[asyncssh.SSHServerConnection, float] = {}
        self.is_listening = True
        self._address = address
        self._algorithms = algorithms
        self._acceptor: asyncssh.SSHAcceptor | None = None
        self._host_keys = [asyncssh.import_private_key(key) for key in host_keys]

    async def start(self, key_count: int) -> None:
        """Begins to listen, and logs how many keys the file of users has. Raises OSError."""
        logging.getLogger("asyncssh").setLevel(logging.WARNING)  # its lines repeat ours
        host, port = split_address(self._address)
        section = self.ssh_config

        async def listen() -> asyncssh.SSHAcceptor:
            return await asyncssh.create_server(
                lambda: _Connection(self),
                host_to_bind(host) or "",  # asyncssh takes no None
                port,
                reuse_address=True,
                backlog=BACKLOG,
                server_host_keys=self._host_keys,
                encryption_algs=self._algorithms.ciphers,
                mac_algs=self._algorithms.macs,
                kex_algs=self._algorithms.key_exchanges,
                login_timeout=section.login_s,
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

        self._acceptor = await when_free(listen)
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
        """Stops accepting connections. Running commands go on."""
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
            await asyncio.sleep(_LOOK_INTERVAL_S)
            now = time.monotonic()
        for connection in list(self.connections):  # one without a command may stay for days
            connection.abort()


class _Streams:
    """Wraps asyncssh's streams, and raises their errors as ConnectionError."""

    def __init__(self, stdin: asyncssh.SSHReader[bytes], stdout: asyncssh.SSHWriter[bytes]) -> None:
        self._stdin = stdin
        self._stdout = stdout

    async def read(self, bytes_max: int) -> bytes:
        with _gone():
            data = await self._stdin.read(bytes_max)
        count_received(len(data))
        return data

    async def send(self, data: bytes) -> None:
        with _gone():
            self._stdout.write(data)
            count_sent(len(data))
            await self._stdout.drain()


@contextlib.contextmanager
def _gone() -> Iterator[None]:
    """Turns asyncssh's errors into ConnectionResetError."""
    try:
        yield
    except asyncssh.Error as error:
        raise ConnectionResetError(str(error)) from error


def _omit_empty_packets(connection: asyncssh.SSHServerConnection) -> None:
    """Stops asyncssh from encrypting an empty packet before each real one; it has no option.

    They protect only CBC ciphers (RFC 4251, section 9.3.1), which are never offered.
    """
    send = weakref.WeakMethod(connection.send_packet)  # a cycle would keep closed connections

    def send_packet(pkttype: int, *args: bytes, **options: Any) -> None:
        if pkttype != _MSG_IGNORE and (method := send()):
            method(pkttype, *args, **options)

    connection.send_packet = send_packet  # type: ignore[method-assign]


class _Connection(asyncssh.SSHServer):
    """Handles asyncssh's callbacks for one connection: the login by key, and new sessions."""

    def __init__(self, server: SshServer) -> None:
        self._server = server
        self._offered: Identity | None = None  # whose key was shown last
        self._visit: Visit | None = None  # of the whole connection
        self._connection: asyncssh.SSHServerConnection | None = None
        self._peer = ""
        self._had_session = False
        self._tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        _omit_empty_packets(conn)
        self._connection = conn
        self._server.connections[conn] = 0.0
        self._peer = str((conn.get_extra_info("peername") or ("",))[0])
        if len(self._server.logging_in) >= self._server.ssh_config.logins_max:
            self._count("busy")
            self._server.refused_logins.tell("ssh", self._peer, why="busy: ssh.logins_max")
            conn.abort()
            return
        self._server.logging_in.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._connection is not None:
            self._server.connections.pop(self._connection, None)
        if self._visit is not None:
            self._server.guard.visits.discard(self._visit)
        if self in self._server.logging_in:
            self._server.logging_in.discard(self)
            self._count("refused")
            why = str(exc or "no key of a user")
            self._server.refused_logins.tell("ssh", self._peer, why=why)
        for task in self._tasks:
            task.cancel()  # a client that went away ends the work for it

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
        self._visit = Visit(self._server.guard, self._offered, close=self._connection.abort)
        self._server.guard.visits.add(self._visit)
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
        status = _FAILED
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
        """Serves one command; gives its exit status."""
        assert self._visit is not None
        identity, started = self._visit.identity, time.monotonic()
        channel = stdin.channel
        asked = channel.get_command()
        if asked is None:
            stderr.write(f"Hello {identity.user}: there is no shell here, only git.\n".encode())
            return 1
        command: GitCommand | LfsCommand | None = None
        result, change = "cancelled", None
        agent = str(channel.get_extra_info("client_version", ""))[:80]
        try:
            if command := self._server.lfs_commands.parse(identity, asked, self._peer, agent):
                result = await self._run_lfs(command, _Streams(stdin, stdout))
            else:
                identity = await _at_path(identity, asked)
                version = channel.get_environment_bytes().get(b"GIT_PROTOCOL", b"")
                command = self._server.git_commands.parse(
                    identity,
                    asked,
                    version.decode("ascii", "replace"),
                    agent,
                    lambda line: stderr.write(line.encode()),
                )
                if command.service == RECEIVE_PACK:
                    change = Change("push", "ssh", self._peer, agent)
                    change.identity, change.path = identity, command.path
                result = await self._in_visit(identity, command, change, _Streams(stdin, stdout))
        except QuorepoError as error:
            if command is None and isinstance(error, Unauthenticated):  # a guest, at this path
                self._server.refused_logins.tell("ssh", self._peer)
            result = error.reason
            self._server.metrics.errors.labels(result).inc()
            stderr.write(f"quorepo: {error}\n".encode())
        except ConnectionError:
            raise
        except FatalError as error:
            self._server.failures.on_fatal(error)
            raise
        except Exception as error:  # the client gets an answer  # noqa: BLE001
            result = QuorepoError.reason
            failure = self._server.failures.report(
                log, "ssh command failed", command.path if command else "", error
            )
            stderr.write(f"quorepo: {failure}\n".encode())
        finally:
            # A push has a line of its own.
            log.log(
                logging.DEBUG if change is not None and change.has_line else logging.INFO,
                "ssh command",
                extra=fields(
                    service=command.service if command else "",
                    path=command.path if command else "",
                    user=identity.user,
                    result=result,
                    seconds=round(time.monotonic() - started, 4),
                    client=self._peer,
                    agent=agent,
                ),
            )
        return 0 if result == "ok" else _FAILED

    async def _run_lfs(self, command: LfsCommand, streams: _Streams) -> str:
        if command.operation == "upload":
            self._server.lfs_uploads.add(command)
        try:
            return await command.run(streams)
        finally:
            self._server.lfs_uploads.discard(command)

    async def _in_visit(
        self, identity: Identity, command: GitCommand, change: Change | None, streams: _Streams
    ) -> str:
        identity = self._server.logins.again(identity)  # the connection may be days old
        visit = self._server.auditor.visit(identity, command.service, "ssh", self._peer, change)
        with change or contextlib.nullcontext(), visit:
            return await command.run(streams)

    def _count(self, result: str) -> None:
        self._server.metrics.ssh_logins.labels(result).inc()


async def _at_path(identity: Identity, command: str) -> Identity:
    """Returns the caller's identity for the command's path, on which a guest's rights depend."""
    if identity.revalidator is None:
        return identity
    _service, path = parse_command(command, (*TRANSFERS, ARCHIVE))
    return await identity.revalidator.renewed(path_of(path))

"""Passes accepted connections from the edge to a front, as file descriptors.

A front publishes its load in shared memory, so that the edge chooses one without being woken.
"""

import asyncio
import contextlib
import json
import mmap
import os
import socket
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from quorepo.rpc.edge.fronts.link import Link
from quorepo.rpc.edge.request.node_counts import NodeCounts
from quorepo.storage.processes.process import shared_file

FRONTS_SOCKET = "fronts.sock"  # in the node's private folder
HTTP, SSH, _RUNNING = range(3)  # the counters; the first two are also the kinds of connections
_COUNTERS_BYTES = 3 * 8
_RETRY_S = 0.05
_BUFFER_BYTES = 16 * 1024 * 1024


class Endpoint(NamedTuple):
    """A protocol handler with optional TLS, which serves connections that were already accepted,
    possibly by another process.
    """

    protocol: Callable[[], asyncio.BaseProtocol]
    tls: ssl.SSLContext | None = None

    async def adopt(self, connection: socket.socket) -> None:
        """Begins to serve a connection, and returns after its TLS handshake."""
        loop = asyncio.get_running_loop()
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.connect_accepted_socket(self.protocol, connection, ssl=self.tls)
        except OSError:  # the client has left, or failed the handshake
            connection.close()


class Handover:
    """One end of the unix socket over which the edge passes accepted client connections to a front,
    as file descriptors.
    """

    def __init__(self, channel: socket.socket, memory: int) -> None:
        self.channel = channel
        channel.setblocking(False)
        # Only the front writes: connections past their handshake or login, and running requests.
        self.counters = memoryview(mmap.mmap(memory, _COUNTERS_BYTES)).cast("q")
        os.close(memory)
        self._sent = [0, 0]

    def peer_pid(self) -> int:
        """Returns the id of the process at the other end of the unix socket between the edge and a
        front (unix(7)).
        """
        return self.channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)

    def pending(self, kind: int) -> int:
        """Returns how many of the connections of one `kind` (HTTP or SSH) that were passed to the
        front have not finished their TLS handshake or SSH login.
        """
        return self._sent[kind] - self.counters[kind]

    def load(self) -> int:
        """Returns how busy a front is: its running requests plus its connections that are still in
        their TLS handshake or SSH login.
        """
        return self.pending(HTTP) + self.pending(SSH) + self.counters[_RUNNING]

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Counts one running request in the front's load during a `with` block, so that the edge
        can balance new connections.
        """
        self.counters[_RUNNING] += 1
        try:
            yield
        finally:
            self.counters[_RUNNING] -= 1

    def give(self, kind: int, connection: socket.socket, *, is_extra: bool) -> bool:
        """Passes a connection's file descriptor to the front process. Returns False if the front
        has ended or is far behind.

        With `is_extra` it exceeds ssh.logins_max, so the front must drop a login.
        """
        try:
            socket.send_fds(self.channel, [bytes([kind, is_extra])], [connection.fileno()])
        except OSError:
            return False
        self._sent[kind] += 1
        connection.close()
        return True


class EdgeConnection(NamedTuple):
    """What a front process receives when it connects to the edge: its channels, shared counters and
    the configuration.
    """

    link: Link
    handover: Handover
    counts: NodeCounts
    config_text: str  # the file may have changed since the edge read it


async def join_edge(runtime_dir: Path) -> EdgeConnection | None:
    """Connects a front to its edge, once that has started. Returns None if it ends meanwhile."""
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    while channel.connect_ex(str(runtime_dir / FRONTS_SOCKET)):  # noqa: ASYNC110
        await asyncio.sleep(_RETRY_S)
    ours, theirs = socket.socketpair()
    with shared_file("front") as file:
        os.ftruncate(memory := os.dup(file.fileno()), _COUNTERS_BYTES)
    with theirs, contextlib.suppress(ConnectionError):  # the link is then closed too
        socket.send_fds(channel, [b"1"], [theirs.fileno(), memory])
    reader, writer = await asyncio.open_unix_connection(sock=ours, limit=_BUFFER_BYTES)
    if not (line := await reader.readline()).endswith(b"\n"):
        return None
    (row,), (table,), *_ = socket.recv_fds(channel, 1, 1)  # it was sent before the line
    counts = NodeCounts(table, row)
    os.close(table)
    return EdgeConnection(Link(reader, writer), Handover(channel, memory), counts, json.loads(line))


async def greet_front(
    channel: socket.socket, config_text: str, table: int, row: int
) -> tuple[Link, Handover] | None:
    """Performs the edge's side of the handshake that a front starts with `join_edge`. Returns None
    if the front has ended meanwhile.

    `table` is the descriptor of the node's `NodeCounts`, and `row` the front's row in it.
    """
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(channel.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(channel.fileno())
    if not (descriptors := socket.recv_fds(channel, 1, 2)[1]):
        return None
    calls, memory = descriptors
    os.set_inheritable(calls, False)
    handover, connection = Handover(channel, memory), socket.socket(fileno=calls)
    reader, writer = await asyncio.open_unix_connection(sock=connection, limit=_BUFFER_BYTES)
    with contextlib.suppress(ConnectionError):  # the link is then closed too
        socket.send_fds(channel, [bytes([row])], [table])
    writer.write(json.dumps(config_text).encode() + b"\n")
    return Link(reader, writer), handover

"""Receives one peer's Raft messages, from its gRPC stream or its direct connection.

Ensures that nothing is delivered after the end: the Raft engine takes a lost connection for the
loss of all that was on its way.
"""

import asyncio
import ssl
import threading
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from grpc import aio

from quorepo.cluster.core_metrics import PeerCounters
from quorepo.cluster.peer.frames import FrameReader
from quorepo.cluster.raft.poller import Connection
from quorepo.internal.v1 import peer_pb2

type Context = aio.ServicerContext[Any, Any]


class RaftInbox(Protocol):
    """Receives messages and connection events from the network for the Raft engine.

    `raft.host.RaftHost` implements it. All methods are thread-safe.
    """

    def deliver(self, from_replica: str, messages: Sequence[peer_pb2.GroupMessage]) -> None:
        """Queues an authenticated peer's messages for the Raft thread, in order."""

    def peer_connected(self, replica_id: str) -> None:
        """Notifies the Raft groups that messages can now reach this replica."""

    def peer_disconnected(self, replica_id: str) -> None:
        """Notifies the Raft groups that the connection to this replica and its messages in flight
        are lost.
        """

    def serve(self, connection: Connection) -> None:
        """Registers a peer's socket with the Raft thread's poller."""

    def release(self, connection: Connection) -> None:
        """Removes a peer's socket from the Raft thread's poller, and closes it."""


class IncomingRaftStream:
    """An incoming stream of Raft messages. Only a peer's newest stream delivers messages."""

    def __init__(
        self,
        first: peer_pb2.RaftFrame,
        inbox: RaftInbox,
        counters: PeerCounters,
        problem: Callable[[], str],
    ) -> None:
        """
        Args:
            first: the frame that the stream began with.
            problem: why the peer must not speak any more; empty: it may. Called on any thread.
        """
        self.replica_id = first.from_replica
        self.boot_nonce = first.boot.nonce
        self.superseded = False
        self.direct_loss = ""  # why the direct connection ended before the stream
        self._first = first
        self._inbox = inbox
        self._counters = counters
        self._problem = problem
        self._loop = asyncio.get_running_loop()
        self._reader: asyncio.Task[str] | None = None
        self._direct: FrameReader | None = None
        self._direct_problem = ""
        self._lock = threading.Lock()
        self._over = False

    # ---- event loop

    async def read(self, context: Context) -> str:
        """Passes the peer's messages to the Raft thread until the stream ends, `cancel` is called,
        or a problem stops delivery. Returns that problem, or "".

        Raises DecodeError for data that is not a frame.
        """
        self._reader = self._loop.create_task(self._read(context))
        try:
            await asyncio.wait([self._reader])
        finally:
            self._reader.cancel()
        return self._direct_problem if self._reader.cancelled() else self._reader.result()

    def cancel(self) -> None:
        """Cancels the task that reads the peer's stream of Raft messages."""
        if self._reader is not None:
            self._reader.cancel()

    def read_directly(self, arrived: asyncio.Future[ssl.SSLSocket]) -> None:
        """Switches to reading frames from the direct TLS connection; the gRPC stream then only
        signals the end.
        """
        if arrived.cancelled():
            return
        self._direct = FrameReader(arrived.result(), self._take_directly, self._lost_directly)
        if self._over:
            self._direct.stop()
        else:
            self._inbox.serve(self._direct)

    def end(self) -> None:
        """Stops passing the peer's messages to the Raft thread; none is delivered after this
        returns.
        """
        with self._lock:
            self._over = True
        if self._direct is not None:
            self._inbox.release(self._direct)

    async def _read(self, context: Context) -> str:
        frame: Any = self._first  # or EOF, which the stubs do not know
        while frame is not aio.EOF:
            if problem := self._take(frame):
                return problem
            try:
                frame = await context.read()
            except aio.BaseError:
                return ""  # the stream broke
        return ""

    # ---- event loop or Raft thread

    def _take(self, frame: peer_pb2.RaftFrame) -> str:
        """Delivers a frame's messages to Raft. Returns why the frame is refused, or ""."""
        if problem := self._problem():
            return problem
        if frame.from_replica not in ("", self.replica_id):
            return f"a stream of {self.replica_id!r} changed its sender to {frame.from_replica!r}"
        if frame.messages:
            self._counters.messages_received.inc(len(frame.messages))
            self._counters.bytes_received.inc(frame.ByteSize())
            with self._lock:
                if not self._over:
                    self._inbox.deliver(self.replica_id, list(frame.messages))
        return ""

    def _take_directly(self, frame: peer_pb2.RaftFrame) -> None:
        if problem := self._take(frame):
            self._lost_directly(problem)

    def _lost_directly(self, cause: str, detail: str = "") -> None:
        self.direct_loss = self.direct_loss or detail
        if not self._direct_problem:
            self._direct_problem = "" if cause == "lost" else cause
        self._loop.call_soon_threadsafe(self.cancel)

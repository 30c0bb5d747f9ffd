"""The fronts as the edge sees them: it gives them connections and calls, and queries them.

Without a front that answers and can relay, the edge serves a connection itself.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import os
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Sized
from pathlib import Path
from typing import Any

from quorepo.cluster.peer.sockets import listening_sockets
from quorepo.internal.v1.core_pb2 import PackReaders
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.edge.access.tls_context import ServerCredentials
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.handover import FRONTS_SOCKET, SSH, Endpoint, Handover, greet_front
from quorepo.rpc.edge.fronts.link import Handlers, Link, LinkClosed, Message
from quorepo.rpc.edge.fronts.relay import RELAY_SOCKET, RelayedConnection
from quorepo.rpc.edge.listening import BACKLOG, listen_when_free
from quorepo.rpc.edge.metrics import EdgeMetrics, MetricSample, summed
from quorepo.rpc.edge.reads.history import remove_streams_of
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.node_counts import NodeCounts, format_counts
from quorepo.storage.errors import OutcomeUnknown, QuorepoError
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.process import shared_file
from quorepo.storage.processes.tasks import log_failure
from quorepo.v1.observation_pb2 import ActivityNode, CancelRequestResponse, GetActivityResponse

log = logging.getLogger(__name__)

_REPORT_INTERVAL_S = 1.0
_ANSWER_S = 1.0  # other nodes wait 1.5 s for this node's activity
_ACTION_S = 3.0
# In missed reports and not in seconds, because the whole machine may have been paused.
_DOWN_AFTER = 3
_START_S = 10.0
_CLOSE_S = 12.0  # running reads get 10 s
_SILENT = "has a front that does not answer"
_ACCEPTS_MAX = 64  # in one batch


@dataclasses.dataclass(eq=False)
class ConnectedFront:
    """The edge's record of one front process that has connected to it: its sockets, load and
    health. Its last reports count for as long as it sends no newer ones.
    """

    link: Link
    handover: Handover
    is_up: bool = False
    calls: int = 0  # of gRPC, whose answers the edge waits for
    missed_reports: int = 0
    is_probed: bool = True
    credentials: ServerCredentials | None = None  # those that it has confirmed
    readers: bytes = b""  # without a report, no pack may be freed
    figures: list[MetricSample] = dataclasses.field(default_factory=list)

    def load(self) -> int:
        """Returns how busy a front is: the calls that the edge has forwarded to it, its running
        requests, and its connections that are still in their handshake.
        """
        return self.calls + self.handover.load()

    async def work[T](self, message: Message[T]) -> T:
        """Sends a call to a front and returns its result, counting the call in that front's load
        for load balancing. Raises as `Link.call`.
        """
        self.calls += 1
        try:
            return await self.link.call(message)
        finally:
            self.calls -= 1

    def note_missed_poll(self) -> None:
        """Counts a periodic poll that the front has not answered, and stops using a front that
        misses too many.
        """
        self.missed_reports += 1
        if self.is_up and self.missed_reports >= _DOWN_AFTER:
            self.is_up = False
            self.link.abandon(messages.RunCall)  # the edge serves them
            about = fields(pid=self.handover.peer_pid())
            log.warning("a front does not answer, and gets no new connections", extra=about)


@dataclasses.dataclass(eq=False, repr=False)
class Fronts:
    """The edge's pool of front processes, among which it balances connections and calls; it may be
    empty.
    """

    count: int
    shedding: asyncio.Event
    loads: Loads
    stale_reads: StaleReads
    failures: Failures
    metrics: EdgeMetrics
    data_dir: Path

    def __post_init__(self) -> None:
        self.counts = NodeCounts()
        self.credentials: Callable[[], ServerCredentials | None] = lambda: None  # for HTTPS
        self._free_rows: asyncio.Queue[int] = asyncio.Queue()
        if self.count:
            self._table = shared_file("counts")
            format_counts(self._table.fileno(), 1 + self.count)
            self.counts = NodeCounts(self._table.fileno())
            for row in range(1, 1 + self.count):
                self._free_rows.put_nowait(row)
        self._fronts: list[ConnectedFront] = []  # the one with the newest connection is last
        self._figures_of_ended: list[MetricSample] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._ports = contextlib.ExitStack()
        self._all_up = asyncio.Event()
        self._has_relay = True
        self.metrics.fronts.labels("configured").set(self.count)
        self.metrics.fronts.labels("up").set_function(lambda: len(self._usable()))

    @contextlib.asynccontextmanager
    async def connected(
        self,
        runtime_dir: Path,
        config_text: str,
        handlers: Callable[[Link], Handlers],
        http: Callable[[], asyncio.Protocol],
    ) -> AsyncIterator[None]:
        """Accepts the front processes' connections and serves their calls during a `with` block,
        after waiting a limited time for all of them to start.
        """
        loop, self._config_text = asyncio.get_running_loop(), config_text
        self._relay_path = str(runtime_dir / RELAY_SOCKET)
        relay = await loop.create_unix_server(
            lambda: RelayedConnection(http), self._relay_path, backlog=BACKLOG
        )
        with contextlib.closing(relay), contextlib.ExitStack() as stack, self._ports, self._table:
            listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            (runtime_dir / FRONTS_SOCKET).unlink(missing_ok=True)
            listener.bind(str(runtime_dir / FRONTS_SOCKET))
            _accept(stack, listener, lambda channel: self._spawn(self._serve(channel, handlers)))
            try:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._all_up.wait(), _START_S)
                yield
            finally:
                for task in self._tasks:
                    task.cancel()

    async def listen(
        self,
        address: str,
        kind: int,
        own: Endpoint,
        is_full: Callable[[], bool] = bool,
        own_logins: Sized = (),
    ) -> None:
        """Listens on an address, and passes each accepted connection to the least busy front. While
        `is_full`, the process with the most waiting logins gets the connections, and drops one
        login for each. Raises OSError.
        """

        def pass_on(connection: socket.socket) -> None:
            self._check_relay()
            fronts = sorted(self._usable(), key=ConnectedFront.load)
            if is_extra := is_full():
                fronts = [one for one in fronts if one.handover.pending(kind) > len(own_logins)]
                fronts.sort(key=lambda one: -one.handover.pending(kind))
            for front in fronts:
                if front.handover.give(kind, connection, is_extra=is_extra):
                    self._fronts.remove(front)
                    self._fronts.append(front)
                    return
            self._spawn(own.adopt(connection))

        bind = functools.partial(asyncio.to_thread, listening_sockets, *split_address(address))
        for listener in await listen_when_free(bind):
            _accept(self._ports, listener, pass_on)

    def least_busy(self) -> ConnectedFront | None:
        """Returns the running front with the lowest load, to forward a gRPC call to; None if no
        front is up.
        """
        return min(self._up(), key=ConnectedFront.load, default=None)

    def logins(self) -> int:
        """Returns the number of SSH clients that are logging in at fronts."""
        return sum(front.handover.pending(SSH) for front in self._up())

    def jobs(self) -> list[BackgroundJob]:
        """Returns the background job that polls the fronts for their audit and usage records, if
        the node has fronts.
        """

        async def step() -> None:
            self._check_relay()
            for front in self._fronts:
                if front.is_probed:
                    front.note_missed_poll()
                else:
                    self._spawn(self._probe(front))

        return [BackgroundJob("fronts", step, _REPORT_INTERVAL_S)] if self.count else []

    async def collect_records(self) -> None:
        """Sends the fronts the node's status, such as whether it is a learner, and waits for the
        audit records that they have buffered.
        """
        await self._ask(self._report())

    async def figures(self) -> list[MetricSample]:
        """Returns the fronts' metric samples. The counts of ended fronts stay, so no
        sum goes back."""
        for front, figures in (await self._ask(messages.GetMetrics())).items():
            front.figures = figures
        return [*self._figures_of_ended, *(one for front in self._fronts for one in front.figures)]

    async def readers(self) -> list[PackReaders]:
        """Returns, for each front, the repository revisions that its running requests may be
        reading, whose packs must not be deleted yet.
        """
        for front, readers in (await self._ask(messages.GetReaders())).items():
            front.readers = readers
        return [PackReaders.FromString(front.readers) for front in self._fronts]

    async def activity(self) -> list[GetActivityResponse]:
        """Returns each front's running requests and its busiest repositories and users."""
        answers = await self._ask(messages.GetActivity())
        silent = GetActivityResponse(nodes=[ActivityNode(problem=_SILENT)])
        return [
            GetActivityResponse.FromString(answers[front]) if front in answers else silent
            for front in self._fronts
        ]

    async def cancel(self, request_id: str, admin: str) -> CancelRequestResponse | None:
        """Cancels a client's request that is running in one of the fronts; returns None if no front
        has it. Raises OutcomeUnknown.
        """
        answers = await self._ask(messages.CancelRequest(request_id, admin), _ACTION_S)
        if found := b"".join(answers.values()):
            return CancelRequestResponse.FromString(found)
        if any(front not in answers for front in self._fronts):
            raise OutcomeUnknown(f"this node {_SILENT}", next_step="look again with: quorepo top")
        return None

    async def release_packs(self, group: int, repository_id: str) -> bool:
        """Makes all fronts unpin a repository's packs, so that they can be evicted from this node's
        disk. Returns whether all did.
        """
        answers = await self._ask(messages.ReleasePacks(group, repository_id), _ACTION_S)
        return all(answers.get(front) for front in self._fronts)

    async def stop(self, step: messages.StopStep) -> None:
        """Tells all fronts to perform one step of the graceful shutdown, such as closing their
        connections, and waits for them.
        """
        self._ports.close()
        await self._ask(messages.Stop(step), _CLOSE_S if step in ("close", "flush") else _ANSWER_S)
        await self.collect_records()

    def _up(self) -> list[ConnectedFront]:
        return [front for front in self._fronts if front.is_up]

    def _usable(self) -> list[ConnectedFront]:
        return self._up() if self._has_relay else []

    def _check_relay(self) -> None:
        """Notes whether fronts can still open the relay's socket, which a cleanup may delete."""
        has_relay = os.access(self._relay_path, os.W_OK)
        if self._has_relay and not has_relay:
            log.error(
                "the relay's socket is gone, so fronts get no connections; restart the node",
                extra=fields(socket=self._relay_path),
            )
        self._has_relay = has_relay

    def _report(self) -> messages.Report:
        return messages.Report(
            self.stale_reads.is_learner,
            self.stale_reads.superseded_by,
            self.loads.is_on,
            self.shedding.is_set(),
        )

    async def _ask[T](
        self, message: Message[T], timeout_s: float = _ANSWER_S
    ) -> dict[ConnectedFront, T]:
        """Sends a message to the fronts, and returns the responses that arrive in time. The job
        reports a front that is silent.
        """
        answers: dict[ConnectedFront, T] = {}

        async def ask(front: ConnectedFront) -> None:
            with contextlib.suppress(QuorepoError, TimeoutError):
                async with asyncio.timeout(timeout_s):
                    answers[front] = await front.link.call(message)

        await asyncio.gather(*map(ask, self._up()))
        return answers

    async def _probe(self, front: ConnectedFront) -> None:
        front.is_probed = True
        with contextlib.suppress(LinkClosed):
            if (credentials := self.credentials()) and credentials != front.credentials:
                await front.link.call(messages.UseCredentials(credentials))
                front.credentials = credentials

            await front.link.call(self._report())
            front.is_up, front.is_probed, front.missed_reports = True, False, 0
        if len(self._up()) >= self.count:
            self._all_up.set()

    async def _serve(self, channel: socket.socket, handlers: Callable[[Link], Handlers]) -> None:
        with channel, contextlib.ExitStack() as stack:
            row = await self._free_rows.get()  # waits until the front's predecessor is gone
            stack.callback(self._free_rows.put_nowait, row)
            stack.callback(self.counts.clear, row)
            ends = await greet_front(channel, self._config_text, self._table.fileno(), row)
            if ends is None:
                return
            self._fronts.append(front := ConnectedFront(*ends))
            stack.callback(remove_streams_of, self.data_dir, front.handover.peer_pid())
            self._spawn(self._probe(front))
            try:
                await front.link.serve(handlers(front.link), self.failures)
            finally:
                self._fronts.remove(front)
                counts = [figure for figure in front.figures if not figure.is_gauge]
                self._figures_of_ended = summed([*self._figures_of_ended, *counts])

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        log_failure(task, "serve fronts")
        return task


def _accept(
    stack: contextlib.ExitStack, listener: socket.socket, take: Callable[[socket.socket], object]
) -> None:
    """Accepts connections until `stack` is closed."""
    loop = asyncio.get_running_loop()

    def watch() -> None:
        if listener.fileno() >= 0:
            loop.add_reader(listener.fileno(), accept)

    def accept() -> None:
        try:
            for _ in range(_ACCEPTS_MAX):
                take(listener.accept()[0])
        except BlockingIOError, ConnectionAbortedError:
            return
        except OSError as error:  # such as too many open files
            log.warning("cannot accept connections", extra=fields(error=str(error)))
            loop.remove_reader(listener.fileno())
            loop.call_later(1.0, watch)

    stack.enter_context(listener).listen(BACKLOG)
    stack.callback(loop.remove_reader, listener.fileno())
    listener.setblocking(False)
    watch()

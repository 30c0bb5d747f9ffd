"""What the services of one edge process share. Built by `rpc/node/edge_main.py`, or by a test.

Must not know any protocol: HTTP and gRPC take what they need from here.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import os
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.audit.auditor import login_refused
from quorepo.rpc.edge.audit.trail import Trail
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache
from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.health.cluster_status import ClusterStatus
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.question_workers import QuestionWorkers
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.visits import current_visit, user_served
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import FatalError, QuorepoError, Unavailable
from quorepo.storage.logs import Work, current_work, fields, work_for
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.workers.shares import Shares
from quorepo.storage.workers.worker_pool import WorkerPool

log = logging.getLogger(__name__)

_T = TypeVar("_T")


def _clock_ms() -> int:
    return time.time_ns() // 1_000_000


def _exit_at_once(error: FatalError) -> None:
    log.critical("this process must end", exc_info=error)
    os._exit(error.exit_code)


class TakesNothing(Unavailable):
    """This node was asked to take no new work: it is drained, or it is stopping."""


class Slots:
    """How many requests of one kind are served at a time; more of them are refused, not queued."""

    def __init__(self, kind: str, count_max: int) -> None:
        self._kind = kind
        self._shares = Shares(count_max)
        self.closed = False  # set when this process is about to stop
        self.drained = False  # an operator wants no more of them here
        self.problem = ""  # why this node can take none, for people; empty: it can

    def check_open(self) -> None:
        """Raises Unavailable when this node takes none at all, whether or not one is free."""
        if self.closed:
            raise TakesNothing("this node is shutting down", next_step="try again")
        if self.drained:
            raise TakesNothing(
                f"this node is drained and takes no {self._kind}; nothing was changed",
                next_step="use another node",
            )
        if self.problem:
            raise Unavailable(
                f"{self.problem}: it takes no {self._kind}; nothing was changed",
                next_step="use another node, and tell its operator: quorepo cluster health",
            )

    @contextlib.contextmanager
    def take(self) -> Iterator[None]:
        """Holds one slot. Raises Unavailable when none is free for the current user."""
        self.check_open()
        user = user_served()
        if not self._shares.take(user):
            raise Unavailable(
                f"this node is busy: it serves {self._shares.taken} {self._kind} already "
                "(workers.queue_max)",
                next_step="try again later, or try another node",
            )
        try:
            yield
        finally:
            self._shares.give_back(user)


@dataclasses.dataclass(slots=True)
class EdgeContext:
    """The shared parts of an edge, each with an interface of its own."""

    config: NodeConfig
    core: Core
    reads: Reads
    repositories: Repositories
    pack_cache: PackCache
    workers: WorkerPool
    metrics: EdgeMetrics
    file_users: FileUsers
    fetch_cache: FetchCache
    small_replies: SmallReplies
    push_slots: Slots
    fetch_slots: Slots
    disk: DiskReserve
    refused_logins: RefusedLogins = dataclasses.field(init=False)
    trail: Trail = dataclasses.field(init=False)
    clock_ms: Callable[[], int] = _clock_ms  # Unix time, ms
    users_file_problem: str = ""  # why `file_users` is older than the file; empty: it is not
    packs_to_derive: int = 0  # that wait for their derived files, or are being given them
    imports_running: int = 0  # from other servers
    upkeep: list[str] = dataclasses.field(default_factory=list)  # what runs or waits, for people
    stopping: bool = False  # new requests are refused, see `stop_taking`
    on_fatal: Callable[[FatalError], None] = _exit_at_once
    upkeep_lock: asyncio.Lock = dataclasses.field(default_factory=asyncio.Lock)
    _running: set[asyncio.Task[Any]] = dataclasses.field(default_factory=set)
    guard: Guard = dataclasses.field(init=False)
    callbacks: Sender = dataclasses.field(init=False)
    picture: ClusterStatus = dataclasses.field(init=False)
    readiness: Readiness = dataclasses.field(init=False)
    old_reads: StaleReads = dataclasses.field(init=False)
    questions: QuestionWorkers = dataclasses.field(init=False)
    # config.git as it was at the start, except that `fsck` follows the current file.
    git: GitSection = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.git = self.config.git
        self.guard = Guard(self)
        self.callbacks = Sender(self)
        self.picture = ClusterStatus(self)
        self.readiness = Readiness(self)
        self.old_reads = StaleReads(self)
        count, queue_max = self.config.workers.count, self.config.workers.queue_max
        self.questions = QuestionWorkers(self.workers, count, queue_max, self.config.limits)
        folder = self.config.node.data_dir / "audit"
        self.trail = Trail(folder, self.config.audit.bytes_max, self.disk, self.clock_ms)
        self.refused_logins = RefusedLogins(on_each=functools.partial(login_refused, self))

    def stop_taking(self) -> None:
        """New work is refused from now on; what runs goes on."""
        self.stopping = self.push_slots.closed = self.fetch_slots.closed = True

    def origin(self, actor: str, request_id: bytes | None = None) -> Origin:
        """Returns the origin of a request that has just arrived, and names it in log lines.

        Raises:
            InvalidArgument: a given request id is not 16 bytes long.
        """
        origin = Origin.new(actor, request_id, self.clock_ms, current_visit())
        work = current_work()
        if work is None:
            work_for(Work(origin.request_id))
        else:
            work.request_id = origin.request_id
        return origin

    def failed(self, log: logging.Logger, what: str, path: str, error: Exception) -> str:
        """Logs and counts an unexpected error; returns the error for the client."""
        incident = os.urandom(4).hex()
        log.error(what, extra=fields(path=path, incident=incident), exc_info=error)
        self.metrics.errors.labels(QuorepoError.reason).inc()
        return f"internal error {incident} on node {self.config.node.name}, see its log"

    async def finish(self, work: Coroutine[Any, Any, _T], name: str) -> _T:
        """Spawns work and awaits it. If the client leaves, the record waits for the work."""
        task = self.spawn(work, name)
        change = current_change()
        if change is not None:
            change.follow(task)
        result: _T = await asyncio.shield(task)
        return result

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Starts work that must come to its end even when its client goes away."""
        task = asyncio.create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    async def drain(self, timeout_s: float) -> int:
        """Waits for spawned work. Returns how many are still running after `timeout_s`."""
        if self._running:
            await asyncio.wait(set(self._running), timeout=timeout_s)
        return len(self._running)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.debug("spawned work failed", extra=fields(task=task.get_name()), exc_info=error)

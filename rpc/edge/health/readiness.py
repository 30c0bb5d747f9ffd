"""Whether this node serves requests now: for load balancers, probes and gRPC clients.

There are two answers, for two kinds of callers. gRPC's health check means that the core takes part,
knows a leader, and has caught up since it came back. Released clients rely on that meaning, and
give up when no node is ready. /readyz reports every obstacle that a git client would meet here.

A node that was away, stopped or paused, still knows a leader and has not heard yet what was
committed meanwhile. So it counts as caught up only once a read index was confirmed and applied.
A node that has served before may still lack a pack that is arriving. One that has just started may
not, because a rolling restart stops the next node once this one is ready.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence

from quorepo.cluster.groups import GROUP_STORAGE, GROUPS
from quorepo.cluster.members.fitness import Sign, own_signs
from quorepo.cluster.raft.interface import EVERY_SCOPE
from quorepo.cluster.state.levels import is_below_base
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.health.node_reports import NodeReports
from quorepo.rpc.edge.health.own_status import OwnStatus
from quorepo.rpc.edge.health.services import LEVEL_TOO_LOW, Service, service_of
from quorepo.rpc.edge.health.slow_service import SlowService
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.storage.errors import QuorepoError

_CONFIRM_TIMEOUT_S = 1.5
_ANSWER_S = 3.0
_KEPT_S = 0.5
_RECHECK_S = 1.0
_SLOW_RECHECK_S = 0.5
_READ_FAILURES_MIN = 2  # a single one may be an election
_ELECTION_S = 2.0  # a node that is unready for less keeps its clients
_CUT_OFF_S = 10.0
_ALONE_CHECKS_MIN = 2  # one check may miss the other members, as just after a start
_AWAY_S = 5.0  # without a check: this process was paused


class Readiness:
    """Tracks whether this node is ready to serve, for /readyz and gRPC's health check.

    It has no timer of its own, so its owner must call `check` regularly.
    """

    def __init__(
        self,
        core: Core,
        node_reports: NodeReports,
        own_status: OwnStatus,
        push_slots: PushSlots,
        stale_reads: StaleReads,
        stopping: asyncio.Event,
        shedding: asyncio.Event,
        notify_fronts: Callable[[], Awaitable[None]],
        node: NodeSection,
        *,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._core = core
        self._node_reports = node_reports
        self._own_status = own_status
        self._push_slots = push_slots
        self._stale_reads = stale_reads
        self._stopping = stopping
        self.shedding = shedding
        self._notify_fronts = notify_fronts
        self._ready_at = -math.inf
        self._unready_since = math.inf
        self._leaderless_since = math.inf
        self._node = node
        self._monotonic = monotonic
        self._checked_at = float("-inf")
        self._caught_up = False
        self._confirmed_terms: list[int] = []
        self._status = core_pb2.CoreStatus()  # at the last check
        self._is_slow = False
        self._slow_service = SlowService()
        self._read_failures = 0  # in a row
        self._asking = asyncio.Lock()
        self._answer: Service | None = None
        self._answered_at = float("-inf")
        self.clock_offset_s = 0.0  # this node's clock against those of most members, as last seen
        self.are_others_better = False  # as last seen, only other members take pushes
        self._alone_checks = 0  # health checks in a row in which no other member took pushes
        self.is_leaving = False  # it will stop soon, and serves until the balancers know that

    @property
    def caught_up(self) -> bool:
        """Whether a recent check found that this node has applied the log entries that were
        committed while it was down or partitioned.
        """
        return self._caught_up and not self.is_check_stale()

    def job(self) -> BackgroundJob:
        """Returns the background job that retries a read while the node is behind or reads are
        failing, so that the health report stays current even if nobody requests /readyz. It does
        not affect gRPC's health check.
        """

        async def step() -> None:
            if Sign.BEHIND in own_signs(self._status) or self._read_failures:
                await self._try_read()

        return BackgroundJob("confirm reads", step, _RECHECK_S)

    def slow_reads_job(self) -> BackgroundJob:
        """Returns the background job that checks, while this node is slow, whether it can still
        complete a linearizable read within the timeout.
        """

        async def step() -> None:
            if not self._is_slow:
                return
            try:
                async with asyncio.timeout(READ_INDEX_TIMEOUT_S):
                    await self._confirm(partial=True, timeout_s=READ_INDEX_TIMEOUT_S)
            except QuorepoError, TimeoutError:  # the probe and health report the failure
                self._slow_service.reads_in_time = False
            else:
                self._slow_service.reads_in_time = self._is_slow

        return BackgroundJob("confirm slow reads", step, _SLOW_RECHECK_S)

    def is_cut_off(self) -> bool:
        """Returns whether this node has had no leader for so long that others may commit without
        it.
        """
        return self._checked_at >= self._leaderless_since + _CUT_OFF_S

    def note_services(self, services: Sequence[Service]) -> None:
        """Records which members served clones and pushes at the latest health check, so that this
        node's readiness can take the others into account.
        """
        name = self._node.name
        pushing = {one.node for one in services if one.pushes}
        self.are_others_better = bool(pushing) and name not in pushing
        self._slow_service.is_outdone = self.are_others_better

        # A node that is starting or partitioned cannot know what the others serve.
        is_informed = any(s.node == name and s.clones and not s.may_be_old for s in services)
        is_alone = is_informed and pushing <= {name}
        self._alone_checks = self._alone_checks + 1 if is_alone else 0

    async def leave(self) -> None:
        """Makes this node report "not ready" from now on, as it shuts down, and makes connected
        clients reconnect through the load balancer.
        """
        self.is_leaving = True
        await self._shed(wanted=True)

    def is_check_stale(self) -> bool:
        """Returns whether this node's readiness was last checked so long ago that the result is
        stale.
        """
        return self._monotonic() > self._checked_at + _AWAY_S

    async def check(self) -> bool:
        """Checks and returns whether this node is ready, for gRPC's health check."""
        if self.is_check_stale():
            self._caught_up = False
        ready = False
        status = core_pb2.CoreStatus()
        try:
            if not self._stopping.is_set():
                status = await self._core.status(CORE_TIMEOUT_S, this_node_only=True)
                # git retries no push, so a drained node takes them until the balancers know.
                is_known = self._monotonic() >= self._ready_at + self._node.stop_delay_s
                self._push_slots.drained = status.draining and is_known
                self._stale_reads.is_learner = status.kept_learner
                self._stale_reads.note_superseded(status)
                await self._node_reports.report_to_core(status, stopping=self.is_leaving)
                ready = status.ready and not self.is_leaving
                # A new leader serves nothing until a majority has its whole log.
                terms = [group.term for group in status.groups]
                if ready and not (self._caught_up and terms == self._confirmed_terms):
                    await self._confirm(partial=self._node_reports.has_served)
                    self._caught_up = self._node_reports.has_served = True
                    self._confirmed_terms = terms
                    self._forget_read_failures()
        except QuorepoError:
            ready = False
        if not ready:
            self._caught_up = False
        self._checked_at = self._monotonic()
        self._note_speed(status, ready=ready)
        await self._track(status, ready=ready and not status.draining)
        return ready

    def _note_speed(self, status: core_pb2.CoreStatus, *, ready: bool) -> None:
        """Records whether this node has a leader, but fails its probe for being slow."""
        is_quick = ready and not (self._read_failures or status.condition.write_stalled_ms)
        self._status = status
        self._is_slow = status.ready and not is_quick
        if is_quick:
            self._slow_service.note_no_longer_slow()
        elif not status.ready:
            self._slow_service.reads_in_time = False

    async def _track(self, status: core_pb2.CoreStatus, *, ready: bool) -> None:
        """Records how long this node has been unready, and decides whether it sheds its clients."""
        now = self._checked_at
        if ready:
            self._ready_at = now
        self._unready_since = math.inf if ready else min(self._unready_since, now)
        is_led = status.ready or (status.groups and all(group.leader for group in status.groups))
        self._leaderless_since = math.inf if is_led else min(self._leaderless_since, now)
        condition = status.condition
        refuses_pushes = (
            condition.disk_lacks
            or condition.lacks_majority
            or condition.lease_problem
            or self._push_slots.problem
        )
        await self._shed(
            wanted=self.is_leaving
            or status.draining
            or now >= self._unready_since + _ELECTION_S
            or (bool(refuses_pushes) and self.are_others_better)
        )

    async def _shed(self, *, wanted: bool) -> None:
        if wanted == self.shedding.is_set():
            return
        if wanted:
            self.shedding.set()
        else:
            self.shedding.clear()
        await self._notify_fronts()

    async def service(self) -> Service:
        """Returns whether this node serves clones and pushes now. Asking needs no credential, so
        all requests within half a second share one check.
        """
        async with self._asking:
            if self._answer is None or self._monotonic() > self._answered_at + _KEPT_S:
                self._answer = await self._ask()
                self._answered_at = self._monotonic()
            return self._answer

    async def unready_reason(self, asked: str | None) -> str | None:
        """Returns why /readyz answers 503 for this value of its parameter `service`; None: it is
        ready.
        """
        service = await self.service()
        if asked == "git-upload-pack":
            is_ready = service.clones
        elif asked == "best" and service.is_drained:
            is_ready = self._alone_checks >= _ALONE_CHECKS_MIN
        elif asked == "best" and not service.clones:
            is_ready = self._stays_although_slow()
        elif asked == "best" and not service.pushes and service.why != LEVEL_TOO_LOW:
            # Equal disks fill together. If all nodes left the balancer then, reads would end too.
            is_ready = not (service.may_be_old or self.are_others_better)
        else:
            is_ready = service.pushes
        return None if is_ready else service.why

    def _stays_although_slow(self) -> bool:
        if self.is_leaving or self._stopping.is_set() or self.is_check_stale():
            return False
        return self._slow_service.stays_in_service(
            self._status, has_caught_up=self._node_reports.has_served
        )

    async def _ask(self) -> Service:
        """Returns what this node serves, within a timeout so that the caller's own timeout does not
        expire first.
        """
        name = self._node.name
        if self.is_leaving or self._stopping.is_set():
            return Service(name, clones=False, pushes=False, why="it is stopping")
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self._service(name)
        except TimeoutError:
            return Service(name, clones=False, pushes=False, why="its core does not answer")

    async def _service(self, name: str) -> Service:
        await self.check()
        # Asks no other node, so that a hanging node delays no caller here.
        status = await self._own_status.core_status(CORE_TIMEOUT_S, this_node_only=True)
        own = self._own_status.message(status, caught_up=self.caught_up)
        if status.ready and self._stale_reads.is_copying:  # such a learner still takes pushes
            own.serves_without_majority = False
        own.condition.read_failure = ""  # this call finds out for itself
        found = service_of(own, self.clock_offset_s)
        if not found.clones or own.serves_without_majority:
            return found
        if why := await self._try_read():
            return Service(name, clones=False, pushes=False, why=why)
        if is_below_base(status.cluster_level):
            return Service(name, clones=True, pushes=False, why=LEVEL_TOO_LOW)
        return found

    async def _try_read(self) -> str:
        """Confirms a read, as every clone and push does first. Returns the failure, if any."""
        try:
            await self._confirm(partial=True)
        except QuorepoError as error:
            self._read_failures += 1
            if self._read_failures >= _READ_FAILURES_MIN:
                self._node_reports.read_failure = error.message
            return error.message

        self._forget_read_failures()
        return ""

    def _forget_read_failures(self) -> None:
        self._read_failures = 0
        self._node_reports.read_failure = ""

    async def _confirm(self, *, partial: bool, timeout_s: float = _CONFIRM_TIMEOUT_S) -> None:
        """Waits for a read index. Raises Unavailable."""
        lag = (await self._core.read_index(GROUPS, timeout_s, partial))[GROUP_STORAGE].lag
        # While a large pack arrives, the node serves the other repositories.
        if lag and (EVERY_SCOPE in lag.repository_ids or not lag.is_copying):
            await self._core.read_index(GROUPS, timeout_s)

"""Decides when each mirror runs, and records what came of it. Must not know how refs travel.

The leader of the storage group runs all mirrors. Its schedule is in memory: a new leader looks at
every push mirror at once, and spreads the pull mirrors over some minutes.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import functools
import logging
import math
import random
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import msgspec

from quorepo.cluster.state.access_schema import MIRROR, MIRROR_STATE
from quorepo.cluster.state.mirror_lookups import (
    MirrorRow,
    counters,
    gone_for_good,
    mirrors_below,
    resting,
)
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.mirror_records import MirrorRecord
from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.background import BackgroundJob, is_deletion_paused, leads
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.imports.fetching import SourceFailed
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.mirrors.cache_reads import Caches
from quorepo.rpc.edge.mirrors.folders import FolderRepositories
from quorepo.rpc.edge.mirrors.permits import Permits
from quorepo.rpc.edge.mirrors.pulling import PullRuns
from quorepo.rpc.edge.mirrors.records import (
    PULL,
    PUSH,
    READ_PRECISION,
    TEXT_CHARACTERS_MAX,
    Mirror,
    Outcome,
    OwnRefs,
    State,
    named_refs,
)
from quorepo.rpc.edge.mirrors.sending import MirrorSender
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.request.visits import counted_as, share_of_owner
from quorepo.storage.errors import NotFound, QuorepoError, Unavailable
from quorepo.storage.logs import fields
from quorepo.storage.workers.shares import Shares, user_of

log = logging.getLogger(__name__)

_RANDOM = random.SystemRandom()
_TICK_S, _IDLE_TICK_S = 0.2, 1.0
# Each run has a process. One server, or all that fail, can take only a part of the slots.
# Above each bound lies a reserve for other tenants. First runs copy whole repositories, so they
# have a set of slots of their own.
_RUNS_MAX, _RUNS_OF_A_SERVER_MAX, _RETRIES_MAX = 8, 3, 2
_FIRST_RETRY_S, _RETRY_S_MAX = 2.0, 300.0
# Changes start a few runs at once, and then one in each pause. GitHub advises six pushes a minute.
_BURST, _PUSH_PAUSE_S = 6, 10.0
_READ_PAUSE_S = 1.0  # the same for the runs that readers of a mirrored folder ask for
_SPREAD_S_MAX, _TEND_S = 300.0, 3600.0
_SPARE_S = 30.0  # so that starts of processes take at most a hundredth of a core
_REVIEW_S, _REVIEWED_AT_ONCE, _SWEPT_MAX = 10.0, 50, 50
_NOTE_IDLE_MS, _NOTE_CHANGE_MS = 3_600_000, 5000  # between two records of the same result
_REPORT_S = 60.0  # between two lines about the same fault


@dataclasses.dataclass
class _Turn:
    """The scheduling state of one version of a mirror: next run, failures and running task."""

    mirror: Mirror
    due: float  # monotonic
    answered: int
    failures: int = 0  # in a row
    counter: int | None = None  # of the repository, when the last run began
    paid_until: float = 0.0  # each run moves it on by a pause
    task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self.task is not None and not self.task.done()

    @property
    def is_asked(self) -> bool:
        return self.mirror.asked > self.answered

    @property
    def is_first(self) -> bool:
        return not self.mirror.state.success_ms

    @property
    def pause_s(self) -> float:
        return _READ_PAUSE_S if self.mirror.record.inherits else _PUSH_PAUSE_S

    @property
    def is_within_rate(self) -> bool:
        return self.paid_until - time.monotonic() <= (_BURST - 1) * self.pause_s

    @functools.cached_property
    def server(self) -> str:
        return urlsplit(self.mirror.url).netloc

    @functools.cached_property
    def caller(self) -> str:
        return share_of_owner(owner_name(self.mirror.record.owner), self.mirror.path)


class _Runs:
    """Counts the slots of running mirrors: in total, for each remote server, and for retries."""

    def __init__(self) -> None:
        self.all, self._retries = Shares(_RUNS_MAX), Shares(_RETRIES_MAX)
        self._servers: dict[tuple[str, str], Shares]
        self._servers = collections.defaultdict(lambda: Shares(_RUNS_OF_A_SERVER_MAX))

    def has_room(self, turn: _Turn) -> bool:
        bounds = self._bounds(turn, is_retry=turn.failures > 0 and not turn.is_asked)
        return all(shares.has_room(caller) for shares, caller in bounds)

    def add(self, turn: _Turn) -> None:
        for shares, caller in self._bounds(turn, is_retry=turn.failures > 0):
            shares.add(caller, 1)

    def _bounds(self, turn: _Turn, *, is_retry: bool) -> list[tuple[Shares, str]]:
        caller = turn.caller
        owner = user_of(caller)
        # Each owner has its own slots at a server, so nobody can take another's at a public
        # service. There its folders count as users do.
        bounds = [(self.all, caller), (self._servers[owner, turn.server], caller[len(owner) + 1 :])]
        return [*bounds, (self._retries, owner)] if is_retry else bounds


@dataclasses.dataclass(eq=False, repr=False)
class MirrorRunner:
    """Schedules the runs of all mirrors, and records their results."""

    access_changes: AccessChanges
    caches: Caches
    core: Core
    directory: Directory
    folders: FolderRepositories
    permits: Permits
    pulls: PullRuns
    reads: Reads
    sender: MirrorSender
    clock: Clock
    failures: Failures
    metrics: EdgeMetrics
    node: NodeSection

    def __post_init__(self) -> None:
        self._mirrors: list[Mirror] = []
        self._resting: list[tuple[str, str]] = []  # keys of the mirrors of deleted repositories
        self._waits: dict[bytes, bool] = {}  # by the mirror's version
        self._counters: dict[str, int] = {}
        self._applied: dict[int, int] = {}
        self._change_number: int | None = None  # when `_applied` was read
        self._reviewed = self._swept = -math.inf
        self._followed: list[Mirror] = []
        self._turns: dict[bytes, _Turn] = {}  # by the mirror's version
        self._running: dict[tuple[str, str], _Turn] = {}  # also those that are ending
        self._spares = self.pulls.spares
        self._reported: dict[tuple[str, str], float] = {}  # when, by step and path
        # The path of each mirror that needs an admin; every node knows them.
        self.troubled_paths: list[str] = []

    def job(self) -> BackgroundJob:
        """Returns the job that keeps the schedule and starts the runs."""

        def interval_s() -> float:
            return _TICK_S if self._mirrors else _IDLE_TICK_S

        return BackgroundJob("mirrors", self._tick, interval_s, stops_first=True, close=self._close)

    async def _tick(self) -> None:
        try:
            await self._look()
            is_in_charge = await self._is_in_charge()
            self._follow(self._mirrors if is_in_charge else [])
            self._start_due()
            if is_in_charge:
                await self._sweep()
        except QuorepoError:  # another node may be in charge by now
            self._follow([])
            raise
        finally:
            await self._spares.end_idle(_SPARE_S)

    async def _close(self) -> None:
        self._follow([])
        if tasks := [turn.task for turn in self._running.values() if turn.task]:
            await asyncio.wait(tasks)
        await self._spares.end_idle(0)

    @contextlib.contextmanager
    def _surviving(
        self, what: str, path: str = "", passes: tuple[type[Exception], ...] = (QuorepoError,)
    ) -> Iterator[None]:
        """Logs an unexpected error of one step or one mirror, and lets the others go on."""
        try:
            yield
        except passes:
            raise
        except Exception as error:  # noqa: BLE001
            if time.monotonic() > self._reported.get((what, path), -math.inf) + _REPORT_S:
                self._reported[what, path] = time.monotonic()
                self.failures.report(log, what, path, error)

    def _readable(self, rows: list[MirrorRow]) -> list[Mirror]:
        mirrors = []
        for row in rows:
            with self._surviving("could not read a mirror's record", row.path):
                mirrors.append(Mirror.of(row))
        folders = {each.path: each.record for each in mirrors if each.is_folder}

        def nearest(path: str) -> MirrorRecord | None:
            return next(
                (folders[scope] for scope in Resource(path).scopes if scope in folders), None
            )

        return [each.inheriting(nearest) for each in mirrors]

    async def _look(self) -> None:
        change_number = self.reads.states.change_number
        is_same = change_number is not None and change_number == self._change_number
        applied = self._applied if is_same else await self.reads.states.applied()
        has_changed = applied[GROUP_DIRECTORY] != self._applied.get(GROUP_DIRECTORY)
        if has_changed:
            self._mirrors = await self.directory.many_rows(
                lambda state: self._readable(mirrors_below(state))
            )
            self._resting = await self.directory.many_rows(resting)
        pushed = [m.repository_id for m in self._mirrors if m.direction == PUSH]
        if pushed and applied != self._applied:
            with self._surviving("push mirrors run only by their schedule", passes=()):
                self._counters = dict(
                    await self.reads.states.in_group(
                        GROUP_STORAGE, lambda state: counters(state, pushed)
                    )
                )
        # Rights are dear to judge, so all are judged only now and then. Each run checks its own.
        if time.monotonic() > self._reviewed + _REVIEW_S:
            await self._review({})
            self._reviewed = time.monotonic()
        elif has_changed:
            await self._review(self._waits)
        self._applied, self._change_number = applied, change_number

    async def _review(self, known: dict[bytes, bool]) -> None:
        waits, troubled = {}, []
        for number, mirror in enumerate(self._mirrors, 1):
            key = mirror.version
            waits[key] = True
            with self._surviving("could not check the rights of a mirror's owner", mirror.path):
                waits[key] = known[key] if key in known else bool(self.permits.waits(mirror))
            # Without an owner its folder is gone, which an admin wanted.
            if mirror.record.owner and (waits[key] or mirror.state.is_troubled):
                troubled.append(mirror.path)
            if number % _REVIEWED_AT_ONCE == 0:
                await asyncio.sleep(0)
        self._waits = waits
        # Nobody can mend a rehearsal's mirrors, and scripts judge a rehearsal by its health.
        self.troubled_paths = [] if self.permits.outbound_policy.is_rehearsal else troubled

    async def _is_in_charge(self) -> bool:
        if not (self._mirrors or self._resting) or await self.permits.outbound_policy.reason():
            return False
        return await leads(self.core, GROUP_STORAGE)

    async def _sweep(self) -> None:
        """Removes the mirrors, and so the credentials, of repositories that are gone for good."""
        if not self._resting or time.monotonic() < self._swept + _REVIEW_S:
            return
        self._swept, ids = time.monotonic(), [key[0] for key in self._resting]
        gone = set(await self.reads.states.in_group(GROUP_STORAGE, lambda s: gone_for_good(s, ids)))
        for scope, name in [key for key in self._resting if key[0] in gone][:_SWEPT_MAX]:
            with contextlib.suppress(NotFound):  # a former leader was first
                await self._propose(SetPolicy(kind=MIRROR, scope=scope, name=name))

    def _follow(self, mirrors: list[Mirror]) -> None:
        """Schedules these mirrors, and ends the runs of all others."""
        former, self._turns = self._turns, {}
        # A mirror that is known and has no turn was resumed just now.
        known, self._followed = {mirror.key for mirror in self._followed}, mirrors
        for mirror in mirrors:
            if mirror.is_folder or self._waits.get(mirror.version, True):
                continue
            turn = former.pop(mirror.version, None)
            if turn is None:
                state, pause_s = mirror.state, 0.0
                is_settled = mirror.is_cache or (state.success_ms and not state.is_failing)
                if mirror.direction == PULL and is_settled and mirror.key not in known:
                    pause_s = _RANDOM.uniform(0, min(mirror.record.interval_s, _SPREAD_S_MAX))
                if mirror.key in known:
                    self.permits.pauses.end(mirror)
                turn = _Turn(mirror, time.monotonic() + pause_s, state.answered)
            elif turn.failures and mirror.record.request_id != turn.mirror.record.request_id:
                turn.due, turn.failures = time.monotonic(), 0  # the new credential may help
            turn.mirror = mirror
            self._turns[mirror.version] = turn
        for turn in former.values():
            if turn.task is not None:
                turn.task.cancel()

    def _start_due(self) -> None:
        self._running = {key: turn for key, turn in self._running.items() if turn.is_running}
        idle = (turn for turn in self._turns.values() if turn.mirror.key not in self._running)
        due = [turn for turn in idle if self._due(turn) and not self._sits_out_pause(turn)]
        for is_first in {turn.is_first for turn in due}:
            runs = _Runs()
            for turn in self._running.values():
                if turn.is_first == is_first:
                    runs.add(turn)
            self._start([turn for turn in due if turn.is_first == is_first], runs)

    def _start(self, due: list[_Turn], runs: _Runs) -> None:
        def rank(turn: _Turn) -> tuple[int, int, bool, float]:
            held = runs.all.of(user_of(turn.caller)), runs.all.of(turn.caller)
            return *held, not turn.is_asked, turn.due

        while due := [turn for turn in due if not turn.is_running and runs.has_room(turn)]:
            turn = min(due, key=rank)
            runs.add(turn)
            now = time.monotonic()
            paid_until = max(turn.paid_until, now) + turn.pause_s
            turn.paid_until = min(paid_until, now + _BURST * turn.pause_s)
            turn.counter = self._counters.get(turn.mirror.repository_id)
            run = self._tend if turn.mirror.is_cache and not turn.is_asked else self._take
            turn.task = asyncio.create_task(run(turn), name=f"mirror {turn.mirror.path}")
            self._running[turn.mirror.key] = turn

    def _due(self, turn: _Turn) -> bool:
        if turn.mirror.record.inherits and not turn.is_within_rate:
            return False
        if turn.is_asked or turn.due <= time.monotonic():
            return True
        is_behind = turn.counter != self._counters.get(turn.mirror.repository_id)
        if turn.mirror.direction != PUSH or not is_behind or turn.failures:
            return False
        return turn.is_within_rate

    def _sits_out_pause(self, turn: _Turn) -> bool:
        """Returns whether a run should wait until the server's `Retry-After` has passed.

        A run that readers asked for waits only if the pause ends within their time. Otherwise it
        fails.
        """
        left_s, folder = self.permits.pauses.left_s(turn.mirror), turn.mirror.record.folder
        if turn.is_asked:
            return folder is not None and 0 < left_s < folder.wait_s
        return left_s > 0

    async def _tend(self, turn: _Turn) -> None:
        """Sweeps or expires the repository of a cache. Never raises."""
        turn.due, mirror = time.monotonic() + _TEND_S, turn.mirror
        with self._surviving("could not sweep a cache", mirror.path):
            try:
                if await self.caches.tend(mirror) and mirror.overwrite:
                    async with self.permits.as_owner(mirror):
                        await self._expire_if_unread(self._now(mirror))
            except QuorepoError as error:
                log.warning("cache not swept", extra=fields(path=mirror.path, error=str(error)))

    async def _take(self, turn: _Turn) -> None:
        """Runs the mirror once and stores the result. Never raises."""
        mirror = turn.mirror
        about = {"path": mirror.path, "direction": mirror.direction, "host": mirror.source.host}
        result: Outcome | str
        asked_s = 0.0
        if turn.is_asked and not mirror.record.inherits:  # by an admin, and not by a reader
            self.permits.pauses.end(mirror)
        try:
            with counted_as(turn.caller), self.permits.pauses.obeying(mirror):
                result = await self._run_as_owner(mirror)
        except QuorepoError as error:
            result = str(error)
            asked_s = error.wait_s if isinstance(error, SourceFailed) else 0.0
            log.warning("mirror failed", extra=fields(**about, error=result))
        except Exception as error:  # whatever it is, the run has an end  # noqa: BLE001
            result = self.failures.report(log, "mirror failed", mirror.path, error)
        turn.failures = turn.failures + 1 if isinstance(result, str) else 0
        self.metrics.mirror_runs.labels(mirror.direction, "failed" if turn.failures else "ok").inc()
        pause_s = mirror.record.interval_s
        if turn.failures:
            pause_s = min(_FIRST_RETRY_S * 2 ** min(turn.failures - 1, 10), _RETRY_S_MAX)
        try:
            await self._note(mirror, result)
            turn.answered = mirror.asked
        except QuorepoError as error:
            log.info("could not record a mirror's run", extra=fields(**about, error=str(error)))
            pause_s = min(pause_s, _FIRST_RETRY_S)
        except Exception as error:  # noqa: BLE001
            self.failures.report(log, "could not record a mirror's run", mirror.path, error)
            turn.answered = mirror.asked  # else the request would start a run at every tick
        turn.due = time.monotonic() + asked_s + pause_s * _RANDOM.uniform(0.9, 1.1)

    async def _run_as_owner(self, mirror: Mirror) -> Outcome:
        async with self.permits.as_owner(mirror) as identity:
            mirror = self.permits.current(mirror)  # the turn's may be older
            view = await self.reads.open(mirror.path)
            if view.repository_id != mirror.repository_id:
                raise Unavailable("the repository was renamed meanwhile")
            if mirror.is_cache:
                await self.caches.sync(mirror)
                return Outcome(kept=self._state(mirror).kept, is_partial=True)
            if mirror.direction == PULL:
                note = functools.partial(self._note_early, mirror)
                outcome = await self.pulls.run(mirror, view, identity, note)
                if OwnRefs.of(outcome.kept) is OwnRefs.NONE and not outcome.left_alone:
                    await self._expire_if_unread(mirror)
                return outcome
            how = mirror.source, mirror.matches, mirror.overwrite
            changed, left_alone = await self.sender.send(view, *how, self._spares)
            warning = await self.reads.states.in_thread(lambda: mirror.unmatched(view.refs))
            return Outcome(changed, left_alone, warning=warning)

    async def _expire_if_unread(self, mirror: Mirror) -> None:
        if not mirror.is_unread(self.clock.now_ms(), 1 + READ_PRECISION):
            return
        owner = await self.permits.identity(mirror)
        if (
            await self.folders.may_delete(mirror)
            and not await is_deletion_paused(self.core)
            and self._now(mirror).asked <= mirror.state.answered
        ):
            # The time starts anew, in case somebody undeletes the repository.
            await self._store(mirror, msgspec.structs.replace(mirror.state, read_ms=0))
            await self.folders.delete(mirror, owner)

    def _state(self, mirror: Mirror) -> State:
        return self._now(mirror).state

    def _now(self, mirror: Mirror) -> Mirror:
        found = (m for m in self.permits.of_repository(mirror.repository_id) if m.key == mirror.key)
        return next(found, mirror)

    async def _note_early(self, mirror: Mirror, **facts: object) -> None:
        new = msgspec.structs.replace(self._state(mirror), **facts)
        warning = new.warning[:TEXT_CHARACTERS_MAX]
        await self._store(mirror, msgspec.structs.replace(new, warning=warning))

    async def _note(self, mirror: Mirror, result: Outcome | str) -> None:
        """Stores a run's result if it differs or the stored one is old. Most runs log no entry."""
        old, now_ms = self._state(mirror), self.clock.now_ms()
        new = msgspec.structs.replace(_after(old, result), answered=mirror.asked)
        if mirror.record.inherits and (new.answered != old.answered or not old.read_ms):
            new = msgspec.structs.replace(new, read_ms=now_ms)
        has_changed = isinstance(result, Outcome) and result.changed
        age_ms = abs(now_ms - (old.error_ms if old.is_failing else old.success_ms))
        if new == old and age_ms < (_NOTE_CHANGE_MS if has_changed else _NOTE_IDLE_MS):
            return
        when = {"error_ms" if new.is_failing else "success_ms": now_ms}
        await self._store(mirror, msgspec.structs.replace(new, node=self.node.name, **when))

    async def _store(self, mirror: Mirror, state: State) -> None:
        note = SetPolicy(
            kind=MIRROR_STATE,
            scope=mirror.repository_id,
            name=mirror.name,
            record=msgspec.json.encode(state),
            mirror_digest=self.permits.current(mirror).digest,
        )
        await self._propose(note)

    async def _propose(self, policy: SetPolicy) -> None:
        origin = Origin.new(f"node:{self.node.name}", clock_ms=self.clock.now_ms)
        await self.access_changes.propose(ChangeAccess(set_policy=policy), origin)


def _after(state: State, result: Outcome | str) -> State:
    if isinstance(result, str):
        error = result[:TEXT_CHARACTERS_MAX]
        return msgspec.structs.replace(state, last_error=error, is_failing=True)
    return msgspec.structs.replace(
        state,
        is_failing=False,
        left_alone=named_refs(result.left_alone),
        left_alone_count=len(result.left_alone),
        kept=result.kept,
        warning=result.warning[:TEXT_CHARACTERS_MAX],
        loss=result.loss,
        diverged=result.diverged,
        behind=result.behind,
        is_partial=result.is_partial,
    )

"""Schedules the runs of all mirrors, and records their results.

The leader of the storage group runs all mirrors. Its schedule is in memory: a new leader checks
every push mirror immediately, and spreads the pull mirrors over some minutes.
"""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import heapq
import logging
import math
import random
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

from msgspec.structs import replace

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.mirrors import counters, permanently_deleted
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.background import BackgroundJob, is_deletion_paused, term_led
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.request_context import counted_as, share_of_owner
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.cache_reads import Caches
from quorepo.rpc.features.mirrors.catalog import Key, MirrorCatalog
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.pulling import PullRuns
from quorepo.rpc.features.mirrors.records import (
    PULL,
    PUSH,
    READ_PRECISION,
    TEXT_CHARACTERS_MAX,
    Mirror,
    MirrorOutcome,
    OwnRefs,
    State,
    summarize_skipped,
)
from quorepo.rpc.features.mirrors.sending import MirrorSender
from quorepo.rpc.features.mirrors.sent_files import KnownFiles
from quorepo.storage.errors import NotFound, QuorepoError, RepositoryNotFound, Unavailable
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.shares import Shares, user_of

log = logging.getLogger(__name__)

_RANDOM = random.SystemRandom()
_TICK_S, _IDLE_TICK_S = 0.2, 1.0
# Each run has a process. One server, or all that fail, can take only a part of the slots.
# Above each bound lies a reserve for other tenants. First runs copy whole repositories, so they
# have a set of slots of their own.
_RUNS_MAX, _RUNS_OF_A_SERVER_MAX, _RETRIES_MAX = 8, 3, 2
_FIRST_RETRY_S, _RETRY_S_MAX = 2.0, 300.0
# Changes start a burst of a few runs, then one in each pause. GitHub advises six pushes a minute.
_BURST, _PUSH_PAUSE_S = 6, 10.0
_READ_PAUSE_S = 1.0  # the same for the runs that readers of a mirrored folder ask for
_SPREAD_S_MAX, _TEND_S = 300.0, 3600.0
_TENDED_MAX = 2000  # caches in each `_TEND_S`; if there are more, each is swept less often
_SPARE_S = 30.0  # so that starts of processes take at most a hundredth of a core
_REVIEW_S, _FOLLOWED_AT_ONCE, _SWEPT_MAX = 10.0, 500, 50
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

    def cancel(self) -> None:
        if self.task is not None and not self.task.cancelling():  # or its cleanup would end too
            self.task.cancel()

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

    def has_capacity(self, turn: _Turn) -> bool:
        bounds = self._bounds(turn, is_retry=turn.failures > 0 and not turn.is_asked)
        return all(shares.has_capacity(caller) for shares, caller in bounds)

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
    folders: FolderRepositories
    authorizer: MirrorAuthorizer
    pulls: PullRuns
    reads: Reads
    sender: MirrorSender
    clock: Clock
    failures: Failures
    metrics: EdgeMetrics
    node: NodeSection

    def __post_init__(self) -> None:
        self._catalog = MirrorCatalog(self.authorizer, self._surviving)
        self._counters: dict[str, int] = {}  # of the repositories with a push mirror
        self._reviewed = self._swept = -math.inf
        self._is_scheduling = False
        self._term: int | None = None  # in which this node is in charge
        self._followed: set[Key] = set()
        self._turns: dict[Key, _Turn] = {}
        self._heap: list[tuple[float, Key]] = []  # due times; an outdated one only causes a check
        self._ready: set[Key] = set()  # the only turns that a tick checks
        self._running: dict[Key, _Turn] = {}  # also those that are ending
        self._spares = self.pulls.spares
        self._reported: dict[tuple[str, str], float] = {}  # when, by step and path

    @property
    def troubled_paths(self) -> list[str]:
        """The paths of the mirrors that fail, warn or are suspended; every node knows them."""
        # Nobody can fix a rehearsal's mirrors, and scripts assess a rehearsal by its health.
        is_rehearsal = self.authorizer.outbound_policy.is_rehearsal
        return [] if is_rehearsal else sorted(self._catalog.troubled.values())

    def job(self) -> BackgroundJob:
        """Returns the job that schedules the mirrors, and starts those that are due."""

        def interval_s() -> float:
            return _TICK_S if self._catalog.mirrors else _IDLE_TICK_S

        return BackgroundJob("mirrors", self._tick, interval_s, stops_first=True, close=self._close)

    async def _tick(self) -> None:
        try:
            if await self._update_charge():
                await self._schedule()
                self._start_due()
                await self._sweep()
        finally:
            await self._spares.kill_idle(_SPARE_S)

    async def _close(self) -> None:
        self._stop_scheduling()
        if tasks := [turn.task for turn in self._running.values() if turn.task]:
            await asyncio.wait(tasks)
        await self._spares.kill_idle(0)

    @contextlib.contextmanager
    def _surviving(self, what: str, path: str = "") -> Iterator[None]:
        """Logs an unexpected error of one step or one mirror, and lets the others continue."""
        try:
            yield
        except QuorepoError:
            raise
        except Exception as error:  # noqa: BLE001
            if time.monotonic() > self._reported.get((what, path), -math.inf) + _REPORT_S:
                self._reported[what, path] = time.monotonic()
                self.failures.report(log, what, path, error)

    async def _poll(self) -> None:
        for key in [key for key, turn in self._running.items() if not turn.is_running]:
            self._catalog.stale.add(self._running.pop(key).mirror.repository_id)
        await self._catalog.update()
        is_due = time.monotonic() > self._reviewed + _REVIEW_S
        if is_due and not await self._catalog.review(self._running):
            self._reviewed = time.monotonic()

    async def _update_charge(self) -> bool:
        """Polls, and returns whether this node is in charge. Raises QuorepoError if that is
        unknown.

        The schedule and the pulls survive that error, since each pull's writes are checked.
        """
        try:
            await self._poll()
            term = await self._term_in_charge()
        except QuorepoError:
            self._postpone_pushes()  # another node may be pushing newer refs by now
            raise

        if term is None or term != self._term:
            self._stop_scheduling()
        self._term = term
        return term is not None

    async def _term_in_charge(self) -> int | None:
        has_work = self._catalog.mirrors or self._catalog.resting
        if not has_work or await self.authorizer.outbound_policy.known_reason():
            return None
        return await term_led(self.core, GROUP_STORAGE)

    def _postpone_pushes(self) -> None:
        for turn in self._running.values():
            if turn.mirror.direction == PUSH and turn.is_running:
                turn.cancel()
                turn.due = time.monotonic()

    async def _sweep(self) -> None:
        """Removes the mirrors, and so the credentials, of permanently deleted repositories."""
        resting = self._catalog.resting
        if not resting or time.monotonic() < self._swept + _REVIEW_S:
            return
        self._swept, ids = time.monotonic(), list(resting)
        now_ms = await self.reads.states.in_group(GROUP_STORAGE, log_time_ms)
        if await is_deletion_paused(self.core):
            now_ms = 0  # only purged and evicted ones: setting log time back may revive the rest
        lookup = functools.partial(permanently_deleted, repository_ids=ids, now_ms=now_ms)
        gone = await self.reads.states.in_group(GROUP_STORAGE, lookup)
        for scope, name in [(one, name) for one in gone for name in resting[one]][:_SWEPT_MAX]:
            with contextlib.suppress(NotFound):  # a former leader was first
                await self._propose(SetPolicy(kind=MIRROR, scope=scope, name=name))

    def _stop_scheduling(self) -> None:
        for turn in self._turns.values():
            turn.cancel()
        self._turns, self._followed, self._ready, self._heap = {}, set(), set(), []
        self._is_scheduling, self._counters = False, {}
        self._catalog.changed.clear()

    async def _schedule(self) -> None:
        """Updates the turns of the mirrors that have changed, or whose repository has."""
        catalog = self._catalog
        if not self._is_scheduling:  # the states say what the former leader has done
            await self.reads.states.confirm_directory()
            catalog.reset()
            await catalog.update()
            self._is_scheduling = True
        changed = set(catalog.changed)
        for number, key in enumerate(changed, 1):
            self._follow(key)
            if number % _FOLLOWED_AT_ONCE == 0:
                await asyncio.sleep(0)
        mirrors = (one for scope, _ in changed for one in catalog.mirrors.get(scope, ()))
        if pushed := [one.repository_id for one in mirrors if one.direction == PUSH]:
            with self._surviving("push mirrors run only by their schedule"):
                self._counters.update(
                    await self.reads.states.in_group(GROUP_STORAGE, lambda s: counters(s, pushed))
                )
        catalog.changed -= changed  # only now, so that an error loses no change

    def _follow(self, key: Key) -> None:
        """Schedules a mirror, or ends its run if it was removed or changed or must wait."""
        mirror = next((m for m in self._catalog.mirrors.get(key[0], ()) if m.key == key), None)
        turn, waits = self._turns.pop(key, None), key in self._catalog.waiting
        if turn and (waits or mirror is None or mirror.version != turn.mirror.version):
            turn.cancel()
            turn = None
        if mirror is None:
            self._followed.discard(key)
            self._counters.pop(key[0], None)
            return
        is_known = key in self._followed  # and if it has no turn, it was resumed just now
        self._followed.add(key)
        if mirror.is_folder or waits:
            return
        if turn is None:
            if is_known:
                self.authorizer.pauses.end(mirror)
            pause_s = 0 if is_known else _RANDOM.uniform(0, self._spread_s(mirror))
            turn = _Turn(mirror, time.monotonic() + pause_s, mirror.state.answered)
        elif turn.failures and mirror.record.request_id != turn.mirror.record.request_id:
            turn.due, turn.failures = time.monotonic(), 0  # the new credential may help
        turn.mirror, self._turns[key] = mirror, turn
        self._ready.add(key)

    def _spread_s(self, mirror: Mirror) -> float:
        """Returns the longest delay of a mirror's first run under this leader."""
        if mirror.is_cache:
            return max(_SPREAD_S_MAX, self._sweeps_s())
        state = mirror.state
        is_settled = mirror.direction == PULL and state.success_ms and not state.is_failing
        return min(mirror.record.interval_s, _SPREAD_S_MAX) if is_settled else 0

    def _sweeps_s(self) -> float:
        """Returns how long a sweep of all caches takes at the highest rate."""
        return _TEND_S * len(self._catalog.mirrors) / _TENDED_MAX

    def _candidates(self) -> Iterator[_Turn]:
        """Yields the idle turns that have work, and leaves the others to the heap."""
        now = time.monotonic()
        if len(self._heap) > 2 * len(self._turns):
            self._heap = sorted((turn.due, key) for key, turn in self._turns.items())
        while self._heap and self._heap[0][0] <= now:
            self._ready.add(heapq.heappop(self._heap)[1])
        ready, self._ready = self._ready, set()
        for key in ready - self._running.keys():  # the end of a run makes it ready again
            if (turn := self._turns.get(key)) is None:
                continue
            if turn.is_asked or turn.due <= now or self._is_behind(turn):
                self._ready.add(key)
                yield turn
            else:
                heapq.heappush(self._heap, (turn.due, key))

    def _start_due(self) -> None:
        due = [
            one for one in self._candidates() if self._due(one) and not self._waits_for_backoff(one)
        ]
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

        while due := [turn for turn in due if not turn.is_running and runs.has_capacity(turn)]:
            turn = min(due, key=rank)
            runs.add(turn)
            now = time.monotonic()
            paid_until = max(turn.paid_until, now) + turn.pause_s
            turn.paid_until = min(paid_until, now + _BURST * turn.pause_s)
            turn.counter = self._counters.get(turn.mirror.repository_id)
            run = self._maintain_cache if turn.mirror.is_cache and not turn.is_asked else self._take
            turn.task = asyncio.create_task(run(turn), name=f"mirror {turn.mirror.path}")
            self._running[turn.mirror.key] = turn

    def _due(self, turn: _Turn) -> bool:
        if turn.mirror.record.inherits and not turn.is_within_rate:
            return False
        if turn.is_asked or turn.due <= time.monotonic():
            return True
        return self._is_behind(turn) and turn.is_within_rate

    def _is_behind(self, turn: _Turn) -> bool:
        has_changed = turn.counter != self._counters.get(turn.mirror.repository_id)
        return turn.mirror.direction == PUSH and has_changed and not turn.failures

    def _waits_for_backoff(self, turn: _Turn) -> bool:
        """Returns whether a run should wait until its credential's pause has passed.

        A run that readers asked for waits only for a `Retry-After` that ends within their time.
        Otherwise it fails.
        """
        pauses, folder = self.authorizer.pauses, turn.mirror.record.folder
        left_s = pauses.left_s(turn.mirror)
        if turn.is_asked:
            return folder is not None and 0 < left_s < folder.wait_s
        return left_s > 0 or pauses.withheld_s(turn.mirror) > 0

    async def _maintain_cache(self, turn: _Turn) -> None:
        """Sweeps or expires the repository of a cache. Never raises."""
        turn.due, mirror = time.monotonic() + max(_TEND_S, self._sweeps_s()), turn.mirror
        with self._surviving("could not sweep a cache", mirror.path):
            try:
                mirror = self._now(mirror)  # readers have changed its state
                if await self.caches.sweep(mirror) and mirror.overwrite:
                    async with self.authorizer.as_owner(mirror):
                        await self._expire_if_unread(self._now(mirror))
            except QuorepoError as error:
                log.warning("cache not swept", extra=fields(path=mirror.path, error=str(error)))

    async def _take(self, turn: _Turn) -> None:
        """Runs the mirror once and stores the result. Never raises."""
        mirror = turn.mirror
        about = {"path": mirror.path, "direction": mirror.direction, "host": mirror.source.host}
        if turn.is_asked and not mirror.record.inherits:  # by an admin, and not by a reader
            self.authorizer.pauses.end(mirror)

        result: MirrorOutcome | str  # the text of an error
        retry_after_s = 0.0  # the pause that the other server asks for
        try:
            with counted_as(turn.caller), self.authorizer.pauses.with_backoff(mirror):
                result = await self._run_as_owner(mirror)
        except QuorepoError as error:
            result = str(error)
            retry_after_s = error.wait_s if isinstance(error, SourceFailed) else 0.0
            log.warning("mirror failed", extra=fields(**about, error=result))
        except Exception as error:  # whatever it is, the run has an end  # noqa: BLE001
            result = self.failures.report(log, "mirror failed", mirror.path, error)

        turn.failures = turn.failures + 1 if isinstance(result, str) else 0
        self.metrics.mirror_runs.labels(mirror.direction, "failed" if turn.failures else "ok").inc()

        pause_s = mirror.record.interval_s
        if turn.failures:
            pause_s = min(_FIRST_RETRY_S * 2 ** min(turn.failures - 1, 10), _RETRY_S_MAX)

        try:
            await self.folders.note(mirror, functools.partial(self._with_result, mirror, result))
            turn.answered = mirror.asked
        except QuorepoError as error:
            log.info("could not record a mirror's run", extra=fields(**about, error=str(error)))
            pause_s = min(pause_s, _FIRST_RETRY_S)
        except Exception as error:  # noqa: BLE001
            self.failures.report(log, "could not record a mirror's run", mirror.path, error)
            turn.answered = mirror.asked  # else the request would start a run at every tick

        turn.due = time.monotonic() + retry_after_s + pause_s * _RANDOM.uniform(0.9, 1.1)

    async def _run_as_owner(self, mirror: Mirror) -> MirrorOutcome:
        async with self.authorizer.as_owner(mirror) as identity:
            mirror = self.authorizer.current(mirror)  # the turn's may be older
            if (view := await self.reads.find(mirror.path)) is None:
                await self.folders.free_leftover(mirror.path)  # or the mirror would fail for ever
                raise RepositoryNotFound(mirror.path)
            if view.repository_id != mirror.repository_id:
                raise Unavailable("the repository was renamed meanwhile")
            if mirror.is_cache:
                await self.caches.sync(mirror)
                return MirrorOutcome(kept=self._now(mirror).state.kept, is_partial=True)
            if mirror.direction == PULL:
                note = functools.partial(self._note_early, mirror)
                outcome = await self.pulls.run(mirror, view, identity, note)
                if OwnRefs.of(outcome.kept) is OwnRefs.NONE and not outcome.left_alone:
                    await self._expire_if_unread(mirror)
                return outcome
            return await self._push(mirror, view)

    async def _push(self, mirror: Mirror, view: RepositoryView) -> MirrorOutcome:
        note = functools.partial(self._note_early, mirror, are_files_checked=False)
        known = KnownFiles(mirror.state.are_files_checked, mirror.record.accepted_loss, note)
        how = mirror.source, mirror.matches, mirror.overwrite
        outcome = await self.sender.send(view, *how, known, self._spares)

        unmatched = await self.reads.states.in_thread(lambda: mirror.unmatched(view.refs))
        warning = "; ".join(filter(None, (outcome.warning, unmatched)))
        return dataclasses.replace(outcome, warning=warning)

    async def _expire_if_unread(self, mirror: Mirror) -> None:
        if not mirror.is_unread(self.clock.now_ms(), 1 + READ_PRECISION):
            return
        owner = await self.authorizer.identity(mirror)
        if (
            await self.folders.may_delete(mirror)
            and not await is_deletion_paused(self.core)
            and self._now(mirror).asked <= mirror.state.answered
        ):
            # The time restarts, in case somebody undeletes the repository.
            await self._note_early(mirror, read_ms=0)
            await self.folders.delete(mirror, owner)

    def _now(self, mirror: Mirror) -> Mirror:
        found = (
            m for m in self.authorizer.of_repository(mirror.repository_id) if m.key == mirror.key
        )
        return next(found, mirror)

    async def _note_early(self, mirror: Mirror, **facts: object) -> None:
        await self.folders.note(mirror, lambda state: replace(state, **facts))

    def _with_result(self, mirror: Mirror, result: MirrorOutcome | str, old: State) -> State:
        """Adds a run's result if it differs or the stored one is old. Most runs log no entry."""
        now_ms = self.clock.now_ms()
        new = replace(_after(old, result), answered=mirror.asked)
        if mirror.record.inherits and (new.answered != old.answered or not old.read_ms):
            new = replace(new, read_ms=now_ms)
        has_changed = isinstance(result, MirrorOutcome) and result.changed
        age_ms = abs(now_ms - (old.error_ms if old.is_failing else old.success_ms))
        if new == old and age_ms < (_NOTE_CHANGE_MS if has_changed else _NOTE_IDLE_MS):
            return old
        when = {"error_ms" if new.is_failing else "success_ms": now_ms}
        return replace(new, node=self.node.name, **when)

    async def _propose(self, policy: SetPolicy) -> None:
        origin = Origin.of_node(f"node:{self.node.name}", clock_ms=self.clock.now_ms)
        await self.access_changes.propose(ChangeAccess(set_policy=policy), origin)


def _after(state: State, result: MirrorOutcome | str) -> State:
    if isinstance(result, str):
        error = result[:TEXT_CHARACTERS_MAX]
        return replace(state, last_error=error, is_failing=True)
    return replace(
        state,
        is_failing=False,
        left_alone=summarize_skipped(result.left_alone),
        left_alone_count=len(result.left_alone),
        kept=result.kept,
        warning=result.warning[:TEXT_CHARACTERS_MAX],
        loss=result.loss,
        diverged=result.diverged,
        behind=result.behind,
        is_partial=result.is_partial,
        are_files_checked=result.are_files_checked,
    )

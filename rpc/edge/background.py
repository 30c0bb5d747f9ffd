"""The runner of the edge's background jobs.

A part declares a `BackgroundJob`, and has no loop of its own. The runner repeats the job's step,
backs off after a failure, logs each cause once, and stops the jobs in order. The caller of every
step is the node itself.
"""

import asyncio
import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from quorepo.rpc.edge.request.callers import as_node
from quorepo.storage.errors import (
    FatalError,
    OutcomeUnknown,
    QuorepoError,
    Rejected,
    StorageFull,
    Unavailable,
    WorkerBug,
)
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

if TYPE_CHECKING:  # the supervisor reads the file of users, and must not load gRPC for its job
    from quorepo.cluster.state.changes import Changes
    from quorepo.rpc.edge.core_client.client import Core
    from quorepo.rpc.edge.metrics import EdgeMetrics
    from quorepo.storage.disk.schedules import Schedule

log = logging.getLogger(__name__)

IDLE = object()  # a step returns it if it has nothing to do until this node's states change

_BACKOFF_S_MIN, _BACKOFF_S_MAX = 0.25, 30.0
_FAILURES_MAX = 3  # in a row; then health names the job
# Faults of the cluster and not of the job. Health names them already.
_WAITS = (Unavailable, OutcomeUnknown, StorageFull)


class NeedsOperator(QuorepoError):
    """Raised by a background job for a failure that a restart cannot fix.

    Unlike other failures of a job with `is_vital`, it does not end the process.
    """


class DeletionPaused(Rejected):
    """Raised for a request that would delete data whose retention has expired, while time-based
    deletion is paused after a clock jump.
    """

    def __init__(self) -> None:
        super().__init__(
            "time-based deletion is paused, because the time has jumped forward or the node was "
            "off",
            unchanged=True,
            next_step="quorepo cluster health says for how long",
        )


@dataclasses.dataclass(eq=False)
class BackgroundJob:
    """A periodic task of the edge: a step that `JobRunner` repeats, and its schedule.

    The step must be safe to repeat after any exception.
    """

    name: str
    step: Callable[[], Awaitable[object]]
    interval_s: float | Callable[[], float]  # from the end of a step to the next step
    _: dataclasses.KW_ONLY
    starts_immediately: bool = False  # else after one interval
    leader_of: int | None = None  # only the leader of this group takes the step
    schedule: Schedule | None = None  # then `interval_s` only says how often to ask it
    expected: tuple[type[Exception], ...] = ()  # they cause a backoff, but are no failures
    is_vital: bool = False  # the edge must not serve without it, so a failure ends the process
    stops_first: bool = False  # it writes or starts processes, so it ends before the last reads
    hangs_after_s: float = 300.0  # in one step without a success; then health names the job
    close: Callable[[], Awaitable[None]] | None = None  # called once, after the last step

    succeeded_at: float = dataclasses.field(default=0.0, init=False)  # Unix time
    hangs_at: float = dataclasses.field(default=math.inf, init=False)  # by `time.monotonic`
    is_idle: bool = dataclasses.field(default=False, init=False)
    failures: int = dataclasses.field(default=0, init=False)  # in a row
    backoff_s: float = dataclasses.field(default=0.0, init=False)
    last_error: str = dataclasses.field(default="", init=False)  # as it was logged

    def note_success(self) -> None:
        """Records that the job has made progress, which resets its failure count, backoff and hang
        timer. A long-running step calls this as it goes.
        """
        if self.failures:
            log.info("background job works again", extra=fields(name=self.name))
        self.succeeded_at, self.failures, self.backoff_s, self.last_error = time.time(), 0, 0.0, ""
        self.hangs_at = time.monotonic() + self.hangs_after_s

    @contextlib.contextmanager
    def suppress_cluster_faults(self) -> Iterator[None]:
        """Logs and suppresses a temporary cluster error inside the `with` block, as the runner
        would after a step.

        It serves a long-running step, which would lose its progress by ending.
        """
        try:
            yield
        except QuorepoError as error:
            if not _is_wait(error):
                raise
            self.log_error(error, is_failure=False)
            self.hangs_at = time.monotonic() + self.hangs_after_s

    def log_error(self, error: BaseException, *, is_failure: bool) -> None:
        """Logs an error, unless it repeats the last one."""
        is_bug = not isinstance(error, QuorepoError)
        text = repr(error) if is_bug else str(error)
        if text != self.last_error:  # a node can wait for hours, and its log must still show why
            self.last_error = text
            log.log(
                logging.ERROR if is_failure else logging.INFO,
                "background job failed" if is_failure else "background job waits",
                exc_info=error if is_bug else None,
                extra=fields(name=self.name, error=text),
            )

    def next_interval_s(self) -> float:
        """Returns the pause after a step that did not fail."""
        return self.interval_s() if callable(self.interval_s) else self.interval_s


async def leads(core: Core, group: int) -> bool:
    """Returns whether this node leads the group. Raises Unavailable.

    It serves steps that have work on every node too, or that outlast a leadership.
    """
    return await term_led(core, group) is not None


async def term_led(core: Core, group: int) -> int | None:
    """Returns the Raft term in which this node leads the group, or None. Raises Unavailable.

    If two calls return the same term, no other node has led in between.
    """
    status = await core.status(this_node_only=True)
    led = (one.term for one in status.groups if one.group == group and one.role == "leader")
    return next(led, None)


async def is_deletion_paused(core: Core, pause_s_max: float = math.inf) -> bool:
    """Returns whether time-based deletion must wait, because the time has jumped forward.

    Ask after reading the time that the deletion uses. `pause_s_max` shortens the pause for this
    caller. Raises Unavailable.
    """
    condition = (await core.status(this_node_only=True)).condition
    return condition.deletion_pause_s > 0 and condition.deletion_paused_for_s < pause_s_max


async def pause(interval_s: float, changes: Changes | None, idle_since: int | None) -> None:
    """Sleeps between two steps of a background job: for one interval, and longer while the node's
    state has not changed (`changes` still equals `idle_since`).
    """
    await next_tick(interval_s)
    while changes is not None and changes.number == idle_since:
        await next_tick(interval_s)


@dataclasses.dataclass(eq=False, repr=False)
class JobRunner:
    """Runs the background jobs in the edge's event loop, and retries failed steps with backoff.

    A job that has no work sleeps until `changes` reports a change. If `changes` is None, the job
    keeps running at its usual interval.
    """

    core: Core
    metrics: EdgeMetrics
    on_fatal: Callable[[FatalError], None]
    changes: Changes | None

    def __post_init__(self) -> None:
        self._tasks: dict[BackgroundJob, asyncio.Task[None]] = {}  # until a job is told to stop

    @contextlib.asynccontextmanager
    async def running(self, jobs: Iterable[BackgroundJob]) -> AsyncIterator[None]:
        """Runs the jobs until the block ends, and then stops them, the last one first."""
        async with contextlib.AsyncExitStack() as stack:
            for job in jobs:
                stack.push_async_callback(self._stop, job, self._start(job))
            yield

    def begin_stop(self) -> None:
        """Begins the shutdown by cancelling the jobs that have `stops_first` set. The end of
        `running` waits for them.
        """
        for job in [job for job in self._tasks if job.stops_first]:
            self._tasks.pop(job).cancel()

    def failing(self) -> list[str]:
        """Returns the names of the jobs that keep failing, or that hang."""
        for job in self._tasks:  # here and not by a timer for each step, which an idle node pays
            if time.monotonic() > job.hangs_at:
                self._note_error(job, NeedsOperator(f"it hangs for over {job.hangs_after_s:g} s"))
                job.failures, job.hangs_at = _FAILURES_MAX, math.inf
        return sorted(job.name for job in self._tasks if job.failures >= _FAILURES_MAX)

    def _start(self, job: BackgroundJob) -> asyncio.Task[None]:
        self.metrics.job_failures.labels(job.name)
        success = self.metrics.job_success.labels(job.name)
        success.set_function(lambda: time.time() if job.is_idle else job.succeeded_at)
        with as_node():
            self._tasks[job] = asyncio.create_task(self._repeat(job), name=job.name)
        return self._tasks[job]

    async def _stop(self, job: BackgroundJob, task: asyncio.Task[None]) -> None:
        if self._tasks.pop(job, None):
            task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()  # raises what `close` raised

    async def _repeat(self, job: BackgroundJob) -> None:
        try:
            if not job.starts_immediately:
                await asyncio.sleep(job.next_interval_s())
            while job in self._tasks:
                seen = None if self.changes is None else self.changes.number
                job.hangs_at = time.monotonic() + job.hangs_after_s
                is_idle = await self._attempt(job)
                job.hangs_at = math.inf
                if job not in self._tasks:  # the step replaced its cancellation by an error
                    return
                job.is_idle = is_idle
                pause_s = job.backoff_s or job.next_interval_s()
                await pause(pause_s, self.changes, seen if is_idle else None)
                job.is_idle = False
        finally:
            if job.close is not None:
                await job.close()

    async def _attempt(self, job: BackgroundJob) -> bool:
        """Takes one step, and returns whether the job is idle."""
        try:
            is_idle = await self._step_if_due(job) is IDLE
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            self._note_error(job, error)  # somebody cancelled what the step waited for
        except (Exception, FatalError, BaseExceptionGroup) as error:  # noqa: BLE001
            self._note_error(job, _worst(error))
        else:
            job.note_success()
            return is_idle
        return False

    async def _step_if_due(self, job: BackgroundJob) -> object:
        is_mine = job.leader_of is None or await leads(self.core, job.leader_of)
        if job.schedule is None:
            return is_mine and await job.step()
        if not is_mine:
            await asyncio.to_thread(job.schedule.suspend)
        else:
            await job.schedule.run_if_due(job.step)
        return None

    def _note_error(self, job: BackgroundJob, error: BaseException) -> None:
        is_failure = not _is_wait(error, job.expected)
        job.log_error(error, is_failure=is_failure)
        if not _is_wait(error):
            longest_s = max(_BACKOFF_S_MAX, job.next_interval_s())
            job.backoff_s = min(max(2 * job.backoff_s, _BACKOFF_S_MIN), longest_s)
        if is_failure:
            job.failures += 1
            self.metrics.job_failures.labels(job.name).inc()
        if isinstance(error, FatalError):
            self.on_fatal(error)
        elif is_failure and job.is_vital and not isinstance(error, NeedsOperator):
            self.on_fatal(FatalError(f"the background job {job.name!r} failed: {job.last_error}"))


def _is_wait(error: BaseException, expected: tuple[type[Exception], ...] = ()) -> bool:
    return isinstance(error, _WAITS + expected) and not isinstance(error, WorkerBug)


def _worst(error: BaseException) -> BaseException:
    """Returns the error itself, or the member of a task group's errors that matters most."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    return min(
        map(_worst, error.exceptions),
        key=lambda e: (
            not isinstance(e, FatalError),
            isinstance(e, QuorepoError),
            _is_wait(e),
        ),
    )

"""Shares workers among clients' queries, so that a slow query never blocks all others.

One worker of the node, if there are several, is left to pushes and fetches. A query that has waited
a second for the other workers gets its own process, unless its caller already has such a process; a
query about another repository may get a second. So one user's slow queries, such as regular
expressions, cannot take all capacity. Callers without a credential get a small share of the
workers.
"""

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final, Protocol

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.rpc.edge.request.rights import ANYONE
from quorepo.storage.errors import DeadlineExceeded, LimitExceeded, QuorepoError
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.shares import NO_HOOKS, FairSemaphore, QueueHooks
from quorepo.storage.workers.worker_pool import WorkerPool

_OWN_PROCESSES: Final = 3  # at a time; each needs memory, and opens the repository's packs
_PATIENCE_S: Final = 1.0


class Queries(Protocol):
    """The interface that runs read queries in workers, from the edge or from a front."""

    async def run[T](
        self,
        job: Job[T],
        repository: PackSetDescription,
        *,
        query_on: str,
        timeout_s: float | None = None,
        progress: Callable[[str], None] | None = None,
    ) -> T:
        """Runs a read-only job in a worker, queued fairly under the repository path `query_on`."""


def anonymous_slots(workers: int) -> int:
    """Returns how many worker jobs all anonymous callers together may run concurrently."""
    return max(1, workers // 4)


class QueryWorkers:
    """Shares worker processes fairly among read queries such as log and diff. One per edge."""

    def __init__(
        self,
        workers: WorkerPool,
        count: int,
        queue_max: int,
        limits: StorageLimits,
        on_refusal: Callable[[], None],
        hooks: QueueHooks = NO_HOOKS,
    ) -> None:
        """`workers` is the node's pool, of size `count`; at most `queue_max` queries wait."""
        self._workers = workers
        self._limits = limits
        what = "queries wait for a worker"
        self._semaphore = FairSemaphore(
            max(1, count - 1), queue_max, what, _OWN_PROCESSES, _PATIENCE_S, on_refusal, hooks
        )
        self._anonymous = FairSemaphore(
            anonymous_slots(count), queue_max, what, 1, _PATIENCE_S, on_refusal, hooks
        )

    @contextlib.asynccontextmanager
    async def one(self, repository: str = "") -> AsyncIterator[WorkerPool]:
        """Waits until a read query may run, with fair queuing by user and repository, and yields
        the worker pool to run it in. Raises Unavailable if too many wait already.
        """
        async with contextlib.AsyncExitStack() as stack:
            workers, user = self._workers, user_served()
            with Phase("queue"):
                if user == ANYONE:
                    await stack.enter_async_context(self._anonymous.slot(user))
                if await stack.enter_async_context(self._semaphore.slot(user, repository)):
                    workers = await stack.enter_async_context(workers.extra())
            with Phase("work"):
                yield workers

    async def run[T](
        self,
        job: Job[T],
        repository: PackSetDescription,
        *,
        query_on: str,
        timeout_s: float | None = None,
        progress: Callable[[str], None] | None = None,
    ) -> T:
        """Runs a read-only job in a worker, queued fairly under the repository path `query_on`."""
        if timeout_s is None:
            timeout_s = self._limits.worker_timeout_s
        async with self.one(query_on) as workers:
            return await workers.run(job, repository, timeout_s, progress)

    def charge_running_jobs(self) -> None:
        """Charges the CPU time that running jobs have used so far to their requests."""
        self._workers.charge_running_jobs()


def timeout_error(api: ApiSection, what: str, timeout_s: float, limit: str) -> QuorepoError:
    """Returns the error for a query that exceeded the caller's deadline or the server's time limit.

    `limit` is the name of a key of `[api]`, and `timeout_s` what the caller's deadline left of it.
    """
    if timeout_s < getattr(api, limit):
        return DeadlineExceeded(
            f"{what} took longer than the {timeout_s:.3g} s that the call's deadline left",
            next_step="ask for less, or give it more time",
        )
    return LimitExceeded(
        f"{what} took longer than api.{limit} ({timeout_s:g} s)",
        limit=f"api.{limit}",
        next_step="ask for less, or ask the operator to raise the limit",
    )

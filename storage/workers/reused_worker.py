"""A worker process that stays for a series of short jobs, and ends soon after the last job.

A new worker must first open the repository's packs, while checking one push takes a few
milliseconds. One event loop owns it.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from quorepo.storage.errors import Unavailable
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool

_IDLE_S: Final = 30.0


class ReusedWorker:
    """One worker process that is reused for short jobs. It runs one at a time; others wait."""

    def __init__(self, limits: StorageLimits, idle_s: float = _IDLE_S) -> None:
        self._limits = limits
        self._idle_s = idle_s
        self._pool: WorkerPool | None = None
        self._turn = asyncio.Lock()
        self._timer: asyncio.TimerHandle | None = None
        self._endings: set[asyncio.Task[None]] = set()

    @property
    def is_running(self) -> bool:
        """Whether the worker process is currently running."""
        return self._pool is not None

    async def run[T](
        self,
        job: Job[T],
        repository: PackSetDescription,
        timeout_s: float,
        on_progress: Callable[[str], None] | None = None,
    ) -> T:
        """Runs a job in the reused worker process, which is started if needed, and returns its
        result as `WorkerPool.run` does. Also raises Unavailable if no process can start.
        """
        async with self._turn:
            pool = await self._started()
            try:
                return await pool.run(job, repository, timeout_s, on_progress)
            finally:
                self._timer = asyncio.get_running_loop().call_later(self._idle_s, self._end)

    async def _started(self) -> WorkerPool:
        self._stay()
        if self._pool is None:
            pool = WorkerPool(1, self._limits, 1)
            try:
                await pool.start()
            except OSError as error:
                raise Unavailable(f"no worker process: {error}") from error
            self._pool = pool
        return self._pool

    def _stay(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _end(self) -> None:
        """Ends the process; the next job starts a new one."""
        pool, self._pool = self._pool, None
        if pool is not None:
            task = asyncio.create_task(pool.close())
            self._endings.add(task)
            task.add_done_callback(self._endings.discard)

    async def close(self) -> None:
        """Ends the process; a job that runs fails with Unavailable."""
        self._stay()
        self._end()
        await asyncio.gather(*self._endings)

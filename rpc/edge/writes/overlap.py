"""Checks and copies a large pushed pack while its client still sends it.

Both only get a head start. The check ends after the last byte and the rules on the pack's size, and
the peers keep their bytes only if the checked pack is then replicated. So a push that is refused or
abandoned leaves nothing anywhere.
"""

import asyncio
import contextlib
import dataclasses
import fcntl
import functools
import math
import os
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.request.phases import current_phases
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.request.uploads import Upload
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.verify.ingest_job import Ingest, Ingested
from quorepo.storage.verify.uploaded_pack import PACK_HEADER, TAIL_BYTES
from quorepo.storage.workers.memory import waiting_jobs
from quorepo.storage.workers.worker_pool import WorkerPool, timed_out

# A pack below both gains less time than a new worker costs.
_LARGE_BYTES = 4 * 1024 * 1024
_LARGE_OBJECTS = 2000
# A report shows the core that the push continues, and lets it stop copies that share a slow link.
_NEWS_S_MAX = 0.1
_MEMORY_POLL_S = 1.0

# It is done once the pack has arrived, and is still wanted.
type Arrival = asyncio.Future[None]


@dataclasses.dataclass(eq=False, repr=False)
class Overlap[T]:
    """Starts the check and the copies of an upload once it is large. `async with` ends both."""

    upload: Upload
    group: int
    # Takes `held` or `arrival`, as `Verification.verify_upload`.
    verify: Callable[..., Coroutine[Any, Any, T]]
    # Tells the core how far it may read.
    report: Callable[[core_pb2.ReplicateUploadRequest], Awaitable[None]]
    tasks: Tasks

    def __post_init__(self) -> None:
        self._checking: asyncio.Task[T] | None = None

    async def __aenter__(self) -> Overlap[T]:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        if self._checking is not None:
            self._copying.cancel()
            self._checking.cancel()
            await asyncio.wait([self._copying, self._checking])

    def grew(self, batch: bytearray) -> None:
        """Notes that `batch` is now the end of the upload's file."""
        if self._checking is not None:
            self._has_news.set()
            return

        size_bytes = self.upload.size_bytes
        objects = PACK_HEADER.unpack_from(batch)[2] if size_bytes == len(batch) else 0
        if size_bytes >= _LARGE_BYTES or objects >= _LARGE_OBJECTS:
            self._has_news: asyncio.Event = asyncio.Event()
            self._arrival: Arrival = asyncio.get_running_loop().create_future()
            self._copying: asyncio.Task[None] = self.tasks.spawn(self._copy(), "copy a pack")
            self._checking = self.tasks.spawn(self._check(), "check a pack")

    async def verified(self) -> T:
        """Lets the check finish, and returns its result. Call it after the pack's last byte."""
        if self._checking is None:
            return await self.verify(held=self.upload.held)
        self._arrival.set_result(None)
        return await self._checking

    async def _check(self) -> T:
        try:
            return await self.verify(arrival=self._arrival)
        except BaseException:
            self._copying.cancel()  # the client may send gigabytes before it reads the refusal
            raise

    async def _copy(self) -> None:
        """Keeps the core informed. If that fails, the pack is copied after its check."""
        current_phases.set(())  # the request does not wait for this task
        news = functools.partial(
            core_pb2.ReplicateUploadRequest, group=self.group, upload=self.upload.path.name
        )
        try:
            while True:
                self._has_news.clear()
                await self.report(news(readable_bytes=self.upload.size_bytes - TAIL_BYTES))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_NEWS_S_MAX):
                        await self._has_news.wait()
        finally:
            self.tasks.spawn(self._end(news(abandoned=True)), "end the copies of a pack")

    async def _end(self, news: core_pb2.ReplicateUploadRequest) -> None:
        with contextlib.suppress(QuorepoError):  # the core also ends the copies of a silent upload
            await self.report(news)


async def ingest_arriving(
    workers: WorkerPool,
    job: Ingest,
    stored: PackSetDescription,
    timeout_s: float,
    on_progress: Callable[[str], None],
    arrival: Arrival,
) -> Ingested | None:
    """Runs the job on a growing upload, in a process outside the pool, so that a slow client delays
    no other job. `timeout_s` counts from the arrival.

    Returns None after the arrival, with the upload unchanged, if the node cannot afford that.
    """
    async with contextlib.AsyncExitStack() as stack:
        own = None
        if not arrival.done() and workers.has_extras_left:
            with contextlib.suppress(Unavailable):  # the pool's workers may still work
                own = await stack.enter_async_context(workers.extra())

        if own is not None:
            link = stored.layout.new_upload()  # a job that is stopped removes its upload
            os.link(job.upload, link)
            stack.callback(link.unlink, missing_ok=True)
            lock = stack.enter_context(link.open("r+b"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # see `UploadedPack`
            job_run = own.run(replace(job, upload=link), stored, math.inf, on_progress)
            running = asyncio.create_task(job_run)
            stack.push_async_callback(_stop, running)

            if await _may_continue(running, arrival):
                lock.close()
                stack.callback(job.upload.unlink, missing_ok=True)
                if not (await asyncio.wait([running], timeout=timeout_s))[0]:
                    raise timed_out(job, timeout_s)
                return running.result()

    await asyncio.wait([arrival])
    return None


async def _may_continue(running: asyncio.Task[Ingested], arrival: Arrival) -> bool:
    """Waits for the pack's arrival, and raises the job's error if that comes first.

    Returns False as soon as any job of the node waits for memory, which this one may hold.
    """
    folder = os.environ.get(FOLDER_VARIABLE)  # only a node has one
    either: list[asyncio.Future[Any]] = [running, arrival]
    while not arrival.done():
        if running.done():
            running.result()
        if folder and waiting_jobs(Path(folder)):
            return False
        await asyncio.wait(either, timeout=_MEMORY_POLL_S, return_when=asyncio.FIRST_COMPLETED)
    return True


async def _stop(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)

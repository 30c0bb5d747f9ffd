"""A worker that stays for the next job, and no longer."""

import asyncio
from pathlib import Path

import pytest
from support.jobs import UnknownJob

from quorepo.storage.errors import InvalidArgument, Unavailable
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.reused_worker import ReusedWorker

REPOSITORY = PackSetDescription(Path("unused"), 1, "", (), ObjectFormat.SHA1)


async def ask(worker: ReusedWorker) -> None:
    with pytest.raises(InvalidArgument, match="unknown job"):
        await worker.run(UnknownJob(), REPOSITORY, 30)


async def test_worker_is_reused_for_jobs_and_exits_when_idle() -> None:
    worker = ReusedWorker(StorageLimits(), idle_s=0.2)
    assert not worker.is_running
    await asyncio.gather(*(ask(worker) for _ in range(5)))
    assert worker.is_running
    async with asyncio.timeout(30):
        while worker.is_running:
            await asyncio.sleep(0.01)
    await ask(worker)  # there is another one then
    await worker.close()
    assert not worker.is_running


async def test_closed_worker_refuses_further_jobs() -> None:
    worker = ReusedWorker(StorageLimits())
    await ask(worker)
    pool = worker._pool
    assert pool is not None
    closing = asyncio.create_task(worker.close())
    await closing
    with pytest.raises(Unavailable):
        await pool.run(UnknownJob(), REPOSITORY, 30)

"""Workers that are forked from a template keep their limits, and no job depends on the template."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import uvloop
from support.demo import has_ended, standing_still
from support.repositories.packing import PackStore, PackWriter
from support.waiting import PATIENCE_S, eventually

from quorepo.storage.errors import CorruptPack, Unavailable
from quorepo.storage.limits import MIB, StorageLimits
from quorepo.storage.packs.packfile import BLOB
from quorepo.storage.processes.sampler import FIFO_NAME, FOLDER_VARIABLE
from quorepo.storage.verify.ingest_job import Ingest
from quorepo.storage.workers import forked_process
from quorepo.storage.workers.worker_pool import WorkerPool

LIMITS = StorageLimits(worker_memory_bytes_max=192 * MIB, worker_cache_bytes_max=MIB)
CLIENT = """
import asyncio
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers import forked_process
from quorepo.storage.workers.worker_pool import WorkerPool

async def main():
    forked_process._ANSWER_S = 600
    await (pool := WorkerPool(1, StorageLimits(), 1)).start()
    print(pool._idle[0].process.pid, flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.fixture
def template(monkeypatch):
    monkeypatch.setattr(forked_process, "_ANSWER_S", PATIENCE_S)
    with tempfile.TemporaryDirectory() as folder:  # a socket needs a short path
        os.mkfifo(Path(folder, FIFO_NAME))
        monkeypatch.setenv(FOLDER_VARIABLE, folder)
        command = [sys.executable, "-P", "-m", "quorepo.storage.worker_template"]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
            eventually(Path(folder, forked_process.SOCKET_NAME).exists)
            # Its listener, and the pair for signals that it makes after its imports.
            eventually(lambda: len(sockets(process.pid)) == 3, what="its imports")
            yield process
            process.kill()


@pytest.fixture
def store(tmp_path):
    return PackStore(tmp_path)


@contextlib.asynccontextmanager
async def running(size=1):
    pool = WorkerPool(size, LIMITS, 4)
    await pool.start(size)
    try:
        yield pool
    finally:
        await pool.close()


async def ingest(pool, store, content=b"x"):
    writer = PackWriter()
    writer.whole(BLOB, content)
    job = Ingest(store.upload(writer.finish()), [])
    return (await pool.run(job, store.description(), PATIENCE_S)).pack


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.005)


def read(pid, name):
    return Path(f"/proc/{pid}/{name}").read_text()


def workers_of(template):
    return {int(pid) for pid in read(template.pid, f"task/{template.pid}/children").split()}


def descriptors(pid):
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # it has just been closed
            found.append(os.readlink(link))
    return found


def sockets(pid):
    return {one for one in descriptors(pid) if one.startswith("socket:")}


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["core", "edge"])
def test_a_worker_has_its_own_limits_and_pipes_and_leaves_nothing_behind(template, store, run):
    async def main():
        before, of_template = sockets("self"), sockets(template.pid)
        async with running(2) as pool:
            assert await ingest(pool, store)
            first, second = workers_of(template)
            for pid in (first, second):
                assert f"Max data size{192 * MIB:>22}" in read(pid, "limits")
                assert os.getpriority(os.PRIO_PROCESS, pid) >= 10
                assert read(pid, "oom_score_adj") == "1000\n"
                assert not sockets(pid) & sockets(template.pid)
            assert not sockets(first) & sockets(second)
            assert f"Max data size{192 * MIB:>22}" not in read(template.pid, "limits")
            assert len(os.listdir(f"/proc/{template.pid}/task")) == 1

        assert not workers_of(template)
        await until(lambda: sockets("self") <= before and sockets(template.pid) == of_template)

    run(main())


async def test_worker_death_is_reported_with_its_cause_and_fails_only_its_job(template, store):
    async with running() as pool:
        with pytest.raises(CorruptPack, match="needs more memory"):
            await ingest(pool, store, bytes(200 * MIB))
        assert await ingest(pool, store)

        (pid,) = workers_of(template)
        with standing_still([pid]):
            job = asyncio.create_task(ingest(pool, store))
            await until(lambda: pool.running)
            os.kill(pid, signal.SIGTERM)
        with pytest.raises(Unavailable, match=r"died \(-15\)"):
            await job
        assert await ingest(pool, store)
        assert workers_of(template) - {pid}


async def test_death_of_the_fork_server_fails_only_the_running_job(template, store):
    async with running(2) as pool:
        workers = workers_of(template)
        with standing_still(list(workers)):
            job = asyncio.create_task(ingest(pool, store))
            await until(lambda: pool.running)
            template.kill()
            template.wait()
            assert await ingest(pool, store)
        with pytest.raises(Unavailable, match="died with the template"):
            await job
        assert all(map(has_ended, workers))


async def test_dispatching_a_job_checks_the_liveness_of_only_the_chosen_worker(
    template, store, monkeypatch
):
    polled = []
    async with running(3) as pool:
        with monkeypatch.context() as patch:
            patch.setattr(forked_process.ForkedProcess, "poll", lambda one: polled.append(one))
            assert await ingest(pool, store)
    assert len(polled) == 1


async def test_a_pool_without_workers_forks_one_for_the_next_job(template, store):
    async with running() as pool:
        await pool.stop_idle_workers()
        assert not workers_of(template)
        assert await ingest(pool, store)
        assert len(workers_of(template)) == 1


async def test_hung_fork_server_delays_the_replacement_of_a_worker_only_briefly(
    template, store, monkeypatch
):
    async with running() as pool:
        (pid,) = workers_of(template)
        monkeypatch.setattr(forked_process, "_ANSWER_S", 0.05)
        with standing_still([template.pid, pid]):
            job = asyncio.create_task(ingest(pool, store))
            await until(lambda: pool.running)
            job.cancel()
            assert await ingest(pool, store)
        assert job.cancelled()

        # It may still fork for the request that was given up.
        await until(lambda: len(descriptors(template.pid)) == 6 and not workers_of(template))


def test_even_a_suspended_worker_dies_when_the_process_that_requested_it_is_killed(template):
    with subprocess.Popen([sys.executable, "-c", CLIENT], stdout=subprocess.PIPE) as client:
        pid = int(client.stdout.readline())
        assert workers_of(template) == {pid}
        with standing_still([pid]):
            client.kill()
            eventually(lambda: not workers_of(template))

"""All workers of a node share its memory."""

import asyncio
import contextlib
import fcntl
import mmap
import struct
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from support.repositories.packing import PackStore, PackWriter, copy, delta, object_id
from support.waiting import eventually

from quorepo.rpc.cli.demo.demo_folder import prepare
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.config.sections import LimitsSection, WorkersSection
from quorepo.storage.errors import ConfigError, CorruptPack
from quorepo.storage.limits import GIB, MIB, StorageLimits
from quorepo.storage.packs.packfile import BLOB
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.verify.ingest_job import Ingest
from quorepo.storage.workers import memory
from quorepo.storage.workers.worker_pool import WorkerPool


@pytest.mark.parametrize(
    ("cores", "gib", "count", "worker_gib"),
    [(1, 1, 2, 13 / 16), (4, 4, 2, 3.5), (64, 6, 3, 4), (8, 64, 8, 4), (128, 512, 32, 4)],
)
def test_default_worker_count_and_memory_follow_cores_and_ram(
    monkeypatch, cores, gib, count, worker_gib
):
    monkeypatch.setattr(memory, "usable_cores", lambda: cores)
    monkeypatch.setattr(memory, "usable_memory_bytes", lambda: gib * GIB)
    monkeypatch.setattr(memory, "is_unlimited_pod", lambda: True)
    assert (WorkersSection().count, WorkersSection(count=9).count) == (2, 9)
    monkeypatch.setattr(memory, "is_unlimited_pod", lambda: False)
    assert WorkersSection().count == count
    assert LimitsSection().worker_memory_bytes_max == worker_gib * GIB


@pytest.mark.parametrize(
    ("cores", "gib", "fronts"),
    [(3, 64, 0), (4, 2, 2), (64, 1, 0), (64, 3, 3), (16, 64, 8), (128, 512, 16)],
)
def test_automatic_number_of_front_end_processes_follows_cores_and_ram(
    monkeypatch, cores, gib, fronts
):
    monkeypatch.setattr(memory, "usable_cores", lambda: cores)
    monkeypatch.setattr(memory, "usable_memory_bytes", lambda: gib * GIB)
    sections = WorkersSection(), WorkersSection(fronts=5), WorkersSection(fronts="auto")
    monkeypatch.setattr(memory, "is_unlimited_pod", lambda: False)
    assert [one.front_count for one in sections] == [0, 5, fronts]
    monkeypatch.setattr(memory, "is_unlimited_pod", lambda: True)
    assert [one.front_count for one in sections] == [0, 5, 0]


def test_front_end_processes_lower_the_default_worker_memory_limit_but_not_an_explicit_one(
    monkeypatch, tmp_path
):
    monkeypatch.setattr(memory, "usable_memory_bytes", lambda: 4 * GIB)
    file = prepare(tmp_path / "demo", 1, 7420).nodes[0].config
    fronts = {"QUOREPO_WORKERS__FRONTS": "4"}
    given = fronts | {"QUOREPO_LIMITS__WORKER_MEMORY_BYTES_MAX": "4GiB"}
    limits = [load_config(file, one).limits.worker_memory_bytes_max for one in ({}, fronts, given)]
    assert limits == [3.5 * GIB, 3 * GIB, 4 * GIB]
    with pytest.raises(ConfigError, match=r'workers\.fronts: must be "auto" or a number'):
        load_config(file, {"QUOREPO_WORKERS__FRONTS": "all"})
    with pytest.raises(ValueError, match="not True"):
        WorkersSection(fronts=True)
    assert [WorkersSection(fronts=one).fronts for one in ("AUTO", 2)] == ["auto", 2]


def test_inflation_limit_scales_with_pack_size_unless_configured():
    assert StorageLimits().inflated_bytes_max(MIB) == 16 * GIB
    assert StorageLimits().inflated_bytes_max(3 * GIB) == 384 * GIB
    assert StorageLimits(push_inflated_bytes_max=GIB).inflated_bytes_max(3 * GIB) == GIB


async def test_a_large_job_waits_for_a_slot_and_a_small_one_does_not(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    store = PackStore(tmp_path / "data")
    room = 2**50  # so the machine has one slot
    limits = StorageLimits(worker_memory_bytes_max=room, worker_cache_bytes_max=room)
    pool = WorkerPool(1, limits, 1, caller=lambda: "tenant", has_spares=True)

    def lock_slot(kind):  # unlike lockf's lock, it stays when `waiting_jobs` closes the file
        command = getattr(fcntl, "F_OFD_SETLK", 37)  # older builds of conda-forge lack it
        fcntl.fcntl(slots, command, struct.pack("hhqqi0q", kind, 0, 1, 1, 0))

    def push(count, size):
        writer = PackWriter()
        base = writer.whole(BLOB, bytes(size))
        for number in range(1, count):
            writer.ofs_delta(base, delta(size, size - number, copy(0, size - number)))
        return pool.run(Ingest(store.upload(writer.finish()), []), store.description(), 120)

    async with contextlib.AsyncExitStack() as stack:
        await pool.start()
        stack.push_async_callback(pool.close)
        assert memory.waiting_jobs(tmp_path) == 0
        slots = stack.enter_context((tmp_path / "memory-slots").open("wb"))
        lock_slot(fcntl.F_WRLCK)
        large = asyncio.create_task(push(90, 8 * MIB))
        while "large job waits for memory" not in str(list(map(vars, caplog.records))):
            assert not (await asyncio.wait([large], timeout=0.05))[0]
        assert memory.waiting_jobs(tmp_path) == 1
        assert pool._line.held.of("tenant") == 1  # the only worker, so a spare one must help
        assert (await push(5, MIB)).pack.object_count == 5
        assert not large.done()
        lock_slot(fcntl.F_UNLCK)
        assert (await large).pack.object_count == 90
        await asyncio.to_thread(
            fcntl.lockf, slots, fcntl.LOCK_EX
        )  # the job gives all its locks back


async def test_delta_over_the_memory_limit_is_reported_as_needing_more_memory(tmp_path):
    store, writer = PackStore(tmp_path), PackWriter()
    # The native code has room for the result, but not for Python's copy of it.
    writer.ofs_delta(writer.whole(BLOB, bytes(MIB)), delta(MIB, 64 * MIB, *[copy(0, MIB)] * 64))
    pool = WorkerPool(1, StorageLimits(worker_memory_bytes_max=128 * MIB), 1)
    await pool.start()
    try:
        with pytest.raises(CorruptPack, match="needs more memory"):
            await pool.run(Ingest(store.upload(writer.finish()), []), store.description(), 60)
    finally:
        await pool.close()


def test_worker_that_cannot_read_its_memory_use_from_procfs_warns_once(caplog):
    with mock.patch.object(memory, "open", side_effect=FileNotFoundError("no /proc")):
        assert memory.data_bytes() == memory.data_bytes() == 0
    assert caplog.messages == [
        "worker cannot read its memory use; large jobs will not wait for memory"
    ]


AFTER_A_PAGE = """
import pathlib, sys, time
from quorepo.storage.workers import cpu_time, memory
memory.SMALL_BYTES_MAX, folder = 0, pathlib.Path(sys.argv[1])
slots = memory.MemorySlots(folder, 2**50)
with cpu_time.CpuBudget(1):
    pass
with slots.watching("large"):
    while not (folder / "memory-slots").exists():
        assert time.process_time() < 10, "the job took no slot"
"""


def test_job_memory_is_still_monitored_after_an_earlier_cpu_time_limit_has_ended(tmp_path):
    subprocess.run([sys.executable, "-c", AFTER_A_PAGE, tmp_path], check=True)


UNDER_A_LIMIT = """
import pathlib, resource, sys, zlib
from quorepo.storage.packs.packfile import inflate
from quorepo.storage.workers import memory
class Limits:
    def __init__(self, _): self.limit = memory.data_bytes() + (100 << 20)
    def free_bytes(self): return self.limit - memory.data_bytes()
resource.setrlimit(resource.RLIMIT_DATA, (2**30, 2**30))
memory.MemoryLimits, folder = Limits, pathlib.Path(sys.argv[1])
slots = memory.MemorySlots(folder, 2**30)
for size in (4 << 20, 70 << 20, 30 << 20):
    stream = zlib.compress(bytes(size), 1)
    try:
        with slots.watching("job"):
            inflate(stream, 0, len(stream), size)
        print("large" if any(folder.iterdir()) else "small")
    except MemoryError:
        print("refused")
    slots.release()
    (folder / "memory-slots").unlink(missing_ok=True)
    assert resource.getrlimit(resource.RLIMIT_DATA)[0] == 2**30
"""


def test_a_large_job_gets_what_the_cgroup_has_free_and_no_more(tmp_path):
    said = subprocess.check_output([sys.executable, "-c", UNDER_A_LIMIT, tmp_path], text=True)
    assert said.split() == ["small", "refused", "large"]


async def test_an_idle_worker_gives_back_the_memory_of_a_large_push(tmp_path):
    store = PackStore(tmp_path)
    stored = PackWriter()
    thin = PackWriter()
    for number in range(8):
        base = bytes([number]) * 10 * MIB
        stored.whole(BLOB, base)
        thin.ref_delta(object_id(BLOB, base), delta(len(base), 9 * MIB, copy(0, 9 * MIB)))
    store.add(stored.finish())
    pool = WorkerPool(1, StorageLimits(), 1)
    await pool.start()
    try:
        [pid] = [worker.process.pid for worker in pool._idle]

        def resident_bytes():
            return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE

        small = resident_bytes() + 16 * MIB
        await pool.run(Ingest(store.upload(thin.finish()), []), store.description(), 60)
        await asyncio.to_thread(eventually, lambda: resident_bytes() < small, timeout_s=20)
    finally:
        await pool.close()

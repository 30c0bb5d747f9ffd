"""Worker processes: what happens to one job happens to that job only."""

import asyncio
import contextlib
import contextvars
import hashlib
import io
import os
import random
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from support.jobs import UnknownJob, sent
from support.load.virtual_bursts import QueueClock
from support.repositories.packing import PackStore, PackWriter, object_id, tree

from quorepo.storage import worker
from quorepo.storage.errors import (
    CorruptPack,
    InvalidArgument,
    LimitExceeded,
    Unavailable,
    WorkerBug,
)
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import parse_filter
from quorepo.storage.history.queries import IsAncestor
from quorepo.storage.history.streams import Bundle, WriteStream
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.packs.packfile import BLOB, TREE
from quorepo.storage.processes import hangs
from quorepo.storage.verify.ingest_job import Ingest
from quorepo.storage.workers import jobs, worker_pool
from quorepo.storage.workers.job_frames import decode, encode, encode_in_pieces, framed, read_body
from quorepo.storage.workers.worker_pool import WorkerPool

MIB = 1024 * 1024
LIMITS = StorageLimits(worker_memory_bytes_max=192 * MIB, worker_cache_bytes_max=MIB)


@pytest.fixture
def store(tmp_path: Path) -> PackStore:
    return PackStore(tmp_path)


@contextlib.asynccontextmanager
async def running(size: int = 1, queue_max: int = 4) -> AsyncIterator[WorkerPool]:
    pool = WorkerPool(size, LIMITS, queue_max)
    await pool.start(size)
    try:
        yield pool
    finally:
        await pool.close()


def small_pack(content: bytes = b"x") -> bytes:
    writer = PackWriter()
    writer.whole(BLOB, content)
    return writer.finish()


async def ingest(
    pool: WorkerPool,
    store: PackStore,
    pack: bytes,
    timeout_s: float = 60.0,
    on_progress: Callable[[str], None] | None = None,
) -> Any:
    job = Ingest(store.upload(pack), [])
    return (await pool.run(job, store.description(), timeout_s, on_progress)).pack


def children() -> set[int]:
    """Process ids of the workers that this test started."""
    return all_children() - _OTHERS


def all_children() -> set[int]:
    """Process ids of the workers of this process."""
    return {pid for pid in map(int, filter(str.isdigit, os.listdir("/proc"))) if _is_worker(pid)}


_OTHERS: set[int] = set()  # workers of fixtures that outlive this test


@pytest.fixture(autouse=True)
def _other_workers() -> None:
    _OTHERS.clear()
    _OTHERS.update(all_children())


def _is_worker(pid: int) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        return b"quorepo.storage.worker" in arguments and str(os.getpid()).encode() in arguments
    return False


@contextlib.contextmanager
def stopped(*pids: int) -> Iterator[None]:
    """The processes do nothing for a while: a job that is given to them takes forever."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


async def test_worker_ingest_returns_a_small_pack_inline_and_quarantines_a_large_one(
    store: PackStore,
) -> None:
    async with running() as pool:
        result = await ingest(pool, store, small_pack())
        again = await ingest(pool, store, small_pack())
        assert result == again
        assert hashlib.sha256(result.pack).digest() == result.digest
        assert hashlib.sha256(result.index).digest() == result.index_digest
        assert store.quarantined() == set()  # a small one travels in its log entry
        large = await ingest(pool, store, small_pack(random.Random(1).randbytes(200_000)))
    assert not large.pack
    assert store.quarantined() == {f"{large.digest.hex()}.{kind}" for kind in ("pack", "idx")}


async def test_ingesting_an_empty_pack_returns_none(store: PackStore) -> None:
    async with running() as pool:
        assert await ingest(pool, store, PackWriter().finish()) is None


async def test_errors_come_back_as_they_were_raised(store: PackStore) -> None:
    writer = PackWriter()
    bad = tree(("40000", b"..", bytes(range(20))))
    writer.whole(TREE, bad)
    huge = PackWriter()
    huge.whole(BLOB, b"x", declared_size=1 << 40)
    async with running() as pool:
        (before,) = children()
        with pytest.raises(CorruptPack, match="hasDotdot") as caught:
            await ingest(pool, store, writer.finish())
        assert caught.value.metadata["object"] == object_id(TREE, bad).hex()
        with pytest.raises(LimitExceeded) as limited:
            await ingest(pool, store, huge.finish())
        assert limited.value.limit == "limits.object_bytes_max"
        assert limited.value.next_step
        with pytest.raises(InvalidArgument, match="unknown job"):
            await pool.run(UnknownJob(), store.description(), 10)
        with pytest.raises(WorkerBug, match=r"internal error.*Expected `array`.*tips"):
            await pool.run(Ingest(Path("unused"), tips=7), store.description(), 10)
        assert children() == {before}
    assert store.quarantined() == set()


async def test_a_pack_that_needs_too_much_memory_is_refused(store: PackStore) -> None:
    async with running() as pool:
        with pytest.raises(CorruptPack, match="needs more memory") as caught:
            await ingest(pool, store, small_pack(bytes(200 * MIB)))
        assert "limits.worker_memory_bytes_max" in caught.value.message
        assert store.quarantined() == set()
        assert await ingest(pool, store, small_pack()) is not None


async def test_a_worker_that_is_killed_fails_its_own_job_only(store: PackStore) -> None:
    async with running(size=2) as pool:
        first, second = children()
        with stopped(first, second):
            tasks = [
                asyncio.create_task(ingest(pool, store, small_pack(b"%d" % n))) for n in (1, 2)
            ]
            await until(lambda: pool.running == 2)
            os.kill(first, signal.SIGKILL)
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            assert isinstance(next(iter(done)).exception(), Unavailable)
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert sum(isinstance(result, Unavailable) for result in results) == 1
        await until(lambda: len(children()) == 2)
        assert first not in children()
        assert await ingest(pool, store, small_pack(b"3")) is not None
    assert not [name for name in store.quarantined() if name.startswith("upload")]


async def test_an_idle_worker_that_died_is_replaced_before_it_gets_a_job(
    store: PackStore,
) -> None:
    async with running() as pool:
        (pid,) = children()
        os.kill(pid, signal.SIGKILL)
        await until(lambda: pid not in children())
        # Between the death and the loop's notice of it a job may still get the dead worker.
        with contextlib.suppress(Unavailable):
            await ingest(pool, store, small_pack())
        assert await ingest(pool, store, small_pack()) is not None


async def test_a_job_that_takes_too_long_is_stopped(store: PackStore) -> None:
    async with running() as pool:
        (pid,) = children()
        with stopped(pid), pytest.raises(LimitExceeded) as caught:
            await ingest(pool, store, small_pack(), timeout_s=0.3)
        assert caught.value.limit == "limits.worker_timeout_s"
        assert store.quarantined() == set()
        assert await ingest(pool, store, small_pack()) is not None
        assert pid not in children()


async def test_a_cancelled_job_is_stopped_and_leaves_nothing(store: PackStore) -> None:
    async with running() as pool:
        (pid,) = children()
        with stopped(pid):
            task = asyncio.create_task(ingest(pool, store, small_pack()))
            await until(lambda: pool.running == 1)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        assert pid not in children()
        assert store.quarantined() == set()
        assert await ingest(pool, store, small_pack()) is not None


async def test_the_queue_is_bounded_and_a_waiting_job_can_be_cancelled(store: PackStore) -> None:
    async with running(queue_max=2) as pool:
        (pid,) = children()
        with stopped(pid):
            tasks = [
                asyncio.create_task(ingest(pool, store, small_pack(b"%d" % number)))
                for number in range(3)
            ]
            await until(lambda: pool.queued == 2)
            with pytest.raises(Unavailable, match="busy: 2 jobs wait"):
                await ingest(pool, store, small_pack(b"too many"))
            tasks[1].cancel()
            await until(lambda: pool.queued == 1)
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [isinstance(result, asyncio.CancelledError) for result in results] == [0, 1, 0]
        assert not any(isinstance(result, Exception) for result in results)
        assert pool.running == pool.queued == 0


async def test_queue_time_counts_against_the_job_timeout(store: PackStore) -> None:
    async with running() as pool:
        with stopped(*children()):
            task = asyncio.create_task(ingest(pool, store, small_pack(b"1")))
            await until(lambda: pool.running == 1)
            with pytest.raises(Unavailable, match="no worker became free"):
                await ingest(pool, store, small_pack(b"2"), timeout_s=0.05)
        assert await task is not None


async def test_another_worker_starts_only_when_a_job_has_to_wait(store: PackStore) -> None:
    pool = WorkerPool(2, LIMITS, 4)
    await pool.start()
    try:
        for _ in range(2):
            await ingest(pool, store, small_pack())
        (first,) = children()
        with stopped(first):
            held, *others = (
                asyncio.create_task(ingest(pool, store, small_pack(b"%d" % n))) for n in range(4)
            )
            assert None not in await asyncio.gather(*others)
            assert len(children()) == 2
        assert await held is not None
    finally:
        await pool.close()


async def test_close_fails_all_jobs_and_stops_all_workers(store: PackStore) -> None:
    pool = WorkerPool(2, LIMITS, 4)
    await pool.start(2)
    with stopped(*children()):
        tasks = [asyncio.create_task(ingest(pool, store, small_pack(b"%d" % n))) for n in range(4)]
        await until(lambda: pool.queued == 2)
        await pool.close()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert all(isinstance(result, Unavailable) for result in results)
    assert children() == set()
    with pytest.raises(Unavailable, match="shutting down"):
        await ingest(pool, store, small_pack())


async def test_jobs_go_to_the_worker_that_last_served_their_repository(
    store: PackStore, tmp_path: Path
) -> None:
    other = PackStore(tmp_path / "other")
    async with running(size=2) as pool:
        for _ in range(3):
            await ingest(pool, store, small_pack())
            await ingest(pool, other, small_pack())
        affinities = sorted(worker.affinity for worker in pool._idle)
    assert affinities == sorted([store.repository_id, other.repository_id])


async def test_progress_message_of_a_worker_reaches_the_callers_progress_callback(
    store: PackStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    async with running() as pool:
        (only,) = pool._idle
        receive = only.receive

        async def receive_progress_first() -> jobs.Report:
            if told:
                return await receive()
            return jobs.Progressed("half way")

        monkeypatch.setattr(only, "receive", receive_progress_first)
        assert await ingest(pool, store, small_pack(), on_progress=told.append) is not None
    assert told == ["half way"]


@pytest.mark.parametrize(
    "body",
    [
        b"no JSON",
        b'{"type":"Ready"}',
        b'{"type":"os:system"}',
        b'{"type":"Progressed","message":7}',
        b'{"type":"Progressed","message":"\xff"}',
        b'{"type":"Finished","retire":false,"result":{"pack":{"digest":7},"refused":[]}}',
    ],
)
async def test_a_malformed_message_ends_its_job_and_its_worker(
    store: PackStore, body: bytes
) -> None:
    async with running() as pool:
        (only,) = pool._idle
        only._stdout.feed_data(b"".join(framed(body)))
        with pytest.raises(Unavailable, match="worker process of job 'ingest'"):
            await ingest(pool, store, small_pack())
        assert only.process.returncode is not None


def test_non_utf8_path_and_huge_number_survive_job_encoding() -> None:
    request = FetchRequest(2, (), filter=parse_filter(b"blob:limit=999999999999999999g"))
    job = BuildPack(request, Negotiation(), [], [], Path(os.fsdecode(b"/data/\xff")))
    assert sent(job) == job


async def test_encoding_a_long_request_yields_to_the_event_loop(
    store: PackStore,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A fetch from a repository with 100,000 refs held up the event loop for 85 ms."""
    ids = [number.to_bytes(20) for number in range(50_000)]
    job = Negotiate(FetchRequest(2, (), haves=tuple(ids[:1001])), ids, [])
    turns = 0
    written: list[bytes] = []
    turns_before: list[int] = []

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async with running() as pool:
        (only,) = pool._idle
        write = only._stdin.writelines

        def told(pieces: list[bytes]) -> None:
            written.extend(pieces)
            turns_before.append(turns)
            write(pieces)

        monkeypatch.setattr(only._stdin, "writelines", told)
        counting = asyncio.create_task(count_turns())
        assert (await pool.run(job, store.description(), 60)).common == ()
        counting.cancel()
    frames = io.BytesIO(b"".join(written))
    assert decode(read_body(frames), jobs.JobHeader).decode_job(read_body(frames)) == job
    assert turns_before[0] >= 50


async def test_a_worker_is_sent_only_the_packs_that_it_lacks(
    store: PackStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders: list[jobs.JobHeader] = []
    order_of = jobs.JobHeader.of
    monkeypatch.setattr(jobs.JobHeader, "of", lambda *a: orders.append(order_of(*a)) or orders[-1])
    revisions = []
    for content in (b"a", b"b", b"c"):
        store.add(small_pack(content))
        revisions.append(store.description())

    async def verify(repository: PackSetDescription) -> None:
        tips = [(b"refs/tags/c", object_id(BLOB, b"c"))]
        await pool.run(Ingest(store.upload(small_pack()), tips), repository, 60)

    async with running() as pool:
        await pool.run(Ingest(store.upload(small_pack()), []), revisions[1], 60)
        await verify(revisions[2])
        with pytest.raises(CorruptPack, match="missing"):
            await verify(revisions[1])
        await verify(revisions[2])
    assert [len(order.repository.packs) for order in orders] == [2, 1, 0, 3]


def test_request_encoded_in_pieces_round_trips() -> None:
    job = WriteStream(Bundle([(b"refs/tags/a", bytes(20))] * 2500, [], 1), Path("out"))
    pieces = list(encode_in_pieces(job))
    assert len(pieces) > 3
    assert decode(b"".join(pieces), WriteStream) == job


def answer_to_ingest(store: PackStore, answers: io.BytesIO) -> jobs.Report:
    job = Ingest(Path("unused"), [])
    order = jobs.JobHeader.of(job, store.description())
    return worker._answer(encode(order), encode(job), LIMITS, answers)


def test_worker_sends_job_progress_as_frames(
    store: PackStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def tell(job: Ingest, context: jobs.JobContext) -> bool:
        context.progress(f"doing {job.name}")
        return True

    monkeypatch.setattr(Ingest, "run", tell)
    monkeypatch.setattr(worker, "data_bytes", lambda: 0)
    answers = io.BytesIO()
    assert answer_to_ingest(store, answers) == jobs.Finished(Raw(b"true"), retire=False)
    told = decode(read_body(io.BytesIO(answers.getvalue())), jobs.Report)
    assert told == jobs.Progressed("doing ingest")


async def test_the_environment_of_a_worker_is_trimmed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUOREPO_SECRET", "hunter2")
    async with running():
        (pid,) = children()
        environment = Path(f"/proc/{pid}/environ").read_bytes()
        limits = Path(f"/proc/{pid}/limits").read_text()
        nice = int(Path(f"/proc/{pid}/stat").read_text().split()[18])
    assert b"hunter2" not in environment
    assert f"Max data size{192 * MIB:>22}" in limits
    assert nice >= 10


PARENT = """
import asyncio, sys
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.worker_pool import WorkerPool

async def main():
    pool = WorkerPool(2, StorageLimits(), 1)
    await pool.start(2)
    print(*(worker.process.pid for worker in pool._idle), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_workers_die_with_a_parent_that_is_killed() -> None:
    parent = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PARENT, stdout=asyncio.subprocess.PIPE
    )
    assert parent.stdout is not None
    pids = [int(word) for word in (await parent.stdout.readline()).split()]
    assert len(pids) == 2
    parent.kill()
    await parent.communicate()

    def all_gone() -> bool:
        return all(_state(pid) in ("", "Z") for pid in pids)

    await until(all_gone)


def _state(pid: int) -> str:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return ""


def test_native_panic_is_reported_as_a_corrupt_pack(
    store: PackStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    class PanicException(BaseException):
        """As pyo3's: not an Exception."""

    def panic(*_: object) -> dict[str, Any]:
        raise PanicException("index out of bounds")

    monkeypatch.setattr(Ingest, "run", panic)
    assert answer_to_ingest(store, io.BytesIO()).error_class == "CorruptPack"


WORKER_WITH_A_HUGE_RESULT = """
import os

from quorepo.storage import worker
from quorepo.storage.history.queries import IsAncestor

IsAncestor.run = lambda *_: ["x" * 2**20] * 1024
worker.main(os.getppid(), "error")
"""


def test_a_result_too_large_to_encode_names_the_memory_limit(store: PackStore) -> None:
    job = IsAncestor(bytes(20), bytes(20))
    messages = LIMITS, jobs.JobHeader.of(job, store.description()), job
    done = subprocess.run(
        [sys.executable, "-c", WORKER_WITH_A_HUGE_RESULT],
        input=b"".join(piece for message in messages for piece in framed(encode(message))),
        stdout=subprocess.PIPE,
        check=True,
    )

    frames = io.BytesIO(done.stdout)
    assert decode(read_body(frames), jobs.Report) == jobs.Ready()
    failed = decode(read_body(frames), jobs.Failed)
    assert failed.metadata["limit"] == "limits.worker_memory_bytes_max"


def test_truncated_frame_is_never_returned() -> None:
    frame = b"".join(framed(b"two ", b"pieces"))
    assert read_body(io.BytesIO(frame)) == b"two pieces"
    for size in range(len(frame)):
        assert read_body(io.BytesIO(frame[:size])) is None
    with pytest.raises(ValueError, match="exceeds"):
        read_body(io.BytesIO(b"\xff\xff\xff\xff"))


async def test_one_caller_cannot_occupy_all_workers(store: PackStore) -> None:
    """Of three: one user's many jobs leave one worker for the next user."""
    asking = contextvars.ContextVar("asking", default="")
    pool = WorkerPool(3, LIMITS, 8, caller=asking.get)
    await pool.start(3)
    try:
        asking.set("busy")
        with stopped(*children()):
            jobs = [
                asyncio.create_task(ingest(pool, store, small_pack(b"%d" % number)))
                for number in range(5)
            ]
            await until(lambda: (pool.running, pool.queued) == (2, 3))
            asking.set("other")
            jobs.append(asyncio.create_task(ingest(pool, store, small_pack(b"other"))))
            await until(lambda: (pool.running, pool.queued) == (3, 3))
        assert None not in await asyncio.gather(*jobs)
        assert pool.running == pool.queued == 0
    finally:
        await pool.close()


async def test_queue_turns_lifo_after_a_client_gives_up_on_a_long_wait(
    store: PackStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, served = QueueClock(monkeypatch), []

    async def job(name: str) -> None:
        await ingest(pool, store, small_pack(name.encode()))
        served.append(name)

    async with running() as pool:
        blocker = await pool._acquire("")
        late = asyncio.create_task(job("late"))
        await until(lambda: pool.queued == 1)
        clock.now_s = 7
        others = [asyncio.create_task(job(name)) for name in ("older", "newer")]
        await until(lambda: pool.queued == 3)

        with stopped(*children()):
            pool._release(blocker)
            await until(lambda: pool.queued == 2)
            clock.now_s = 8
            late.cancel()
        await asyncio.gather(*others)
    assert served == ["newer", "older"]


@contextlib.asynccontextmanager
async def all_but_the_spare_taken(
    monkeypatch: pytest.MonkeyPatch, folder: Path, queue_max: int = 4
) -> AsyncIterator[tuple[WorkerPool, Callable[[], None]]]:
    """A pool whose trials have no end, and the function that ends its long job."""
    for name, value in {"_PATIENCE_S": 0, "_TRIAL_CPU_S": 3600, "_TRIAL_S_MAX": 3600}.items():
        monkeypatch.setattr(worker_pool, name, value)
    pool = WorkerPool(1, LIMITS, queue_max, has_spares=True)
    await pool.start()
    taken = [await pool._acquire("")]

    def end_long_job() -> None:
        while taken:
            pool._release(taken.pop())

    try:
        assert pool._started == 1  # no spare worker starts before a job needs it
        assert await ingest(pool, PackStore(folder / "first"), small_pack())
        yield pool, end_long_job
    finally:
        end_long_job()
        await pool.close()
    assert not any((pool._trials, pool._too_long, pool._urgent.line.waiting, children()))


async def test_small_pushes_do_not_wait_for_a_long_job(store, tmp_path, monkeypatch) -> None:
    async with all_but_the_spare_taken(monkeypatch, tmp_path, queue_max=0) as (pool, _):
        held = Ingest(store.description().layout.new_upload(), [], held=small_pack())
        assert (await pool.run(held, store.description(), 60)).pack
        with pytest.raises(CorruptPack):
            await ingest(pool, store, small_pack()[:-1])
        large = await ingest(pool, store, small_pack(random.Random(1).randbytes(200_000)))
        assert len(children()) == 2
    stored = {f"{large.digest.hex()}.{kind}" for kind in ("pack", "idx")}
    assert store.quarantined() == stored


async def test_job_too_slow_for_the_spare_worker_is_requeued_and_similar_jobs_skip_that_worker(
    store, tmp_path, monkeypatch
) -> None:
    async with all_but_the_spare_taken(monkeypatch, tmp_path) as (pool, end_long_job):
        with monkeypatch.context() as patch, stopped(*children()):
            patch.setattr(worker_pool, "_TRIAL_CPU_S", 0)
            long = asyncio.create_task(ingest(pool, store, small_pack(b"long")))
            await until(lambda: bool(pool._too_long))
        alike = asyncio.create_task(ingest(pool, store, small_pack(b"alike")))
        assert await ingest(pool, PackStore(tmp_path / "other"), small_pack()) is not None
        assert pool.queued == 2
        end_long_job()
        assert None not in await asyncio.gather(long, alike)
    assert store.quarantined() == set()


async def test_push_does_not_wait_for_queries_that_are_being_tried_on_the_spare_worker(
    store, tmp_path, monkeypatch
) -> None:
    question = IsAncestor(bytes(20), bytes(20))
    async with all_but_the_spare_taken(monkeypatch, tmp_path) as (pool, _):
        with stopped(pool._idle[0].process.pid):  # the first trial's
            asking = (pool.run(question, store.description(), 600) for _ in range(2))
            asked = asyncio.gather(*asking)
            await until(lambda: pool._patient.worker is not None)
            assert await ingest(pool, store, small_pack()) is not None
            assert (pool.running, pool.queued) == (2, 1)
        assert await asked == [True, True]


def test_non_restartable_job_is_never_tried_on_the_spare_worker(tmp_path: Path) -> None:
    with (upload := tmp_path / "upload").open("wb") as file:
        file.truncate(9 * MIB)
    assert Ingest(upload, []).for_trial() is None
    assert WriteStream(None, upload).for_trial() is None


async def test_a_hung_worker_fails_its_job_and_is_replaced(store, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("QUOREPO_RUNTIME_DIR", str(tmp_path))
    async with running() as pool:
        with stopped(*children()), monkeypatch.context() as patch:
            patch.setattr(hangs, "CHECK_INTERVAL_S", 0.01)
            with pytest.raises(Unavailable, match="hung and was killed"):
                await ingest(pool, store, small_pack())
        assert await ingest(pool, store, small_pack())
    assert hangs.hung_kills()["worker"] == 1


async def test_a_pause_of_the_machine_does_not_time_out_a_starting_worker(monkeypatch) -> None:
    loop, send = asyncio.get_running_loop(), worker_pool._Worker.send
    clock = loop.time

    async def send_after_an_hour(*arguments):
        monkeypatch.setattr(loop, "time", lambda: clock() + 3600)
        await send(*arguments)

    monkeypatch.setattr(worker_pool._Worker, "send", send_after_an_hour)
    started = await worker_pool._Worker.start(LIMITS)
    assert started.process.returncode is None
    await started.end()


async def test_start_times_out_if_the_worker_never_answers(monkeypatch) -> None:
    monkeypatch.setattr(hangs, "CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr(worker_pool._Worker, "send", lambda *_: asyncio.sleep(0))
    with pytest.raises(TimeoutError):
        await worker_pool._Worker.start(LIMITS)

"""The main program of a worker process, which runs one job at a time under a memory limit, and
exits when its parent does.

On a node it is a fork of storage/worker_template.py. Without a template, it is started as

    python -m quorepo.storage.worker <process id of the parent> <log level>

Owns the process: its limits, its pipes, and what becomes of an exception. The messages of
storage/workers/jobs.py come in on standard input and go out on what was standard output.

A hostile pack can cause an error or kill this process; the pool turns both into a refusal of that
one job.
"""

import contextlib
import gc
import json
import logging
import os
import resource
import select
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final, cast

from quorepo.storage.disk.mapped_files import report_bus_errors
from quorepo.storage.errors import CorruptPack, FatalError, QuorepoError
from quorepo.storage.git.builder.fetch_jobs import clear_reachability_cache
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import REMOVED_PACKS_S, configure_process_cache, process_cache
from quorepo.storage.processes.garbage import freeze_imports, reduce_gc_frequency, release_memory
from quorepo.storage.processes.heartbeat import register_stack_dump
from quorepo.storage.processes.logs import LogLevel, configure_logging
from quorepo.storage.processes.process import die_with_parent, raise_oom_score
from quorepo.storage.processes.sampler import FOLDER_VARIABLE, start_profiler_thread
from quorepo.storage.workers.job_frames import (
    decode,
    encode,
    encode_in_child,
    read_body,
    send_message,
    take_over_pipes,
    valid_text,
)
from quorepo.storage.workers.jobs import (
    EXIT_OUT_OF_MEMORY,
    Failed,
    Finished,
    JobContext,
    JobHeader,
    PackLists,
    Progressed,
    Ready,
    out_of_memory,
)
from quorepo.storage.workers.memory import SMALL_BYTES_MAX, MemorySlots, data_bytes

INTERNAL_ERROR: Final = "InternalError"  # the class name of what is no QuorepoError

_NICE: Final = 10
# Without a job, before a worker gives memory back. Waking up also shows that it does not hang.
_IDLE_S: Final = 5.0
_RELEASE_AFTER_CPU_S: Final = 0.05  # shorter work leaves little, and a release takes time too

logger = logging.getLogger(__name__)

_known_packs: PackLists = {}


def main(parent: int, log_level: LogLevel) -> int:
    """Runs the jobs that arrive on standard input until it ends; returns the exit code."""
    die_with_parent(parent)
    report_bus_errors()
    reduce_gc_frequency()
    start_profiler_thread("worker")
    register_stack_dump(sys.stderr.fileno())
    configure_logging("worker", level=log_level)
    requests, answers = take_over_pipes()
    first = read_body(requests)
    if first is None:
        return 0
    limits = StorageLimits(**json.loads(first))
    _apply_limits(limits)
    configure_process_cache(limits.open_packs_max, limits.worker_cache_bytes_max)
    freeze_imports()
    send_message(answers, Ready())
    try:
        return _serve(requests, answers, limits)
    except MemoryError:
        return EXIT_OUT_OF_MEMORY


def _serve(requests: IO[bytes], answers: IO[bytes], limits: StorageLimits) -> int:
    folder = os.environ.get(FOLDER_VARIABLE)  # only a node has one
    slots = MemorySlots(Path(folder), limits.worker_memory_bytes_max) if folder else None
    for order, body in _each(requests):
        if order == encode(None):  # see WorkerPool.close_removed_packs
            _close_removed_packs()
            send_message(answers, Ready())
            continue
        answer = _answer(order, body, limits, answers, slots)
        if slots and not answer.retire:  # else the exit frees the slot, after the memory
            slots.release()
        send_message(answers, answer)
        if answer.retire:
            break
    return 0


def _each(requests: IO[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yields each request from the pool with its job. Closes removed packs between jobs and while
    idle, and gives memory back when it becomes idle.
    """
    check_at = time.monotonic() + REMOVED_PACKS_S
    released_cpu_s = time.process_time()
    while True:
        left_s = check_at - time.monotonic()
        if left_s <= 0:
            _close_removed_packs()
            check_at = time.monotonic() + REMOVED_PACKS_S
        elif select.select([requests], [], [], min(left_s, _IDLE_S))[0]:
            order, body = read_body(requests), read_body(requests)
            if order is None or body is None:
                return
            yield order, body
        elif left_s >= _IDLE_S and time.process_time() > released_cpu_s + _RELEASE_AFTER_CPU_S:
            process_cache().drop_large_objects()
            release_memory()
            released_cpu_s = time.process_time()


def _close_removed_packs() -> None:
    if process_cache().drop_deleted_packs():
        clear_reachability_cache()
        gc.collect()  # jobs leave cycles that hold packs, and an idle process collects nothing


def _answer(
    header: bytes,
    body: bytes,
    limits: StorageLimits,
    answers: IO[bytes],
    slots: MemorySlots | None = None,
) -> Finished | Failed:
    """Runs one job; returns the frame to send."""
    name = "unknown"

    def progress(message: str) -> None:
        send_message(answers, Progressed(message))

    try:
        order: JobHeader = decode(header, JobHeader)
        repository = order.whole_repository(_known_packs)
        job = order.decode_job(body)
        name = job.name
        with slots.watching(name) if slots else contextlib.nullcontext():
            result = encode_in_child(job.run(JobContext(repository, limits, progress)))
        job.check_result(len(result), len(body))
        return Finished(result, retire=_has_grown(limits, slots))
    except QuorepoError as error:
        return _error_frame(error, retire=_has_grown(limits, slots))
    except MemoryError:
        # What filled the memory may still be referenced from somewhere: start afresh.
        return _error_frame(out_of_memory(name), retire=True)
    except FatalError:
        raise
    except BaseException as error:  # noqa: BLE001  whatever it was, it ends this job only
        return _unexpected(name, error)


def _has_grown(limits: StorageLimits, slots: MemorySlots | None) -> bool:
    """Whether this process is too large to wait for another job."""
    size = data_bytes()
    if slots and not slots.may_keep(size):
        return True
    return size > min(SMALL_BYTES_MAX, limits.worker_memory_bytes_max // 2)


def _unexpected(job: str, error: BaseException) -> Failed:
    """The frame for an exception that no job should let through."""
    logger.error("job failed", exc_info=error, extra={"fields": {"job": job}})
    if type(error).__name__ == "PanicException" and job == "ingest":
        # pyo3's, derived from BaseException: native code panicked on the pack's content.
        return _error_frame(CorruptPack("pack is corrupted (its deltas cannot be decoded)"))
    return Failed(
        INTERNAL_ERROR, valid_text(f"{type(error).__name__}: {error}"), "", {}, retire=False
    )


def _error_frame(error: QuorepoError, *, retire: bool = False) -> Failed:
    metadata = {key: valid_text(value) for key, value in error.metadata.items()}
    return Failed(
        type(error).__name__,
        valid_text(error.message),
        valid_text(error.next_step),
        metadata,
        retire,
    )


def _apply_limits(limits: StorageLimits) -> None:
    os.nice(_NICE)
    raise_oom_score()
    # Not RLIMIT_AS: that would refuse to map a pack of 2 GiB.
    _set_limit(resource.RLIMIT_DATA, limits.worker_memory_bytes_max)
    _set_limit(resource.RLIMIT_CORE, 0)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    _set_limit(resource.RLIMIT_NOFILE, files_max)


def _set_limit(which: int, value: int) -> None:
    _, hard = resource.getrlimit(which)
    if hard != resource.RLIM_INFINITY:
        value = min(value, hard)
    resource.setrlimit(which, (value, hard))


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), cast(LogLevel, sys.argv[2])))

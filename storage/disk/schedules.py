"""Schedules of periodic jobs that survive restarts, for the edge, the core and the archiver.

Each job has one small file in `<data_dir>/schedules/`. Times are those of the wall clock, so a job
polls its schedule instead of sleeping for an interval.
"""

import asyncio
import contextlib
import functools
import logging
import random
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from quorepo.storage.disk.checked_json import decode_checked, encode_checked
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

SCHEDULES = "schedules"
_POLL_S_MAX = 5.0
_START_DELAY_S_MAX = 30.0
_CLOCK_SLACK_S = 600.0  # a smaller step back of the clock starts no run
_RUN_S_MIN = 6 * 3600.0  # a run may take one interval, or this long, before it is overdue
_UNREADABLE = (OSError, ValueError, msgspec.DecodeError)
_RANDOM = random.SystemRandom()


class ScheduleState(msgspec.Struct, frozen=True):
    """The stored state of a periodic job: when it last ran, and where an unfinished run continues.
    Times are Unix seconds, and 0 means none.
    """

    since_s: float = 0.0  # the interval counts from here
    finished_s: float = 0.0  # the end of the last run
    started_s: float = 0.0  # of a run that has not finished
    deadline_s: float = 0.0  # for that run, while this node is responsible for it
    position: str = ""  # where that run continues


class Schedule:
    """Tells a periodic job when to run, and where an interrupted run continues.

    All methods but `run_if_due` may block on the disk. If the file cannot be written, the schedule
    works in memory.
    """

    def __init__(
        self,
        data_dir: Path,
        name: str,
        interval_s: float,
        *,
        first_s: float | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """An `interval_s` of 0 disables the job. Without a file, the first run is due after
        `first_s`. By default that is random, so that an upgrade does not start all jobs
        simultaneously.
        """
        self._file = data_dir / SCHEDULES / f"{name}.json"
        self._interval_s, self._clock = interval_s, clock
        self._first_s = interval_s * _RANDOM.uniform(0.5, 1) if first_s is None else first_s
        self.poll_s = min(interval_s / 4 or _POLL_S_MAX, _POLL_S_MAX)
        # A node that has just started has other work, and its peers may not be connected yet.
        self.start_delay_s = min(interval_s / 10, _START_DELAY_S_MAX) * _RANDOM.uniform(0.5, 1)
        self._writing = threading.Lock()  # the thread of a cancelled caller may still write
        self._is_unsaved = False

    @functools.cached_property
    def record(self) -> ScheduleState:
        """Returns when the periodic job last ran, and where an unfinished run continues. The first
        access reads or creates the file.
        """
        try:
            return _read(self._file)
        except FileNotFoundError:
            self._write(new := ScheduleState(self._clock() + self._first_s - self._interval_s))
            return new
        except _UNREADABLE as error:
            extra = fields(path=str(self._file), error=str(error))
            log.warning("cannot read a schedule, so its job is due", extra=extra)
            return ScheduleState()

    def is_due(self) -> bool:
        """Returns whether the periodic job should run now: its last run is unfinished, or its
        interval has passed.

        The job is also due if its last run lies in the future: the real time of that is unknown.
        """
        if not self._interval_s:
            self.suspend()
            return False
        since_s, slack_s = self.record.since_s, min(self._interval_s, _CLOCK_SLACK_S)
        is_recent = -slack_s <= self._clock() - since_s < self._interval_s
        return bool(self.record.started_s) or not is_recent

    async def run_if_due(self, job: Callable[[], Awaitable[object]]) -> None:
        """Runs the job if it is due, and records that. A run that raises stays due."""
        if await asyncio.to_thread(self.is_due):
            await asyncio.to_thread(self.start)
            await job()
            await asyncio.to_thread(self.finish)

    def start(self) -> ScheduleState:
        """Records that a run of the periodic job starts or resumes, and returns the job's saved
        progress.
        """
        now_s = self._clock()
        started_s = min(self.record.started_s or now_s, now_s)
        deadline_s = self._interval_s and started_s + max(self._interval_s, _RUN_S_MIN)
        self._update(started_s=started_s, deadline_s=deadline_s)
        return self.record

    def advance(self, position: str) -> None:
        """Saves a checkpoint of the periodic job's current run, from which it resumes after a
        restart.
        """
        self._update(position=position)

    def suspend(self) -> None:
        """Records that this node no longer runs the job, so that it cannot become overdue here."""
        # The first interval begins when the job is first needed.
        if exists(self._file, on_error=False):
            self._update(deadline_s=0.0)

    def finish(self, since_s: float | None = None) -> None:
        """Records that the periodic job's current run has finished. The next interval counts from
        `since_s`, or from now.
        """
        now_s = self._clock()
        self.record = ScheduleState(now_s if since_s is None else since_s, now_s)
        self._write(self.record)

    def _update(self, **changes: float | str) -> None:
        if (new := msgspec.structs.replace(self.record, **changes)) != self.record:
            self.record = new
            self._write(new)

    def _write(self, record: ScheduleState) -> None:
        """Replaces the file without a sync: after a power cut the job merely runs early."""
        temporary = self._file.with_suffix(".new")
        try:
            with self._writing:
                self._file.parent.mkdir(mode=0o700, exist_ok=True)
                temporary.touch(mode=0o600)
                temporary.write_bytes(encode_checked(msgspec.structs.asdict(record)))
                temporary.replace(self._file)
        except OSError as error:
            if not self._is_unsaved:
                extra = fields(path=str(self._file), error=str(error))
                log.warning("cannot save a schedule", extra=extra)
            self._is_unsaved = True
        else:
            self._is_unsaved = False


def _read(file: Path) -> ScheduleState:
    return msgspec.convert(decode_checked(file.read_bytes()), ScheduleState)


def overdue_jobs(data_dir: Path, now_s: float) -> list[str]:
    """Returns the names of this node's periodic background jobs that have missed their deadline.
    Blocks.
    """
    names = []
    for file in matching(data_dir / SCHEDULES, "*.json", on_error=()):
        with contextlib.suppress(*_UNREADABLE):  # the job logs it, and runs
            if 0 < _read(file).deadline_s < now_s:
                names.append(file.stem)
    return names

"""Starts a trial restore when the archive's last verification is `verify_interval_s` old.

The records are in the archive, so neither a restart nor a new leader repeats or delays a trial.
"""

import contextlib
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.maintenance.base_intervals import logs_of
from quorepo.cluster.backup.archive.maintenance.trial_report import verification_times
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.process import PARENT_VARIABLE

_FIRST_S = 600.0  # a new node has other work
_POLL_S = 60.0
_RETRY_S = 3600.0


class NoVerdict(Unavailable):
    """Raised when a trial restore did not finish, so the archive may or may not be intact."""


class TrialProcess:
    """Runs a trial restore in a child process, whose CPU time and memory cannot delay uploads."""

    def __init__(self, config_file: Path, data_dir: Path) -> None:
        self._config_file, self._scratch = config_file, data_dir / "backup-trial"
        self._clear()  # after a kill

    def run(self) -> None:
        """Runs a trial restore in a child process. Blocks; raises NoVerdict."""
        module = "quorepo.rpc.node.trial_main"
        try:
            ended = subprocess.run(
                [sys.executable, "-P", "-m", module, self._config_file, self._scratch],
                env={**os.environ, PARENT_VARIABLE: str(os.getpid())},
                stdout=subprocess.PIPE,
                encoding="utf-8",
                check=False,
            )
        finally:
            self._clear()
        if ended.returncode:
            raise NoVerdict(ended.stdout or f"its process ended with {ended.returncode}")

    def _clear(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._scratch)


class TrialSchedule:
    """Starts a trial restore whenever the backup is due for verification. Not thread-safe."""

    def __init__(
        self,
        data_dir: Path,
        interval_s: float,
        trial: Callable[[], None],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._interval_s, self._trial, self._clock = interval_s, trial, clock
        first_s = min(interval_s, _FIRST_S)
        # It is never started, because health reports a late trial as `backup_unverified`.
        self._schedule = Schedule(data_dir, "trial", interval_s, first_s=first_s, clock=clock)
        self._checked_at = clock()
        self._failure, self._failed_at = "", -math.inf

    def step(self, archive: Archive) -> None:
        """Verifies the backup with a trial restore, if one is due.

        After one without a verdict, raises NoVerdict until a trial has a verdict.
        """
        if self._schedule.is_due() and self._has_passed(_POLL_S, self._checked_at):
            self._poll(archive)
        if self._failure:
            raise NoVerdict(self._failure)

    def _has_passed(self, pause_s: float, since: float) -> bool:
        """Returns whether a pause is over. A clock that was set back ends it too."""
        return abs(self._clock() - since) >= min(self._interval_s, pause_s)

    def _poll(self, archive: Archive) -> None:
        now = self._checked_at = self._clock()
        # A record from a clock that is far ahead must not stop the trials.
        times = (time_ms / 1000 for time_ms, _ in verification_times(archive))
        last = max((one for one in times if one < now + _FIRST_S), default=-math.inf)
        if now >= last + self._interval_s:
            if not self._has_passed(_RETRY_S, self._failed_at) or not _has_bases(archive):
                return
            try:
                self._trial()
            except NoVerdict as error:
                self._failure, self._failed_at = str(error), self._clock()
                return
            last = self._clock()
        self._schedule.finish(last)
        self._failure = ""


def _has_bases(archive: Archive) -> bool:
    """Whether each log of the newest timeline has a base. Until then health reports a lag."""
    logs = [log for number in timeline_numbers(archive)[-1:] for log in logs_of(archive, number)]
    return bool(logs) and all(log.bases() for log in logs)

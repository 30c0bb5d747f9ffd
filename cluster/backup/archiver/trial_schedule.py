"""Starts a trial restore when the archive's last verification is `verify_interval_s` old.

The records are in the archive, so neither a restart nor a new leader repeats or delays a trial.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.backup.archive.upkeep.base_intervals import logs_of
from quorepo.cluster.backup.archive.upkeep.trial_report import verification_times
from quorepo.cluster.backup.archive.vault import Archive
from quorepo.storage.errors import Unavailable
from quorepo.storage.process import PARENT_VARIABLE

_FIRST_S = 600.0  # a node that has just started has other work
_LOOK_S = 60.0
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
                text=True,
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
        self, interval_s: float, trial: Callable[[], None], clock: Callable[[], float] = time.time
    ) -> None:
        self._interval_s, self._trial, self._clock = interval_s, trial, clock
        self._look_at = clock() + min(interval_s, _FIRST_S)
        self._failure, self._retry_at = "", 0.0

    def step(self, archive: Archive) -> None:
        """Runs a trial if one is due. After one without a verdict, raises NoVerdict until a trial
        has a verdict."""
        if self._interval_s and self._clock() >= self._look_at:
            self._look(archive)
        if self._failure:
            raise NoVerdict(self._failure)

    def _look(self, archive: Archive) -> None:
        now = self._clock()
        self._look_at = now + min(self._interval_s, _LOOK_S)
        # A record from a clock that is far ahead must not stop the trials.
        times = (time_ms / 1000 for time_ms, _ in verification_times(archive))
        due = max((one + self._interval_s for one in times if one < now + _FIRST_S), default=0.0)
        if now < due:
            self._look_at, self._failure = due, ""
        elif now >= self._retry_at and _has_bases(archive):
            try:
                self._trial()
            except NoVerdict as error:
                self._failure = str(error)
                self._retry_at = self._clock() + min(self._interval_s, _RETRY_S)
            else:
                self._look_at, self._failure = self._clock() + self._interval_s, ""


def _has_bases(archive: Archive) -> bool:
    """Whether each log of the newest timeline has a base. Until then health reports a lag."""
    logs = [log for number in timeline_numbers(archive)[-1:] for log in logs_of(archive, number)]
    return bool(logs) and all(log.bases() for log in logs)

"""The threads of the archiver process, for the backup and for the tier.

Each thread repeats one step. A step that fails is retried after a pause, and its problem stays
until the step succeeds. The owner's own thread only talks to the core and calls `wake`, so a store
that hangs does not look like a dead archiver.
"""

import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Set

from quorepo.cluster.backup.archiver.archiver_node import CoreUnavailable
from quorepo.internal.v1.archiver_pb2 import ArchiverProblem
from quorepo.storage.errors import QuorepoError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_RETRY_S_MIN = 0.25

Step = Callable[[], bool | None]  # true: call it again immediately


class RepeatedTasks:
    """Repeats background steps, each on its own thread, and keeps their current errors.

    Any thread may call it.
    """

    def __init__(
        self,
        subject: str,
        problem_of: Callable[[Exception, Set[object]], ArchiverProblem],
        retry_s_max: float,
        *,
        triggers: Callable[[], Set[object]] = frozenset,
        after_step: Callable[[], None] = lambda: None,
    ) -> None:
        """A new event in `triggers()` cancels the backoff after a failure. `problem_of` gets the
        error, and the events from before the step."""
        self._subject, self._problem_of, self._retry_s_max = subject, problem_of, retry_s_max
        self._triggers, self._after_step = triggers, after_step
        self._problems: dict[str, ArchiverProblem] = {}
        self._alarms: list[threading.Event] = []

    def spawn(self, name: str, step: Step) -> None:
        """Starts a background thread that calls `step` immediately, and again after each `wake`."""
        self._alarms.append(alarm := threading.Event())
        arguments = (name, step, alarm)
        threading.Thread(target=self._repeat, args=arguments, name=name, daemon=True).start()

    def wake(self) -> None:
        """Wakes all background tasks, so that each runs again now."""
        for alarm in self._alarms:
            alarm.set()

    def problems(self) -> list[ArchiverProblem]:
        """The current error of each background task that is failing."""
        return list(self._problems.values())

    def attempt(self, name: str, step: Step) -> bool:
        """Calls `step` once, records or clears the error of the task `name`, and returns whether
        the step has more to do.
        """
        triggers = self._triggers()
        try:
            has_more = step()
        except CoreUnavailable as error:
            log.debug("%s waits", self._subject, extra=fields(task=name, error=str(error)))
            return False
        except Exception as error:  # a thread that ended would stop its task unseen
            problem, before = self._problem_of(error, triggers), self._problems.get(name)
            if before is None or before.what != problem.what:
                is_bug = not isinstance(error, QuorepoError | OSError | sqlite3.Error)
                extra = fields(task=name, error=problem.detail or str(error))
                log.error("%s fails", self._subject, extra=extra, exc_info=is_bug)
            self._problems[name] = problem
            return False
        if self._problems.pop(name, None):
            log.info("%s task has recovered", self._subject, extra=fields(task=name))
        return bool(has_more)

    def _repeat(self, name: str, step: Step, alarm: threading.Event) -> None:
        pause_s = 0.0
        while True:
            triggers = self._triggers()
            has_more = self.attempt(name, step)
            has_failed = name in self._problems
            pause_s = min(max(2 * pause_s, _RETRY_S_MIN), self._retry_s_max) if has_failed else 0.0
            self._after_step()
            again_at = time.monotonic() + pause_s
            while not has_more and alarm.wait():
                alarm.clear()
                if self._triggers() - triggers:
                    pause_s = 0.0
                if not pause_s or time.monotonic() >= again_at:
                    break

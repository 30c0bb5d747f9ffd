"""Tests this node's access to the archive while the backup is late.

Only leaders write to it, so their errors alone cannot tell a broken node from a broken store.
"""

import math
import time
from collections.abc import Callable

from quorepo.internal.v1 import archiver_pb2
from quorepo.storage.errors import QuorepoError

_LATE_S = 6.0  # followers learn the leader's progress every five seconds
_INTERVAL_S = 3.0
_OVERDUE_S = 5.0


class StoreProbe:
    """Tests access to the archive by checking that its latest snapshot is visible.

    One thread calls `step`, which may hang; any may call `result`.
    """

    def __init__(
        self,
        sees_base: Callable[[str], bool],
        segment_interval_s: float,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._sees_base = sees_base
        self._late_ms = (segment_interval_s + _LATE_S) * 1000
        self._monotonic = monotonic
        self._result = archiver_pb2.StoreProbe()
        self._overdue_at = math.inf
        self._next_at = -math.inf

    def result(self) -> archiver_pb2.StoreProbe:
        """Returns the result of the latest test of this node's access to the archive.

        A probe that hangs has failed.
        """
        if self._monotonic() > self._overdue_at:
            return archiver_pb2.StoreProbe(failed=True)
        return self._result

    def step(self, view: archiver_pb2.CoreBackup) -> None:
        """Probes the archive at intervals while the backup lags, and after a failure until a probe
        succeeds.
        """
        groups = [one for one in view.groups.values() if one.progress.base_name]
        is_late = any(one.behind_ms > self._late_ms for one in groups)
        if not groups or not (is_late or self._result.failed):
            self._result = archiver_pb2.StoreProbe()
            return
        if self._monotonic() < self._next_at:
            return

        self._overdue_at = self._monotonic() + _OVERDUE_S
        try:
            passed = self._sees_base(groups[0].progress.base_name)
        except QuorepoError, OSError:  # the task that is late reports the cause
            passed = False
        self._result = archiver_pb2.StoreProbe(passed=passed, failed=not passed)
        self._overdue_at = math.inf
        self._next_at = self._monotonic() + _INTERVAL_S

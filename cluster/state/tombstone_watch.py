"""Tells a periodic job which deleted repositories may have reached the end of their retention."""

import math
import time
from sqlite3 import Connection

from quorepo.cluster.state.lookups.purges import last_purge_index, purged_after
from quorepo.cluster.state.machine.rewind_records import last_rewind

_FULL_INTERVAL_S = 86_400.0  # finds what the state does not announce, such as a folder put back
_FEW = 1000  # so few are all checked in every round
_CANDIDATES_MAX = 200_000


class TombstoneWatch:
    """Tracks which deleted repositories a periodic job must check, so that it need not scan all of
    them in every round.

    One thread at a time may use it.

    The job calls `begin`, checks the repositories itself, and then calls `end`. After a round
    without `end`, the next round checks all tombstones.
    """

    def __init__(self) -> None:
        self._waiting: set[str] | None = None
        self._horizon_ms = self._purge_index = 0
        self._origin = 0, 0  # the state's generation, and the log index of its last rewind
        self._full_at = -math.inf

    def begin(self, state: Connection, horizon_ms: int, generation: int = 0) -> list[str] | None:
        """Begins a round of a periodic job, and returns the ids of the deleted repositories whose
        retention may have ended; None if the job must check all.

        These were purged or deleted before `horizon_ms`, and are new or were left waiting.
        """
        found, self._waiting = self._waiting, None
        origin = generation, last_rewind(state).log_index
        purge_index, self._purge_index = self._purge_index, last_purge_index(state)
        if found is not None and origin == self._origin and time.monotonic() < self._full_at:
            rows = state.execute(
                "SELECT repository_id FROM repositories WHERE deleted_ms BETWEEN ? AND ? LIMIT ?",
                (self._horizon_ms, horizon_ms, _CANDIDATES_MAX),
            )
            found.update((key for (key,) in rows), purged_after(state, purge_index))
            if len(found) < _CANDIDATES_MAX:
                self._horizon_ms = max(self._horizon_ms, horizon_ms)  # it is 0 during a pause
                return sorted(found)
        self._origin, self._horizon_ms, self._full_at = origin, horizon_ms, -math.inf
        return None

    def end(self, waiting: set[str], checked: int) -> None:
        """Ends a round of a periodic job: records which deleted repositories it must check again,
        and how many it checked.
        """
        self._waiting = waiting
        if self._full_at == -math.inf and checked > _FEW:
            self._full_at = time.monotonic() + _FULL_INTERVAL_S

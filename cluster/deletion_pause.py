"""Pauses time-based deletion after the clock has jumped forward.

After such a jump, recent data looks older than its retention, and would be deleted. The pause gives
an operator an hour to correct the clock. Deletion also pauses while the node's state may be wrong.

A node cannot tell a wrong clock from a long downtime, so both start the pause. The pause counts
monotonic time while the node runs, and a restart continues it.
"""

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Callable
from pathlib import Path

from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import FatalError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

PAUSE_VARIABLE = "QUOREPO_DELETION_PAUSE_S"  # for tests
_PAUSE_S = 3600.0
_JUMP_S_MIN = 3600.0
_SAVE_INTERVAL_S = 60.0


class DeletionPause:
    """Detects forward jumps of this node's clock, and of log time. Lives in the core's loop."""

    def __init__(
        self,
        data_dir: Path,
        log_time_ms: Callable[[], int],
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
        *,
        is_state_in_doubt: Callable[[], bool],
    ) -> None:
        """Reads what the last process saved. Call it before the disk probe's first write.

        Deletion also pauses for as long as `is_state_in_doubt()` is true.
        """
        self._file = data_dir / "clock-seen"
        self._log_time_ms, self._clock, self._monotonic = log_time_ms, clock, monotonic
        self._pause_s = _pause_s()
        self._is_state_in_doubt = is_state_in_doubt
        seen_s, left_s = clock(), 0.0
        try:
            seen_s, left_s = map(float, self._file.read_text().split())
        except OSError, ValueError:  # releases up to 0.8.0 saved nothing, but probed the disk
            with contextlib.suppress(FileNotFoundError):  # a new disk has nothing to delete
                seen_s = (data_dir / "disk-probe").stat().st_mtime
        self._offset_s = seen_s - monotonic()
        self._ends_at = monotonic() + min(left_s, self._pause_s)

    def log_time_ahead_ms(self) -> int:
        """Returns how far the Raft log's timestamps are ahead of this node's clock, or 0."""
        return max(0, self._log_time_ms() - int(1000 * self._clock()))

    def left_s(self) -> float:
        """Returns the remaining seconds for which time-based deletion is paused, as after a forward
        jump of the clock; 0 if it is not.

        Read the time that a deletion uses first, or a jump between the two would go unnoticed.
        """
        after_jump_s = self._left_after_jump_s()
        return _PAUSE_S if self._is_state_in_doubt() else after_jump_s

    def _left_after_jump_s(self) -> float:
        # The clock's offset from monotonic time changes when the clock jumps or the node was off.
        now = self._monotonic()
        before_s, self._offset_s = self._offset_s, self._clock() - now
        jump_s = max(self._offset_s - before_s, self.log_time_ahead_ms() / 1000)
        if jump_s > _JUMP_S_MIN and self._pause_s:
            if now >= self._ends_at:
                log.warning(
                    "the time has jumped forward, or this node was off: time-based deletion pauses",
                    extra=fields(jump_s=round(jump_s), pause_s=self._pause_s),
                )
            self._ends_at = now + self._pause_s
        return max(0.0, self._ends_at - now)

    def lasted_s(self) -> float:
        """Returns how many seconds have elapsed of the pause in deleting data that follows a
        forward jump of the clock; the pause's full length if none is in effect.
        """
        return max(0.0, self._pause_s - self.left_s())

    async def save(self) -> None:
        """Writes the current time and the remaining pause to disk, for the next start.

        A failure can only lengthen the next pause.
        """
        record = f"{self._clock():.0f} {math.ceil(self._left_after_jump_s())}\n"
        try:
            await asyncio.to_thread(write_durably, self._file, record.encode())
        except OSError as error:
            log.warning("cannot record the time", extra=fields(error=str(error)))

    async def run(self) -> None:
        """Writes the current time and the remaining pause of deletion to disk every minute, until
        it is cancelled.
        """
        while True:
            await self.save()
            await asyncio.sleep(_SAVE_INTERVAL_S)


def _pause_s() -> float:
    text = os.environ.get(PAUSE_VARIABLE) or str(_PAUSE_S)
    with contextlib.suppress(ValueError):
        if 0 <= float(text) <= _PAUSE_S:
            return float(text)
    raise FatalError(
        f"{PAUSE_VARIABLE} must be a number from 0 to {_PAUSE_S:.0f}, not {text!r}",
        exit_code=FatalError.EXIT_CONFIG,
    )

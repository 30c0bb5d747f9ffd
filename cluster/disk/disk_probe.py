"""Checks that the disk takes writes, and how fast. A hung disk still reports free space.

A write that hangs blocks the Raft thread, which then can't say so. So this module writes and syncs
a block of its own every few seconds, on a thread that may block.
"""

import asyncio
import collections
import logging
import math
import os
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.layout import overwrite
from quorepo.storage.errors import NO_SPACE
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_INTERVAL_S = 2.0
_OVERDUE_S = 3.0  # every push waits for such a write: a slower write hangs
_QUICK_S = _OVERDUE_S / 2  # so that nearly equal disks are not told apart
_TICK_S = 0.25
_BLOCK = bytes(512)
_SAMPLES = 5
_DELAY_S = 0.05  # from here on, the probe looks for the cause, and runs twice as often
_LARGE_FILE_BYTES = 64 * 1024**2
_FLUSH_BYTES_PER_S_MIN = 10 * 1024**2


class DiskProbe:
    """Detects a slow or hung disk by writing and syncing a block every few seconds.

    Runs in the core's event loop.
    """

    def __init__(
        self,
        folder: Path,
        quarantines: Sequence[Path] = (),
        *,
        oldest_pack_write_s: Callable[[], float],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """`quarantines` are the folders in which pushes, copies and repacks write their files."""
        self._oldest_pack_write_s = oldest_pack_write_s
        self._quarantines = quarantines
        self._syncs_s: collections.deque[float] = collections.deque(maxlen=_SAMPLES)
        self._is_delayed = False
        self._was_busy: collections.deque[bool] = collections.deque(maxlen=_SAMPLES)
        self._path = folder / "disk-probe"
        self._monotonic = monotonic
        self._waited_s = 0.0  # for the write in progress
        self._stalled_since: float | None = None  # the start of the first overdue probe in a row
        self._quick: tuple[float, float] | None = None  # of the first and last quick one in a row

    def stalled_s(self) -> float:
        """Returns for how long an overdue write has been waiting for the disk; 0 if none is."""
        return self._waited_s if self._waited_s >= _OVERDUE_S else 0.0

    def describe(self, condition: core_pb2.CoreCondition) -> None:
        """Adds the disk's fsync latencies to a status, leaving out delays caused by writing large
        files.
        """
        condition.quick_syncs.SetInParent()
        if self._quick is not None:
            condition.quick_syncs.first_age_ms = self._age_ms(self._quick[0])
            condition.quick_syncs.last_age_ms = self._age_ms(self._quick[1])
        if self._stalled_since is not None:
            condition.stall_age_ms = self._age_ms(self._stalled_since)

        has_samples = len(self._syncs_s) == _SAMPLES
        if has_samples:
            condition.sync_ms = int(statistics.median(self._syncs_s) * 1000)
        if any(self._was_busy):
            return

        condition.pack_write_ms = int(self._oldest_pack_write_s() * 1000)
        if has_samples:
            condition.sync_ms_min = int(min(self._syncs_s) * 1000)

    async def run(self) -> None:
        """Probes the disk at each interval, forever."""
        while True:
            await self.probe()
            await next_tick(_INTERVAL_S / 2 if self._is_delayed else _INTERVAL_S)

    async def probe(self) -> None:
        """Makes one test write, without a timeout. Logs a disk that fails or hangs."""
        began_at = self._monotonic()
        write = asyncio.ensure_future(asyncio.to_thread(self._write))
        try:
            # Counts ticks instead of reading a clock, so that a pause of the machine is no stall.
            while not (await asyncio.wait([write], timeout=_TICK_S))[0]:
                self._note_tick(began_at)
            self._syncs_s.append(write.result())
        except OSError as error:
            if error.errno not in NO_SPACE:  # the disk reserve reports that
                log.error("a test write to the disk failed", extra=fields(error=str(error)))
        finally:
            write.cancel()
            self._note_end(began_at)

        taken_s = self._monotonic() - began_at
        self._is_delayed = max(taken_s, self._oldest_pack_write_s()) > _DELAY_S
        self._was_busy.append(self._is_delayed and await asyncio.to_thread(self._has_large_write))

    def _note_tick(self, began_at: float) -> None:
        self._waited_s += _TICK_S
        if self._waited_s >= _QUICK_S:
            self._quick = None
        if self.stalled_s() and self._stalled_since is None:
            self._stalled_since = began_at

    def _note_end(self, began_at: float) -> None:
        if self.stalled_s():
            log.warning("the disk hung", extra=fields(seconds=self._waited_s))
        else:
            self._stalled_since = None
        if self._waited_s < _QUICK_S:
            self._quick = (self._quick[0] if self._quick else began_at, began_at)
        self._waited_s = 0.0

    def _age_ms(self, moment: float) -> int:
        return math.ceil((self._monotonic() - moment) * 1000)

    def _has_large_write(self) -> bool:
        """Whether a large file is so new that a healthy disk may still be flushing it."""
        for quarantine in self._quarantines:
            for folder, _, names in os.walk(quarantine, onerror=None):
                if any(_may_be_flushing(Path(folder, name)) for name in names):
                    return True
        return False

    def _write(self) -> float:
        """Returns the time of the sync alone, without waits for a thread or the event loop."""
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            overwrite(descriptor, _BLOCK)
            began = self._monotonic()
            os.fdatasync(descriptor)
            return self._monotonic() - began
        finally:
            os.close(descriptor)


def _may_be_flushing(path: Path) -> bool:
    try:
        file = path.stat()
    except OSError:  # it was moved meanwhile; its writer reports any other error
        return False

    age_s = abs(time.time() - file.st_mtime)
    return file.st_size >= max(_LARGE_FILE_BYTES, age_s * _FLUSH_BYTES_PER_S_MIN)

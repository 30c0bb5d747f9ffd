"""Monitors free disk space, and reallocates the preallocated emergency space (the spare) once there
is enough.

Work is refused where it begins: the engine (proposals, entries), the pack exchange, snapshots, the
edge's uploads; all of them ask the same `DiskReserve`.
"""

import asyncio
import dataclasses
import logging
import math
import time
from collections.abc import Callable

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.raft.host import RaftHost
from quorepo.storage.disk.disk_space import INODES_KEY, RESERVE_KEY, DiskReserve
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.5
# between attempts, so that a process that fills the disk does not get new space at each check
_SPARE_INTERVAL_S = 5.0


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class DiskWatch:
    """Reports free disk space, and recreates the file that reserves space for emergencies after a
    full disk has used it up.

    Runs in the core's event loop.
    """

    space: DiskReserve
    host: RaftHost
    metrics: ClusterMetrics
    monotonic: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._last_reported = (False, False)
        self._spare_renewed_at = float("-inf")

    async def run(self) -> None:
        """Checks the free disk space periodically, forever."""
        while True:
            await self.check()
            await next_tick(_POLL_INTERVAL_S)

    async def check(self) -> None:
        """Updates the metrics of free disk space, and recreates the file that reserves space for
        emergencies if it is missing.
        """
        low, full = self.space.low(), self.space.full()
        free_inodes = self.space.free_inodes()
        self.metrics.disk_free_bytes.set(self.space.free_bytes())
        self.metrics.disk_free_inodes.set(math.inf if free_inodes is None else free_inodes)
        self.metrics.disk_low.set(low)
        self.metrics.disk_full.set(full)
        if (low, full) != self._last_reported:
            self._last_reported = (low, full)
            self.host.space_changed()
            self._log_change(low, full)
        if self.space.lacks_spare():
            await self._renew_spare()

    async def _renew_spare(self) -> None:
        now = self.monotonic()
        if now < self._spare_renewed_at + _SPARE_INTERVAL_S:
            return
        self._spare_renewed_at = now
        try:
            await asyncio.to_thread(self.space.renew_spare)
        except OSError as error:
            log.warning(
                "could not allocate the disk's emergency space; will retry",
                extra=fields(error=str(error)),
            )

    def _log_change(self, low: bool, full: bool) -> None:
        free_inodes = self.space.free_inodes()
        details = fields(
            free_bytes=self.space.free_bytes(),
            reserve_bytes=self.space.reserve_bytes,
            free_inodes="not limited" if free_inodes is None else free_inodes,
        )
        key = INODES_KEY if self.space.lack() == "inodes" else RESERVE_KEY
        if full:
            log.error(
                f"the disk is full: nothing is written until there is more than half of {key}; "
                "reads continue",
                extra=details,
            )
        elif low:
            log.warning(
                f"the disk is below {key}: this node refuses pushes; reads continue", extra=details
            )
        else:
            log.info("the disk has free space again: writes resume", extra=details)

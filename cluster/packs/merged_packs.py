"""Frees disk space on a node without a tier, by deleting merged packs before their retention ends.

A merge copies small packs into a larger one, so deleting them loses no object. But a running
request, the backup or a follower that is still before the merge may read them. This module decides
when to sweep, and up to which log entry. cluster/disk/DESIGN.md has the details.
"""

import asyncio
import math
import time
from collections.abc import Callable

from quorepo.cluster.packs.sweep import Sweeper
from quorepo.cluster.raft.host import RaftHost
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.packs.pack_set import REMOVED_PACKS_S
from quorepo.storage.processes.ticks import next_tick

_POLL_INTERVAL_S = 0.5
_TIME_SHARE_MAX = 0.02  # of the time, for sweeps that no write waits for
_MARGIN_BYTES_MAX = 1024**3
_READERS_WAIT_S = 6.0  # for the edge and the backup to report that they are past a merge
_WAIT_S_MAX = 18.0


class MergedPacks:
    """Deletes the packs that a consolidation has replaced before their retention ends, while disk
    space is low.

    Runs in the core's event loop.
    """

    def __init__(
        self,
        group: int,
        host: RaftHost,
        sweeper: Sweeper,
        space: DiskReserve,
        archived_index: Callable[[int], int] | None,
    ) -> None:
        self._group, self._host, self._sweeper, self._space = group, host, sweeper, space
        self._archived_index = archived_index
        self.readers = core_pb2.PackReaders()  # the edge's last report
        self._waiters = 0
        self._swept_at = self._space_freed_at = -math.inf
        self._found_merged_packs = False

    async def run(self) -> None:
        """Removes packs that merges have replaced whenever the disk is low on space, forever."""
        space, due_at = self._space, 0.0
        while True:
            await next_tick(_POLL_INTERVAL_S)
            began, margin = time.monotonic(), min(space.total_bytes() // 5, _MARGIN_BYTES_MAX)
            if self._waiters or (began >= due_at and self._lacks_space(margin)):
                removed, self._found_merged_packs = await self._sweeper.sweep_merged(
                    self._group, self._index_max(), self.readers.counters
                )
                self._swept_at, ended = began, time.monotonic()
                due_at = began + (ended - began) / _TIME_SHARE_MAX
                if removed:  # a file keeps its space until every process has closed it
                    self._space_freed_at = ended + REMOVED_PACKS_S + 2

    async def reclaim_space(self, size_bytes: int) -> None:
        """Waits until `size_bytes` fit on the disk above its reserve, or no more space is likely to
        be freed.
        """
        began = time.monotonic()
        self._waiters += 1
        self._space.drop_measurement()  # the writer has measured later than this process
        try:
            while self._lacks_space(size_bytes) and (now := time.monotonic()) < began + _WAIT_S_MAX:
                may_free_more = self._found_merged_packs and now < began + _READERS_WAIT_S
                if self._swept_at >= began and not may_free_more and now >= self._space_freed_at:
                    return
                await asyncio.sleep(_POLL_INTERVAL_S / 5)
        finally:
            self._waiters -= 1

    def _lacks_space(self, size_bytes: int) -> bool:
        space = self._space
        return space.low() or space.free_bytes() - size_bytes < space.reserve_bytes

    def _index_max(self) -> int:
        """Returns the last entry that the edge, the backup and the followers have all passed."""
        status, passed = self._host.status(self._group), [self.readers.applied_index]
        if self._archived_index is not None:
            passed.append(self._archived_index(self._group))
        if status.role == "leader":
            passed += [
                replica.match_index
                for replica in status.replicas
                if replica.connected and not replica.installs_snapshot
            ]
        return min(passed)

"""Compacts this node's Raft logs: drops old entries that the states hold durably.

Each replica compacts its own log when that is long enough, leader and followers alike. The
logs of all groups share one journal on disk, so it also compacts a short log that keeps an old
journal segment from being deleted. This module decides when to compact; the engine decides how much
(raft/snapshots.py). The state is synced on a thread of the pool; compaction itself is a short task
on the Raft thread, and so is the removal of each segment that is no longer needed.

A *pin* is the oldest entry that somebody still needs: an outgoing snapshot, the backup, or a member
that is behind. Compaction stops at the oldest pin. A member's pin holds only within limits, and
never against `compact_before`, which erases secrets and frees disk space. That member then gets a
snapshot.
"""

import asyncio
import dataclasses
import logging
import math
from collections.abc import Callable, Mapping

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.inline_packs import sync_packs_now
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import LogExtent, RaftConfig
from quorepo.cluster.state.store import StateStore
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 1.0
# Bounds the log's index in memory, and the Raft thread's passes over it.
_CATCH_UP_ENTRIES_MAX = 300_000
# The share of backup.journal_bytes_max up to which entries are kept for members. At that limit the
# backup loses its pin, and may get a gap.
_ARCHIVE_SHARE_MAX = 0.75

# The oldest entry of a group that the backup still needs.
ArchivePin = Callable[[int, LogExtent], int | None]


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class Compactor:
    """Decides when to drop old, applied entries from this node's Raft logs.

    Runs in the core's event loop.
    """

    host: RaftHost
    layouts: Mapping[int, GroupLayout]
    stores: Mapping[int, StateStore]
    locks: Mapping[int, asyncio.Lock]
    pinned_index: Callable[[int], int | None]  # a group's oldest entry that a snapshot still needs
    config: RaftConfig
    metrics: ClusterMetrics
    space: DiskReserve
    archive_pin: ArchivePin | None = None
    archive_bytes_max: float = math.inf
    interval_s: float = _POLL_INTERVAL_S

    async def run(self) -> None:
        """Syncs packs and compacts the logs at each interval, forever."""
        while True:
            await next_tick(self.interval_s)
            await asyncio.get_running_loop().run_in_executor(None, self._sync_packs)
            await self.compact_due()

    def _sync_packs(self) -> None:
        """Syncs recent small packs early. A sync of the state must sync them first, and a restart
        must write the unsynced ones again, so both stay quick."""
        for group, store in sorted(self.stores.items()):
            sync_packs_now(self.layouts[group], store)

    async def compact_due(self) -> None:
        """Compacts the logs that have grown enough, then removes unneeded journal segments."""
        extents = await asyncio.wrap_future(self.host.extents())
        may_free = any(extent.journal_segments > 1 for extent in extents.values())
        for group, extent in extents.items():
            self.metrics.observe_log(group, extent)
            archive_pin = self.archive_pin(group, extent) if self.archive_pin else None
            member_pin = self.member_pin(extent)
            lacked = max(0, extent.last_index - member_pin) if member_pin else 0
            self.metrics.raft_catch_up_entries.labels(group).set(lacked)
            if any(
                pin is not None and pin <= extent.first_index for pin in (archive_pin, member_pin)
            ):
                continue  # compacting would sync the state every second and drop nothing
            if self._is_due(extent) or await self._holds_back(group, extent):
                await self._cut(group, extent, archive_pin)
                may_free = True

        # One segment per task, so that the Raft thread can send heartbeats in between.
        while may_free and await asyncio.wrap_future(
            self.host.run_on(min(self.stores), lambda raft: raft.log.free_segment())
        ):
            pass

    async def compact_before(self, group: int, index: int) -> None:
        """Compacts a group's log up to `index`, however short the log is. Pinned entries stay."""
        extent = (await asyncio.wrap_future(self.host.extents()))[group]
        if extent.first_index < index:
            archive_pin = self.archive_pin(group, extent) if self.archive_pin else None
            if archive_pin == index - 1:
                # The archive has the entry at `index`, and pins the entry before only to compare
                # logs. In a quiet group that pin would never move.
                archive_pin = index
            await self._cut(group, extent, archive_pin, index)

    async def settled_index(self, group: int) -> int:
        """Returns the oldest log index whose state a restart, an outgoing snapshot or the backup
        may still need.
        """
        extent = (await asyncio.wrap_future(self.host.extents()))[group]
        archived = self.archive_pin(group, extent) if self.archive_pin else None
        async with self.locks[group]:
            durable = await asyncio.to_thread(self.stores[group].sync)
            # The archive's pin is one entry before what it needs; see `compact_before`.
            pins = durable, self.pinned_index(group), archived and archived + 1
        return min(pin for pin in pins if pin is not None)

    async def wipe_before(self, group: int, index: int) -> None:
        """Physically erases a group's already compacted log entries before `index`, and the packs
        embedded in them, from the journal files.

        It also compacts the logs that still use the same journal files. If a pin prevents that, a
        later call finishes the work.
        """
        for _ in range(2):
            wiped = self.host.run_on(group, lambda raft: raft.log.wipe(index))
            for long_group, first_index in (await asyncio.wrap_future(wiped)).items():
                await self.compact_before(long_group, first_index)

    def member_pin(self, extent: LogExtent, drop_before: int = 0) -> int | None:
        """Returns the oldest log index to retain for lagging members; None if none is needed or the
        log exceeds its limits.
        """
        if not extent.needed_index or self._exceeded_limit(extent):
            return None
        return max(extent.needed_index, extent.first_index, drop_before)

    def _exceeded_limit(self, extent: LogExtent) -> str:
        """Returns the limit that forbids keeping entries for members; empty if none does."""
        space, size_bytes = self.space, extent.journal_bytes
        if size_bytes > self.config.catch_up_bytes:
            return "raft.catch_up_bytes_max"
        if size_bytes > _ARCHIVE_SHARE_MAX * self.archive_bytes_max:
            return "backup.journal_bytes_max"
        if space.low() or size_bytes > space.free_bytes() - space.reserve_bytes:
            return "low disk space"
        entries = extent.last_index - max(extent.needed_index, extent.first_index)
        return "too many entries" if entries > _CATCH_UP_ENTRIES_MAX else ""

    async def _holds_back(self, group: int, extent: LogExtent) -> bool:
        """Whether this log keeps the oldest file of an oversized journal from being deleted."""
        left_bytes = self.config.compaction_bytes_min // 2
        return extent.journal_segments > 1 and await asyncio.wrap_future(
            self.host.run_on(group, lambda raft: raft.log.pins_old_segments(left_bytes))
        )

    async def _cut(
        self, group: int, extent: LogExtent, archive_pin: int | None, drop_before: int = 0
    ) -> None:
        """Syncs the state, and drops old entries up to the oldest pin. The entries before
        `drop_before` go even if they are recent, or a member lacks them."""
        async with self.locks[group]:
            loop = asyncio.get_running_loop()
            durable = await loop.run_in_executor(None, self.stores[group].sync)
            pins = (self.pinned_index(group), archive_pin, self.member_pin(extent, drop_before))
            pinned = min((pin for pin in pins if pin is not None), default=None)
            first = await asyncio.wrap_future(
                self.host.run_on(
                    group, lambda raft: raft.snapshots.compact(durable, pinned, drop_before)
                )
            )
        if first > extent.first_index:
            self.metrics.compactions.labels(group).inc()
            log.info(
                "log compacted",
                extra=fields(group=group, first_index=first, entries=first - extent.first_index),
            )
        if extent.first_index <= extent.needed_index < first:
            reason = "removal of files" if first <= drop_before else self._exceeded_limit(extent)
            log.info(
                "log compacted past a member, which may need a snapshot",
                extra=fields(group=group, needed_index=extent.needed_index, reason=reason),
            )

    def _is_due(self, extent: LogExtent) -> bool:
        entries = extent.last_index - extent.first_index + 1
        return (
            entries >= self.config.compaction_entries_min
            or extent.record_bytes >= self.config.compaction_bytes_min
        )

"""Removes files that are no longer needed, after their retention.

    upload-*.tmp, *.tmp    uploads and half-received packs whose process died
    quarantine/<digest>    *staged* packs whose transaction never came, was refused, or was applied
                           twice; also a pack or an index without the other
    retired/               deleted repositories and packs that consolidation or a prune removed
    lfs/                   LFS files whose entry never came, or that no repository has any more
    copies/                copies of files that reached the limit of hard links, once unused

Invariant: it never removes a pack that is still referenced (cluster/DESIGN.md, invariants 2 and 5)
- by the state's pack table, unless the tier has the pack,
- by an entry in this node's log, because replaying or sending that entry needs the pack, or
- by a snapshot in transit.

A sweep has three steps:

1. It lists the files that may go, and asks the state about each. So it reads neither the rows nor
   the folders of the other repositories, and a file that a listing misses merely stays. Any LFS
   file may go, so it asks about all of them. It lists many deleted repositories only once a day
   (`TombstoneWatch`).
2. If it finds files, it compacts the log up to the retention, because the log of a quiet
   cluster would reference them for months. A purge or an `EndRetention` leaves no retention, so the
   log is compacted up to that entry.
3. It scans the rest of the log, and deletes the files that no entry references. The last check and
   the removal from `DurablePacks` are one task on the Raft thread, so that no entry comes between.
   A file that is uploaded again meanwhile has another inode, and stays.

While this node writes a *base* (a snapshot for the backup), no retention ends: the base still reads
the files of an earlier state. The sweep checks for a base after its search, because one that begins
later copies a state that no longer needs the files found. cluster/DELETION.md lists all such holds.
"""

import asyncio
import bisect
import contextlib
import dataclasses
import functools
import itertools
import logging
import os
import shutil
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.gate import inline_packs_of, pack_needs
from quorepo.cluster.raft.entries import decode_entry, is_command, payload_of
from quorepo.cluster.raft.group import RaftGroup
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import LogExtent
from quorepo.cluster.raft.journal import LogEntry, index_of
from quorepo.cluster.state.lookups.eviction import evicted, is_evicted, unshared_files
from quorepo.cluster.state.lookups.purges import is_erased, last_erasure_index, purged_among
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.machine.lookups.lfs import disposable_lfs_files
from quorepo.cluster.state.machine.lookups.pack_table import (
    check_removals,
    disposable_repositories,
    is_needed,
    kept_removed_packs,
    last_removal_index,
    merged_packs,
    pack_holders,
)
from quorepo.cluster.state.machine.lookups.tier import stored_among
from quorepo.cluster.state.machine.purging import unfinished_purges
from quorepo.cluster.state.machine.schema.recovery import retention_horizon_ms
from quorepo.cluster.state.machine.tombstones import deleted_before
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.tombstone_watch import TombstoneWatch
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.storage.disk.inventory import names_in, retired_packs
from quorepo.storage.disk.layout import DERIVED_KINDS, FORMER_KINDS, GroupLayout, fsync_dir
from quorepo.storage.disk.lfs_files import lfs_folders, lfs_name, lfs_oids_in
from quorepo.storage.disk.links import sweep_copies
from quorepo.storage.disk.presence import exists, is_dir, matching
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


_INTERVAL_S = 600.0
_PURGE_POLL_S = 5.0
_UPLOAD_AGE_S_MIN = 3600.0
_ENTRY_AGE_S_MIN = 60.0  # or one interval, if that is shorter
_READ_BYTES = 256 * 1024  # of the log, per task on the Raft thread
_PAGE_ITEMS = 1000  # per query, and per task on the Raft thread
_SWEPT = ".swept.tmp"
_BASE = "a base of the backup"
_WAIT_WARNING_S = 3600.0  # until the first warning, and between two


@dataclasses.dataclass(frozen=True, slots=True)
class Retention:
    """The settings for deleting unused files and for verifying packs. Times are in seconds."""

    sweep: bool
    retired_s: float
    quarantine_s: float
    interval_s: float = _INTERVAL_S
    scrub_interval_s: float = 0.0  # between two passes over all packs; 0: only when asked for
    scrub_bytes_per_s: int = 0  # 0: as fast as it goes


@dataclasses.dataclass(frozen=True, slots=True)
class _Found:
    """Unused files that the sweep deletes together or not at all."""

    kind: str
    digests: frozenset[bytes]
    files: tuple[tuple[Path, int], ...] = ()  # with their inodes; the index first
    folder: Path | None = None


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class Sweeper:
    """Deletes a node's unused packs and other files once their retention has passed.

    Runs in the core's event loop, and does the file work on threads.
    """

    host: RaftHost
    layouts: Mapping[int, GroupLayout]
    stores: Mapping[int, StateStore]
    locks: Mapping[int, asyncio.Lock]
    held: DurablePacks
    wanted: Callable[[int], frozenset[bytes]]  # a group's packs that an incoming snapshot waits for
    retention: Retention
    metrics: ClusterMetrics
    # Drops a group's entries before an index, as far as no snapshot or backup needs them.
    cut_log: Callable[[int, int], Awaitable[None]]
    # packs that others still fetch for this node's snapshot
    sent: Callable[[int], frozenset[bytes]]
    pause_left_s: Callable[[], float]  # how long time-based deletion pauses; see `DeletionPause`
    # Whether the backup is reading the files of a group's earlier state. It may block.
    writes_base: Callable[[int], bool]
    clock: Callable[[], float] = time.time
    # Takes a group's dropped entries before an index off the disk.
    wipe_log: Callable[[int, int], Awaitable[None]] | None = None
    # These two are those of `Compactor`.
    settled_index: Callable[[int], Awaitable[int]] | None = None
    member_pin: Callable[[LogExtent], int | None] = lambda extent: None
    # What the members keep, which may be more than `retention` says.
    safeguards: Callable[[], Safeguards] = Safeguards

    def __post_init__(self) -> None:
        self._swept_evictions: dict[int, set[tuple[str, int, int]]] = {}  # by group
        self._tombstones = {group: TombstoneWatch() for group in self.layouts}
        # Monotonic times, by group and cause: when files first had to wait, and when they last did.
        self._waits: dict[tuple[int, str], tuple[float, float]] = {}

    async def run(self, schedule: Schedule) -> None:
        """Deletes each group's unneeded files periodically, forever."""
        await asyncio.sleep(schedule.start_delay_s)
        while True:
            await schedule.run_if_due(self._sweep_all)
            await asyncio.sleep(schedule.poll_s)

    async def run_after_purges(self, is_disk_low: Callable[[], bool]) -> None:
        """Deletes unused files soon after each purge of a repository while disk space is low,
        because pushes are waiting for the space.
        """
        seen = dict.fromkeys(self.layouts, (0, 0))
        swept = seen.copy()
        while True:
            await asyncio.sleep(_PURGE_POLL_S)
            for group in self.layouts if is_disk_low() else ():
                progress = await self._purge_progress(group)
                # One poll later, so that the other replicas have the entries that the sweep drops.
                if progress == seen[group] != swept[group]:
                    await self.sweep(group)
                    swept[group] = progress
                seen[group] = progress

    async def _purge_progress(self, group: int) -> tuple[int, int]:
        """Returns the last erasure's index and the number of unfinished purges. A purge frees the
        repository's folder with its first entry, and its other files only with its last."""

        def query(connection: sqlite3.Connection) -> tuple[int, int]:
            return last_erasure_index(connection), len(unfinished_purges(connection))

        async with self.locks[group]:
            return await asyncio.to_thread(self.stores[group].read, "reading purges of", query)

    async def _sweep_all(self) -> None:
        for group in sorted(self.layouts):
            await self.sweep(group)

    async def sweep(self, group: int, replaced_s_max: float | None = None) -> int:
        """Removes a group's unneeded files and folders, and returns their number.

        `replaced_s_max` shortens the retention of the packs that a merge or a prune has replaced.
        """
        loop = asyncio.get_running_loop()
        if not self.retention.sweep or self.safeguards().never_sweeps:
            layout = self.layouts[group]
            return await loop.run_in_executor(
                None, self._sweep_uploads, layout, group, self._times(group)[1]
            )
        began = time.monotonic()
        async with self.locks[group]:
            store = self.stores[group]
            erased_at = await asyncio.to_thread(store.read, "reading purges of", last_erasure_index)
            cut_at, replaced_ms = erased_at, 0
            if replaced_s_max is not None:
                # Log time stands still while full disks refuse all writes.
                now_ms = max(store.log_time_ms, 1000 * self.clock())
                replaced_ms = int(now_ms - 1000 * replaced_s_max)
                last = functools.partial(last_removal_index, horizon_ms=replaced_ms)
                if removed_at := await asyncio.to_thread(store.read, "reading removals of", last):
                    cut_at = max(cut_at, removed_at + 1)
        if cut_at:
            await self.cut_log(group, cut_at)
        if erased_at and self.wipe_log:
            await self.wipe_log(group, erased_at)
        removed = await self._sweep_evicted(group)
        # First search as if the log were compacted. If that finds files, compact it and search
        # again, because a snapshot or the backup may keep entries.
        for retained_index in (await self._first_retained_index(group), 0):
            async with self.locks[group]:
                extent = (await asyncio.wrap_future(self.host.extents()))[group]
                first_index = max(extent.first_index, retained_index)
                found = await asyncio.to_thread(
                    self._find, group, first_index, replaced_ms, *self._times(group)
                )
                if found and await self._is_base_running(group):
                    found = await self._removable_during_base(group, first_index, found)
                if not found:
                    break
                if first_index == extent.first_index:
                    removed += await self._sweep_found(group, found)
                    break
            await self.cut_log(group, first_index)
        if removed:
            log.info(
                "files removed after their retention", extra=fields(group=group, files=removed)
            )
        self._waits = {k: at for k, at in self._waits.items() if k[0] != group or at[1] >= began}
        return removed

    async def _is_base_running(self, group: int) -> bool:
        return await asyncio.to_thread(self.writes_base, group)

    async def _removable_during_base(
        self, group: int, first_index: int, due: list[_Found]
    ) -> list[_Found]:
        """Returns the files that may be deleted while the backup writes a base: purged or erased
        files, and staged packs.
        """
        found = await asyncio.to_thread(self._find, group, first_index, 0, 0, 0.0)
        found += [item for item in due if item.kind == "quarantine"]
        if len(found) < len(due):
            self._note_wait(group, _BASE)
        return found

    def held_by_base_s(self) -> float:
        """Returns for how long a backup snapshot (a base) in progress has kept the sweep from
        deleting files, or 0.
        """
        waits = (at for (_, cause), at in self._waits.items() if cause == _BASE)
        return max((last - first for first, last in waits), default=0.0)

    def _note_wait(self, group: int, cause: str) -> None:
        now = time.monotonic()
        first, last = self._waits.get((group, cause), (now, now))
        self._waits[group, cause] = first, now
        if (now - first) // _WAIT_WARNING_S > (last - first) // _WAIT_WARNING_S:
            extra = fields(group=group, waits_for=cause, waited_s=round(now - first))
            log.warning("the sweep cannot delete old files, so the disk fills up", extra=extra)

    async def _sweep_evicted(self, group: int) -> int:
        """Removes the files of the repositories that caches have evicted, without a retention."""
        layout = self.layouts[group]

        def read[T](query: Callable[[sqlite3.Connection], T]) -> Awaitable[T]:
            # A snapshot may replace the store whenever the lock is free.
            return asyncio.to_thread(self.stores[group].read, "reading evictions of", query)

        async with self.locks[group]:
            rows = set(await read(evicted))
        done = self._swept_evictions[group] = rows & self._swept_evictions.get(group, set())
        if rows == done or self.settled_index is None:
            return 0
        index = await self.settled_index(group)

        def query(connection: sqlite3.Connection) -> list[_Found]:
            found = {
                row: list(_find_evicted(connection, layout, *row[:2]))
                for row in rows - done
                if row[2] <= index
            }
            done.update(row for row, files in found.items() if not files)
            return list(itertools.chain(*found.values()))

        async with self.locks[group]:
            found = await read(query)
        if not found:
            return 0
        # Compact the log only up to the entries that added these files, and keep what an absent
        # member lacks. A routine eviction must not force that member to install a snapshot.
        pin = self.member_pin((await asyncio.wrap_future(self.host.extents()))[group])
        digests = {digest for item in found for digest in item.digests}
        if await self.compact_log_past(group, digests, pin):
            self._note_wait(group, "a member that is down or behind")
        async with self.locks[group]:
            found = await read(query)
            if await self._is_base_running(group):
                self._note_wait(group, _BASE)
                return 0
            return await self._sweep_found(group, found)

    def _retired_s(self) -> float:
        return max(self.retention.retired_s, self.safeguards().retired_retention_s)

    def _times(self, group: int) -> tuple[int, float]:
        """Returns the log time (ms) and the Unix time (s) by which retentions end. Both are 0
        during a pause, so that only purged and erased files go."""
        times = self.stores[group].log_time_ms, self.clock()
        return (0, 0.0) if self.pause_left_s() else times

    async def _first_retained_index(self, group: int) -> int:
        """Returns the index of the first log entry whose retention is not over; 0 in a pause."""
        last_index, settings = self.stores[group].applied_index, self.retention
        log_ms, now_s = self._times(group)
        # Even without a retention, a follower that lags for a moment should need no snapshot.
        age_ms = 1000 * min(settings.interval_s, _ENTRY_AGE_S_MIN)
        horizon_ms = min(log_ms - 1000 * self._retired_s(), max(log_ms, 1000 * now_s) - age_ms)

        def search(raft: RaftGroup) -> int:
            def is_retained(index: int) -> bool:
                ((data, _, term),) = raft.log.read(index, index + 1, 0)
                # A later time is from a wrong clock, and must not keep the log until then.
                return horizon_ms < decode_entry(group, index, term, data).time_ms <= log_ms

            indexes = range(raft.log.first_index, min(last_index, raft.log.last_index))
            return indexes.start + bisect.bisect_left(indexes, True, key=is_retained)

        return log_ms and await asyncio.wrap_future(self.host.run_on(group, search))

    async def sweep_merged(
        self, group: int, index_max: int, read_counters: Mapping[str, int]
    ) -> tuple[int, bool]:
        """Deletes the packs that consolidations up to log index `index_max` have replaced, without
        waiting for their retention, and compacts the log past those consolidations.

        `read_counters` has the oldest revision in use, by repository.

        Returns how many files were removed, and whether there were merged packs at all.
        """
        layout = self.layouts[group]

        def find(index_max: int) -> tuple[list[_Found], int, bool]:
            retired = retired_packs(layout)  # first, so that the state read below has their removal
            query = functools.partial(merged_packs, among=retired)
            merged = self.stores[group].read("reading merges of", query) if retired else {}
            found, cut_at = [], 0
            for digest, merges in merged.items():
                last = max(index for _, _, index in merges)
                is_read = any(read_counters.get(key, at) < at for key, at, _ in merges)
                if last <= index_max and not is_read:
                    files = with_inodes(*reversed(layout.retired_pack_paths(digest)))
                    found.append(_Found("merged pack", frozenset({digest}), files))
                    cut_at = max(cut_at, last)
            return found, cut_at, bool(merged)

        async with self.locks[group]:
            found, cut_at, are_any = await asyncio.to_thread(find, index_max)
        if not found:
            return 0, are_any
        await self.cut_log(group, cut_at)
        async with self.locks[group]:
            # A snapshot in transit delays compaction, and may name what later merges replaced.
            extent = (await asyncio.wrap_future(self.host.extents()))[group]
            found, _, _ = await asyncio.to_thread(find, min(index_max, extent.first_index))
            may_go = found and not await self._is_base_running(group)
            removed = await self._sweep_found(group, found) if may_go else 0
        if removed:
            log.info(
                "merged packs removed early because disk space is low",
                extra=fields(group=group, files=removed),
            )
        return removed, True

    async def compact_log_past(
        self, group: int, digests: set[bytes], pin: int | None = None
    ) -> bool:
        """Compacts the log through the last entry that adds one of the packs, but keeps the entries
        from index `pin` on.

        Returns whether `pin` has kept such an entry.
        """
        named, _ = await self.packs_in_log(group)
        if last := max((named.get(digest, 0) for digest in digests), default=0):
            await self.cut_log(group, min(last + 1, pin or last + 1))
        return pin is not None and pin <= last

    async def release_unneeded(
        self, group: int, digests: set[bytes], named: Mapping[bytes, int], scanned: int
    ) -> set[bytes]:
        """Returns those of `digests` that neither the log nor a snapshot needs, and marks them as
        no longer held by this node, so that their files may be deleted.

        The caller holds the group's lock, and has just asked `packs_in_log`.
        """
        free = digests - named.keys() - self.sent(group)
        found = [_Found("stored", frozenset({one})) for one in free]
        gone = await asyncio.wrap_future(
            self.host.run_on(group, lambda raft: self._release_found(raft, found, set(), scanned))
        )
        return {digest for item in gone for digest in item.digests}

    async def _sweep_found(self, group: int, found: list[_Found]) -> int:
        """Removes the files that neither the log nor a snapshot needs, page by page."""
        layout, store = self.layouts[group], self.stores[group]
        named, scanned = await self.packs_in_log(group)
        kept = named.keys() | self.wanted(group) | self.sent(group)
        found = await asyncio.to_thread(_without, found, kept)
        retired = [one for item in found if item.kind == "retired pack" for one in item.digests]
        check = functools.partial(check_removals, digests=retired)
        await asyncio.to_thread(store.read, "checking removals of", check)

        elsewhere = await asyncio.to_thread(
            store.read,
            "looking for other copies in",
            functools.partial(_with_other_copies, layout, found),
        )

        def release_page(page: list[_Found], scanned: int) -> Awaitable[list[_Found]]:
            return asyncio.wrap_future(
                self.host.run_on(
                    group, lambda raft: self._release_found(raft, page, elsewhere, scanned)
                )
            )

        removed = 0
        for start in range(0, len(found), _PAGE_ITEMS):
            named, scanned = await self.packs_in_log(group, scanned)
            kept.update(named)
            page = await release_page(_without(found[start : start + _PAGE_ITEMS], kept), scanned)
            removed += await asyncio.to_thread(self._remove, layout, page)
        clock = functools.partial(self._aging_time_s, self._times(group)[1])
        return removed + await asyncio.to_thread(sweep_copies, layout.copies, clock)

    # ---- finding unused files; on a thread

    def _aging_time_s(self, began_s: float) -> float:
        """Returns the time by which files age. If the clock is set back during a search, files
        that are still being written would look old by the time of its start."""
        return min(began_s, self.clock())

    def _sweep_uploads(self, layout: GroupLayout, group: int, now_s: float) -> int:
        clock = functools.partial(self._aging_time_s, now_s)
        uploads = sweep_uploads(layout, group, _UPLOAD_AGE_S_MIN, clock)
        return uploads + sweep_copies(layout.copies, clock)

    def _find(
        self, group: int, first_index: int, replaced_ms: int, log_ms: int, now_s: float
    ) -> list[_Found]:
        """Returns the files that the state no longer needs. Also deletes old temporary files.

        Args:
            first_index: the entries before it count as dropped from the log.
            replaced_ms: packs that were replaced before this log time go despite their retention.
            log_ms, now_s: the present, as `_times` returns it.
        """
        layout, store = self.layouts[group], self.stores[group]
        self._sweep_uploads(layout, group, now_s)
        for folder in (layout.retired_pack_folder, *lfs_folders(layout)):
            _finish_removals(folder)

        def staged_s() -> float:
            return self._aging_time_s(now_s) - self.retention.quarantine_s

        staged = _staged(layout.quarantine, staged_s)
        retired = retired_packs(layout)  # first, so that the state read below has their removal
        retention_ms = int(1000 * self._retired_s())

        def query(connection: sqlite3.Connection) -> list[_Found]:
            horizon_ms = retention_horizon_ms(connection, log_ms, retention_ms)
            found = [
                _Found("quarantine", frozenset({digest}), tuple(files))
                for digest, files in staged.items()
                if not _must_stay(connection, digest, horizon_ms)
                or _has_live_copy(connection, layout, digest)  # the staged files are a duplicate
            ]
            removed_ms = max(horizon_ms, replaced_ms)
            kept = kept_removed_packs(connection, removed_ms, first_index) if retired else set()
            for digest in retired - kept:
                if not _must_stay(connection, digest, horizon_ms):
                    pack, index = layout.retired_pack_paths(digest)
                    files = with_inodes(index, pack)
                    found.append(_Found("retired pack", frozenset({digest}), files))
            found += _find_lfs_files(connection, layout, horizon_ms, first_index, staged_s)
            found += _find_damaged(connection, layout, first_index)
            return [*found, *self._find_deleted(connection, group, horizon_ms, first_index)]

        return store.read("looking for what may be swept in", query)

    def _find_deleted(
        self, connection: sqlite3.Connection, group: int, horizon_ms: int, first_index: int
    ) -> Iterator[_Found]:
        """Yields the folders of the repositories that were permanently deleted, or purged."""
        layout, watch = self.layouts[group], self._tombstones[group]
        candidates = watch.begin(connection, horizon_ms, self.stores[group].generation)
        waiting, checked = set[str](), 0
        # Forks have the same packs, and each search may pass all deleted forks.
        has_live_copy = functools.cache(functools.partial(_has_live_copy, connection, layout))
        if candidates is None:
            _finish_removals(layout.retired)
            retired = names_in(layout.retired, ".git")
        else:
            # Apply moves a folder only after its commit.
            waiting.update(
                key for key in candidates if exists(layout.repository(key), on_error=True)
            )
            retired = (key for key in candidates if exists(layout.retired / f"{key}.git"))
        while page := list(itertools.islice(retired, _PAGE_ITEMS)):
            purges, old = (
                purged_among(connection, page),
                set(deleted_before(connection, page, horizon_ms)),
            )
            purged = {key for key, index in purges.items() if index <= first_index}
            # In a pause nothing counts as old, so all candidates must stay on the watch list.
            waiting.update(purges, old if candidates is None else page)
            checked += len(page)
            for key in (
                disposable_repositories(connection, [*old], horizon_ms, first_index) | purged
            ):
                folder = layout.retired / f"{key}.git"
                digests = _digests_in(folder / "objects" / "pack")
                if key in purged:  # the log can read a shared pack from a live fork's folder
                    digests = {one for one in digests if not has_live_copy(one)}
                yield _Found("retired repository", frozenset(digests), folder=folder)
        watch.end(waiting, checked)

    # ---- finding the packs that the log references; on the Raft thread, in small steps

    async def packs_in_log(self, group: int, scanned: int = 0) -> tuple[dict[bytes, int], int]:
        """Finds the packs that the log's entries after index `scanned` refer to.

        Returns the packs that its entries add, each with its last index, and the last index read.
        """
        named: dict[bytes, int] = {}
        loop = asyncio.get_running_loop()
        while True:
            read = functools.partial(_read_log, scanned=scanned, bytes_max=_READ_BYTES)
            records = await asyncio.wrap_future(self.host.run_on(group, read))
            if not records:
                return named, scanned
            named |= await loop.run_in_executor(None, _named_in, records)
            scanned = index_of(records[-1])

    def _release_found(
        self, raft: RaftGroup, found: list[_Found], elsewhere: set[bytes], scanned: int
    ) -> list[_Found]:
        """Checks the log a last time and drops the packs from `DurablePacks`, in one task, so that
        no entry that names such a pack comes between."""
        records = _read_log(raft, scanned, _READ_BYTES)
        if records and index_of(records[-1]) < raft.log.last_index:
            return []  # too much is new; the next sweep tries again
        named = _named_in(records).keys() | self.wanted(raft.group)
        found = _without(found, named)
        for item in found:
            for digest in item.digests - elsewhere:
                self.held.discard(raft.group, digest)
        return found

    # ---- deleting; on a thread

    def _remove(self, layout: GroupLayout, found: Iterable[_Found]) -> int:
        removed = 0
        for item in found:
            count = _remove_folder(item.folder) if item.folder else remove_files(item.files)
            removed += count
            self.metrics.swept_files.labels(item.kind).inc(count)
        for folder in (layout.quarantine, layout.retired, layout.retired_pack_folder):
            if is_dir(folder):
                fsync_dir(folder)
        return removed


def _finish_removals(folder: Path) -> None:
    """Removes what an interrupted sweep has left in a folder."""
    for name in list(names_in(folder, _SWEPT)):
        half = folder / (name + _SWEPT)
        shutil.rmtree(half) if is_dir(half) else half.unlink()


def _find_damaged(
    connection: sqlite3.Connection, layout: GroupLayout, first_index: int
) -> Iterator[_Found]:
    """Yields the damaged copies of purged and erased packs."""
    for copy in matching(layout.damaged, "*-pack-*"):
        repository_id, _, rest = copy.name.partition("-pack-")
        digest = _digest_of(rest[:64])
        is_purged = any(
            i <= first_index for i in purged_among(connection, [repository_id]).values()
        )
        if is_purged or (digest and is_erased(connection, repository_id, digest)):
            yield _Found("retired pack", frozenset(), with_inodes(copy))


def _find_evicted(
    connection: sqlite3.Connection, layout: GroupLayout, repository_id: str, deleted_ms: int
) -> Iterator[_Found]:
    """Yields the remaining files of an evicted repository."""
    if not is_evicted(connection, repository_id):
        return  # it was emptied meanwhile, or the index is damaged

    if exists(folder := layout.retired / f"{repository_id}.git"):
        digests = _digests_in(folder / "objects" / "pack")
        only_here = (one for one in digests if not _has_live_copy(connection, layout, one))
        yield _Found("retired repository", frozenset(only_here), folder=folder)
    packs, oids = unshared_files(connection, repository_id, deleted_ms)
    for digest in packs:
        if files := with_inodes(*reversed(layout.retired_pack_paths(digest))):
            yield _Found("retired pack", frozenset({digest}), files)
    for oid in oids:
        with contextlib.suppress(FileNotFoundError):
            status = (path := layout.lfs_path(oid)).stat()
            if _changed_s(path, status) <= deleted_ms / 1000:  # else it was uploaded again
                yield _Found("LFS file", frozenset({lfs_name(oid)}), ((path, status.st_ino),))


def _find_lfs_files(
    connection: sqlite3.Connection,
    layout: GroupLayout,
    horizon_ms: int,
    first_index: int,
    staged_s: Callable[[], float],
) -> Iterator[_Found]:
    """Yields the LFS files that no repository needs.

    A file that was written after Unix time `staged_s` stays, because its log entry may be yet to
    come. That does not apply if a purge or an erasure has removed it since.
    """
    for folder in lfs_folders(layout):
        oids = list(lfs_oids_in(folder))
        for oid, purged_ms in disposable_lfs_files(
            connection, oids, horizon_ms, first_index
        ).items():
            path = layout.lfs_path(oid)
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                if _changed_s(path, status) <= max(staged_s(), purged_ms / 1000):
                    yield _Found("LFS file", frozenset({lfs_name(oid)}), ((path, status.st_ino),))


def _must_stay(connection: sqlite3.Connection, digest: bytes, horizon_ms: int) -> bool:
    """Whether the sweep must keep a pack that lies outside the repositories' folders.

    The evictor never looks there. So the sweep removes such a pack once the tier has it, even if
    an evicted fork still references it.
    """
    return is_needed(connection, digest, horizon_ms) and not stored_among(connection, [digest])


def _without(found: Iterable[_Found], kept: set[bytes]) -> list[_Found]:
    return [item for item in found if item.digests.isdisjoint(kept)]


def _has_live_copy(connection: sqlite3.Connection, layout: GroupLayout, digest: bytes) -> bool:
    """Whether a live repository uses the pack, and has both of its files in its own folder."""
    holders = pack_holders(connection, digest, deleted_too=False)
    return any(_all_exist(layout.pack_paths(holder, digest)) for holder in holders)


def _with_other_copies(
    layout: GroupLayout, found: Sequence[_Found], connection: sqlite3.Connection
) -> set[bytes]:
    """Returns the found packs that a remaining repository also has, such as a deleted fork."""
    going = {item.folder.stem for item in found if item.folder}
    return {
        digest
        for digest in {digest for item in found for digest in item.digests}
        if any(
            _all_exist(paths(holder, digest))
            for holder in pack_holders(connection, digest)
            if holder not in going
            # The live folder twice, because apply may undelete the repository in between.
            for paths in (layout.pack_paths, layout.deleted_pack_paths, layout.pack_paths)
        )
    }


def _all_exist(paths: Iterable[Path]) -> bool:
    return all(exists(path, on_error=False) for path in paths)


def _read_log(raft: RaftGroup, scanned: int, bytes_max: int) -> list[LogEntry]:
    start = max(scanned + 1, raft.log.first_index)
    return raft.log.read(start, raft.log.last_index + 1, bytes_max)


def _named_in(records: Sequence[LogEntry]) -> dict[bytes, int]:
    """Returns the last log index that adds each pack, by digest. Includes inline packs, which apply
    may be writing right now."""
    named: dict[bytes, int] = {}
    for data, index, _ in records:
        if index > 1 and is_command(data):
            command = decode_command(payload_of(data))
            named.update((need.digest, index) for need in pack_needs(command))
            named.update((pack.digest, index) for pack in inline_packs_of(command))
    return named


def _staged(folder: Path, horizon: Callable[[], float]) -> dict[bytes, list[tuple[Path, int]]]:
    """Returns path and inode of the files of each staged pack that is unchanged since `horizon`.

    A pack without its index counts too, and so does an index without its pack.
    """
    found: dict[bytes, list[tuple[Path, int]]] = {}
    young: set[bytes] = set()
    for path in sorted(folder.iterdir()):  # .idx before .pack
        digest = _digest_of(path.stem)
        if digest is None or path.suffix[1:] not in ("pack", "idx", *DERIVED_KINDS, *FORMER_KINDS):
            continue
        with contextlib.suppress(FileNotFoundError):  # promoted meanwhile
            status = path.stat()
            if _changed_s(path, status) > horizon():
                young.add(digest)
            found.setdefault(digest, []).append((path, status.st_ino))
    return {digest: files for digest, files in found.items() if digest not in young}


def _changed_s(path: Path, status: os.stat_result) -> float:
    """Returns when a file last changed. Touches a file from the future, so that it can age."""
    changed_s = max(status.st_mtime, status.st_ctime)
    if changed_s > time.time() + _UPLOAD_AGE_S_MIN:
        os.utime(path)
    return changed_s


def _digests_in(folder: Path) -> set[bytes]:
    try:
        found = {_digest_of(path.stem.removeprefix("pack-")) for path in folder.iterdir()}
    except FileNotFoundError:  # none was ever pushed, or the repository was undeleted meanwhile
        return set()
    return {digest for digest in found if digest is not None}


def _digest_of(text: str) -> bytes | None:
    with contextlib.suppress(ValueError):
        digest = bytes.fromhex(text)
        return digest if len(digest) == 32 else None
    return None


def with_inodes(*paths: Path) -> tuple[tuple[Path, int], ...]:
    """Returns (path, inode) for the paths that exist, so that a later removal can skip a file that
    was replaced meanwhile.
    """
    found = []
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            found.append((path, path.stat().st_ino))
    return tuple(found)


def remove_files(files: Iterable[tuple[Path, int]]) -> int:
    """Removes each file unless its inode has changed. Returns how many were removed."""
    removed = 0
    for path, inode in files:
        aside = path.with_name(path.name + _SWEPT)
        with contextlib.suppress(FileNotFoundError):
            if path.stat().st_ino != inode:
                continue  # it was staged again since it was found
            os.rename(path, aside)
            if aside.stat().st_ino != inode:
                os.rename(aside, path)  # it was staged again in this moment
                continue
            aside.unlink()
            removed += 1
    return removed


def _remove_folder(folder: Path) -> int:
    aside = folder.with_name(folder.name + _SWEPT)
    with contextlib.suppress(FileNotFoundError):
        os.rename(folder, aside)
        shutil.rmtree(aside)
        return 1
    return 0


def sweep_uploads(
    layout: GroupLayout, group: int, age_s_min: float, clock: Callable[[], float] = time.time
) -> int:
    """Removes temporary files of quarantine older than `age_s_min` seconds; returns how many."""
    removed = 0
    for path in matching(layout.quarantine, "*.tmp"):
        try:
            status = path.stat()
            # By ctime too: a link that apply has just made to an old pack has that pack's mtime.
            if _changed_s(path, status) <= clock() - age_s_min:
                path.unlink()
                removed += 1
        except FileNotFoundError:
            continue  # its writer has renamed or removed it
    if removed:
        log.info("abandoned uploads removed", extra=fields(group=group, files=removed))
    return removed

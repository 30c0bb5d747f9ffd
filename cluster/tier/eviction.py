"""Frees disk space by deleting local files that the tier (an object store) also has.

The least recently used *unit* goes first: all packs of a repository, or one LFS file. A later read
loads it from the tier again. A file is evicted only if all of these rules of DESIGN.md hold:

E1. The state on this disk durably records that the tier has the file.
E2. Neither this node's log nor a snapshot in transit references it.
E3. No request holds a lease on its unit.
E4. This node has just downloaded and verified the tier's copy.
"""

import asyncio
import contextlib
import errno
import functools
import logging
import math
import sqlite3
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from cachetools import TTLCache

from quorepo.cluster.packs.sweep import Sweeper, remove_files, with_inodes
from quorepo.cluster.state.machine.lookups.lfs import lfs_files_page
from quorepo.cluster.state.machine.lookups.tier import stored_among, tier_of
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.tier.cached_disk import LEASE_S, CachedDisk, Unit
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.cold_folders import evict_pack, folder_of, last_uses, pack_sizes
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_folders, lfs_name, lfs_oids_in
from quorepo.storage.disk.presence import is_dir
from quorepo.storage.errors import NO_SPACE, NotFound, QuorepoError, Unavailable
from quorepo.storage.git.protocol.peeled_file import save_peeled_tags
from quorepo.storage.packs.pack_set import describe
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.5
_RETRY_S = 5.0
_UNITS_MAX = 200  # in one round, which reads the journal and syncs the state
_ROUND_BYTES_MAX = 256 * 1024**2  # a round frees nothing until it has read all its copies
_VERIFIED_S = 60.0  # a verified file that could not be evicted is not downloaded again so soon
_VERIFIED_MAX = 100_000
_LISTING_AGE_S_MAX = 600.0
_LISTING_SHARE_MAX = 0.02  # of the time, while nothing can be evicted
_AWAITED_SHARE_MAX = 0.5  # the same while a load waits for space
_SWEEP_INTERVAL_S = 60.0
_REPLACED_KEPT_S = 3600.0  # for readers that began before the replacement
_REPLACED_KEPT_S_MIN = 10.0  # when nothing else can go: a reader's retry is better than a full disk
_TRANSIENT_ERRORS = {*NO_SPACE, errno.EMFILE, errno.ENFILE}  # any other OSError ends the core
_NOTHING_CAN_GO = "its files are in use, or not stored yet, or the log still needs them"

_Sizes = dict[bytes, int]  # of files, by name


class Evictor:
    """Frees disk space by removing the least recently used files that the tier also has.

    It runs in the core's event loop.
    """

    def __init__(
        self, disk: CachedDisk, sweeper: Sweeper, lock: asyncio.Lock, cluster_id: str
    ) -> None:
        """While `lock` is held, the group's log is not compacted and its state is not replaced."""
        self._disk, self._sweeper, self._lock, self._cluster_id = disk, sweeper, lock, cluster_id
        self.problem = ""  # why the last round failed, or freed nothing on a full disk
        self.awaited_bytes = 0  # that loads and writes wait for
        self.promised_bytes = 0  # that earlier downloads had yet to write at a waiter's last check
        self.is_evicting = False  # a round has chosen its files; reading their copies takes time
        self.pauses_apply = False  # to unlink a pack
        self._verified: TTLCache[bytes, None] = TTLCache(_VERIFIED_MAX, _VERIFIED_S, time.monotonic)
        self._is_exhausted = False  # the last round found nothing that could go
        self._queue: list[tuple[float, Unit]] = []  # the least recently used unit last
        self._listed_at = self._swept_at = self._last_resort_at = -math.inf
        self._listing_s = 0.0

    async def run(self) -> None:
        """Evicts files whenever the disk is low on space, until cancelled."""
        disk = self._disk
        # The edge may still hold leases that the core granted before its restart.
        old_leases_end_at = time.monotonic() + LEASE_S
        while True:
            await next_tick(_POLL_INTERVAL_S)
            if time.monotonic() < old_leases_end_at and not (
                self.awaited_bytes or disk.space.low()
            ):
                continue
            try:
                while (lacking := self._lacking_bytes()) > 0:
                    if not await self._round(lacking):
                        break
            except Exception as error:  # the node can serve without evictions, so it keeps running
                if isinstance(error, OSError) and error.errno not in _TRANSIENT_ERRORS:
                    raise
                is_ours = isinstance(error, QuorepoError)
                problem = error.message if isinstance(error, QuorepoError) else "see its log"
                if self.problem != problem:
                    extra = fields(error=str(error))
                    log.warning("nothing can be evicted", extra=extra, exc_info=not is_ours)
                self.problem = problem
                await asyncio.sleep(_RETRY_S)
            else:
                self.problem = _NOTHING_CAN_GO if self._is_exhausted and disk.space.low() else ""

    def is_out_of_space(self) -> bool:
        """Returns whether the disk is low on space, and nothing could be evicted."""
        return self._is_exhausted and self._lacking_bytes() > 0

    def _lacking_bytes(self) -> int:
        awaited = self.awaited_bytes and self.awaited_bytes + self.promised_bytes
        return self._disk.lacking_bytes() + awaited

    async def evict_now(self, repository_id: str) -> core_pb2.CoreEvictResponse:
        """Evicts a repository's packs and LFS files at an operator's request, however recently they
        were used.

        Raises Unavailable.
        """
        asked_at = time.monotonic()
        oids = await self._disk.read(functools.partial(_lfs_oids, repository_id))
        units: list[Unit] = [repository_id, *oids]
        for unit in units:
            self._disk.leases.end(unit, asked_at)
        answer = core_pb2.CoreEvictResponse()
        for start in range(0, len(units), _UNITS_MAX):
            files = await asyncio.to_thread(self._files_of, units[start : start + _UNITS_MAX])
            evicted, why = await self._evict(files)
            answer.evicted_bytes += evicted
            answer.kept_bytes += sum(sum(sizes.values()) for sizes in files.values()) - evicted
            answer.why_kept = answer.why_kept or why
        return answer

    async def _round(self, lacking_bytes: int) -> bool:
        """Sweeps, or evicts one batch. Returns whether another round may free more."""
        disk = self._disk
        now = time.monotonic()
        if not await disk.read(tier_of):
            return False

        if now > self._swept_at + _SWEEP_INTERVAL_S:
            self._swept_at = now
            await self._sweeper.sweep(disk.group, _REPLACED_KEPT_S)
            return True

        await self._refresh_queue(now)
        evicted = 0
        chosen = await disk.disk_threads.read(self._choose, min(lacking_bytes, _ROUND_BYTES_MAX))
        if chosen:
            self.is_evicting = True
            try:
                evicted, _ = await self._evict(chosen)
            finally:
                self.is_evicting = False
            await asyncio.sleep(0.25)  # the free space is measured no more often

        # As a last resort, recently replaced packs are deleted, though a reader may have to retry.
        self._is_exhausted = not (evicted or self._queue)
        if self._is_exhausted and now > self._last_resort_at:
            await self._sweeper.sweep(disk.group, _REPLACED_KEPT_S_MIN)
            ended = time.monotonic()
            self._last_resort_at = ended + max(_RETRY_S, (ended - now) / _LISTING_SHARE_MAX)
        return bool(self._queue)

    async def _refresh_queue(self, now: float) -> None:
        """Lists the candidates for eviction again if the queue is old or empty."""
        if self._queue:
            age_s_max = _LISTING_AGE_S_MAX
        else:
            # The queue may stay empty, so listings get only a share of the time.
            share = _AWAITED_SHARE_MAX if self.awaited_bytes else _LISTING_SHARE_MAX
            age_s_max = self._listing_s / share

        if now - self._listed_at > age_s_max:
            self._queue = await self._disk.disk_threads.read(self._list)
            self._listed_at = time.monotonic()
            self._listing_s = self._listed_at - now

    # ---- choosing the units; on a thread

    def _list(self) -> list[tuple[float, Unit]]:
        layout = self._disk.layout
        uses: list[tuple[float, Unit]] = list(last_uses(layout))
        for oid in (oid for folder in lfs_folders(layout) for oid in lfs_oids_in(folder)):
            with contextlib.suppress(FileNotFoundError):
                uses.append((layout.lfs_path(oid).stat().st_mtime, oid))
        return sorted(uses, key=lambda use: -use[0])

    def _choose(self, lacking_bytes: int) -> dict[Unit, _Sizes]:
        """Picks the next units to evict: those with stored files and no use since the listing."""
        chosen: dict[Unit, _Sizes] = {}
        while self._queue and lacking_bytes > 0 and len(chosen) < _UNITS_MAX:
            listed_s, unit = self._queue.pop()
            with contextlib.suppress(FileNotFoundError):  # a deleted repository has no mark
                if self._disk.last_use_path(unit).stat().st_mtime > listed_s:
                    continue
            sizes = {} if self._disk.leases.is_used(unit) else self._files_of([unit])[unit]
            if stored := self._disk.reader.read(functools.partial(stored_among, names=sizes)):
                chosen[unit] = sizes
                lacking_bytes -= sum(sizes[file.digest] for file in stored)
        return chosen

    def _files_of(self, units: Sequence[Unit]) -> dict[Unit, _Sizes]:
        layout = self._disk.layout
        files: dict[Unit, _Sizes] = {unit: {} for unit in units}
        for unit in units:
            with contextlib.suppress(FileNotFoundError):
                if isinstance(unit, str):
                    files[unit] = pack_sizes(folder_of(layout, unit))
                else:
                    files[unit] = {lfs_name(unit): layout.lfs_path(unit).stat().st_size}
        return files

    # ---- checking the rules, and deleting

    async def _evict(self, units: Mapping[Unit, _Sizes]) -> tuple[int, str]:
        """Evicts the units' files where that is safe. Returns the bytes, and why a file stayed."""
        disk, why = self._disk, ""
        owners = {name: unit for unit, sizes in units.items() for name in sizes}
        names = set(owners)

        def evict_only(going: set[bytes], otherwise: str) -> None:
            """Drops all other candidates, and notes the first reason for which a file stays."""
            nonlocal why
            why = why or (otherwise if names - going else "")
            names.intersection_update(going)

        stored = await disk.read(functools.partial(stored_among, names=names))
        evict_only({file.digest for file in stored}, "a file is not stored yet")
        if not names:
            return 0, why
        evict_only(
            await self._verify_in_tier(stored, owners), "the store has no sound copy of a file"
        )
        for unit in {owners[name] for name in names}:
            if isinstance(unit, str):
                await disk.disk_threads.read(prepare_listings, disk.reader, disk.layout, unit)
        await self._sweeper.compact_log_past(disk.group, names)
        async with self._lock, contextlib.AsyncExitStack() as stack:
            # Read again: the tier may have released a file, and compaction may have dropped the
            # entry that pushed it again. This disk's copy would then not be stored.
            stored = await disk.read(functools.partial(stored_among, names=names))
            evict_only({file.digest for file in stored}, "a file is not stored yet")
            await asyncio.to_thread(disk.sync_state)  # E1
            journal = await self._sweeper.packs_in_log(disk.group)
            # Only now, because a long journal takes seconds, and leases wait for this lock.
            await stack.enter_async_context(disk.evicting)
            idle = {unit: sizes for unit, sizes in units.items() if not disk.leases.is_used(unit)}
            disk.going.update(idle)
            stack.callback(disk.going.clear)
            evict_only({name for sizes in idle.values() for name in sizes}, "it is in use")  # E3
            paths = [disk.layout.lfs_path(unit) for unit in idle if isinstance(unit, bytes)]
            inodes = dict(await asyncio.to_thread(with_inodes, *paths))
            why_named = "the log still needs a file, for the backup or for a lagging node"
            unneeded = await self._sweeper.release_unneeded(disk.group, names, *journal)  # E2
            evict_only(unneeded, why_named)
            evicted = await disk.disk_threads.write(self._unlink, idle, names, inodes)
        for name in names:
            self._verified.pop(name, None)
        return evicted, why

    async def _verify_in_tier(
        self, files: Sequence[log_pb2.PackAddition], owners: Mapping[bytes, Unit]
    ) -> set[bytes]:
        """Returns the files that are intact in the tier (rule E4); uploads bad ones again first."""
        disk, stores = self._disk, self._disk.stores
        if (tier := await disk.read(tier_of)) is None:
            raise Unavailable("the tier is not enabled")
        await disk.check_threads.read(stores.check, tier.tier_id, self._cluster_id)
        await disk.check_threads.read(stores.note_position, self._cluster_id, tier)
        unread = {file.digest for file in files if file.digest not in self._verified}

        def verify(file: log_pb2.PackAddition) -> bool:
            is_sound = stores.has_copy(file, read=file.digest in unread)
            return is_sound or stores.heal(file, self._paths(owners, file.digest))

        checks = [asyncio.create_task(disk.check_threads.read(verify, one)) for one in files]
        try:
            seen = await asyncio.gather(*checks)
        finally:  # after a failure, thousands of checks would each wait for the store's timeout
            for check in checks:
                check.cancel()
        sound = {file.digest for file, is_seen in zip(files, seen, strict=True) if is_seen}
        self._verified.update(dict.fromkeys(sound & unread))
        return sound

    def _paths(self, owners: Mapping[bytes, Unit], name: bytes) -> Sequence[Path]:
        layout, unit = self._disk.layout, owners[name]
        if isinstance(unit, bytes):
            return [layout.lfs_path(unit)]
        is_living = is_dir(layout.repository(unit))
        return (layout.pack_paths if is_living else layout.deleted_pack_paths)(unit, name)

    def _unlink(
        self, units: Mapping[Unit, _Sizes], names: set[bytes], inodes: Mapping[Path, int]
    ) -> int:
        """Deletes the units' files that are among `names`, and returns the freed bytes."""
        disk, total = self._disk, 0
        for unit, sizes in units.items():
            going = [n for n in sizes if n in names and self._unlink_file(unit, n, inodes)]
            if not going:
                continue
            size = sum(sizes[name] for name in going)
            disk.metrics.tier_evictions.inc()
            disk.metrics.tier_evicted_bytes.inc(size)
            total += size
        if total:
            log.info("evicted", extra=fields(units=len(units), bytes=total))
        return total

    def _unlink_file(self, unit: Unit, name: bytes, inodes: Mapping[Path, int]) -> bool:
        """Deletes a file, unless it is back in `DurablePacks`; returns whether it is gone."""
        disk = self._disk
        # All writes wait while apply pauses, so it resumes before `opened` frees the pack's blocks.
        with contextlib.ExitStack() as opened, contextlib.ExitStack() as pause:
            if isinstance(unit, str):
                pause.enter_context(disk.between_batches(unit))
                self.pauses_apply = True
                pause.callback(setattr, self, "pauses_apply", False)
            if disk.held.has(disk.group, name):
                return False
            if isinstance(unit, str):
                evict_pack(folder_of(disk.layout, unit), name, opened)
            elif (path := disk.layout.lfs_path(unit)) in inodes:
                remove_files([(path, inodes[path])])
        return True


def prepare_listings(reader: StateReader, layout: GroupLayout, repository_id: str) -> None:
    """Caches peeled tags, so that listing refs needs no evicted pack. Without the cache the first
    listing loads the packs, so a failure here stops no eviction. Blocks."""
    try:
        found = reader.snapshot(repository_id)
        digests, object_format = [row.digest for row in found.packs], found.repository.object_format
        save_peeled_tags(describe(layout, repository_id, digests, object_format), found.refs)
    except NotFound:
        return  # deleted
    except OSError as error:
        log.warning(
            "could not cache peeled tags", extra=fields(repository=repository_id, error=error)
        )


def _lfs_oids(repository_id: str, connection: sqlite3.Connection) -> list[bytes]:
    oids: list[bytes] = []
    while page := lfs_files_page(connection, repository_id, oids[-1] if oids else b""):
        oids += [row.oid for row in page]
    return oids

"""Downloads evicted files back to the disk, and protects them from eviction for a time with a lease
(DESIGN.md, rules L1 to L3).

A pack is linked from a repository that has it. Otherwise a file comes from the tier, and if that
fails from the archive or a peer. A file that is not stored is the business of the repair.
"""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import logging
import shutil
import sqlite3
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from pathlib import Path

from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.interface import PackNeed
from quorepo.cluster.state.machine.lookups.pack_table import has_pack, pack_holders
from quorepo.cluster.state.machine.lookups.tier import stored_among, tier_of
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.tier.cached_disk import BadCopy, CachedDisk, StoreFails, Unit
from quorepo.cluster.tier.eviction import Evictor
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.inventory import is_stored
from quorepo.storage.disk.layout import ensure_repository, promote_pack, retire_packs
from quorepo.storage.disk.lfs_files import install_lfs_files, lfs_file_exists, lfs_name, lfs_oid
from quorepo.storage.disk.links import CopyFailed
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.errors import QuorepoError, StorageFull, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import cancel_and_wait
from quorepo.storage.workers.shares import Slots

log = logging.getLogger(__name__)

_ANSWER_S = 0.25  # after a second of silence, the edge reads local files without a lease
_DOWNLOADS_MAX = 13  # with the reserve for other repositories, as many as the store has threads
_SPACE_WAIT_S = 40.0  # longer than a lease
_WRITE_WAIT_S = 15.0  # longer than the lease on a short disk
_SPACE_POLL_S = 0.1
_HOLDERS_MAX = 100  # that are asked for a link: a cold repository may have 100,000 cold forks
_FIRST_USE_AGE_S = 86_400.0  # a unit that was used once goes before those of the last day
_PRUNE_LEASES = 20  # a checked prune waits so many leases for the slowest replica
_FOLDER = "load-{}"  # in quarantine
_LOST = "neither the store, a backup nor a reachable node has a sound copy"


@dataclasses.dataclass(slots=True)
class _Load:
    """One request to bring evicted files back to this disk, and its progress."""

    repository_id: str
    digests: tuple[bytes, ...]
    lfs_oids: tuple[bytes, ...]
    is_whole: bool = True  # also the repository's packs that `digests` leaves out
    total_bytes: int = 0
    done_bytes: int = 0
    folders: set[Path] = dataclasses.field(default_factory=set)  # of the downloads in progress
    lost: list[bytes] = dataclasses.field(default_factory=list)  # every copy was bad

    @property
    def units(self) -> Sequence[Unit]:
        return self.lfs_oids or (self.repository_id,)

    def loaded_bytes(self) -> int:
        return min(self.done_bytes + _bytes_in(self.folders), self.total_bytes)


class Loader:
    """Brings evicted packs and LFS files back to this disk, and protects them from eviction while
    they are used.

    It runs in the core's event loop.
    """

    def __init__(
        self,
        disk: CachedDisk,
        evictor: Evictor,
        packs: PackReceiver,
        sources: Callable[[int, str], Sequence[PeerAddress]],
    ) -> None:
        self._disk, self._evictor, self._packs, self._sources = disk, evictor, packs, sources
        self._running: dict[object, tuple[_Load, asyncio.Task[core_pb2.LoadResponse]]] = {}
        self._arriving: dict[bytes, asyncio.Event] = {}  # by name: forks share one download
        self._healing: set[asyncio.Task[None]] = set()
        self._downloads = Slots(_DOWNLOADS_MAX)
        self._coming_bytes = 0
        self._folders: set[Path] = set()  # of all downloads in progress
        # These folders belong to a core that died.
        for folder in matching(disk.layout.quarantine, _FOLDER.format("*"), on_error=()):
            shutil.rmtree(folder)

    async def answer(self, request: core_pb2.LoadRequest) -> core_pb2.LoadResponse:
        """Handles a Load request: starts or joins the download of evicted files, and returns its
        result or progress.

        For a request with `room_bytes`, it only waits for evictions.
        """
        if request.room_bytes:
            await self.reclaim_space(request.room_bytes)
            return core_pb2.LoadResponse()
        key = request.repository_id, tuple(request.digests), tuple(request.lfs_oids)
        if key not in self._running:
            load = _Load(*key)
            self._running[key] = load, asyncio.create_task(self._lease(load))
        load, task = self._running[key]
        if not task.done():
            await asyncio.wait([task], timeout=_ANSWER_S)
        if task.done():
            return task.result()
        return core_pb2.LoadResponse(
            loaded_bytes=load.loaded_bytes(),
            total_bytes=load.total_bytes,
            awaits_eviction=not self._disk.going.isdisjoint(load.units),
        )

    def renew(self, request: core_pb2.RenewLeasesRequest) -> core_pb2.RenewLeasesResponse:
        """Extends the protection from eviction of the repositories and LFS files in use, and
        reports those whose protection has already lapsed.
        """
        disk, seconds = self._disk, self._disk.lease_s()
        units: list[Unit] = [*request.repository_ids, *request.lfs_oids]
        lost = {unit for unit in units if not disk.leases.is_valid(unit, disk.generation)}
        disk.leases.grant(set(units) - lost, seconds, disk.generation)
        if new := disk.leases.begin_uses(set(units) - lost):
            disk.disk_threads.soon(functools.partial(disk.note_use, new, time.time()))
        return core_pb2.RenewLeasesResponse(
            lease_ms=int(1000 * seconds),
            lost_repository_ids=[unit for unit in lost if isinstance(unit, str)],
            lost_lfs_oids=[unit for unit in lost if isinstance(unit, bytes)],
        )

    @contextlib.asynccontextmanager
    async def for_check(
        self, repository_id: str, digests: Sequence[bytes], *, is_whole: bool, may_load: bool
    ) -> AsyncIterator[bool]:
        """Protects packs from eviction while the result of a consolidation or prune is verified,
        and yields whether all of them are on this disk.

        With `may_load`, it first downloads the missing ones. See `ColdPacks`.

        A whole repository stays leased afterwards, because the gate checks a prune again for the
        revision of its entry.
        """
        disk, generation = self._disk, self._disk.generation
        load = _Load(repository_id, tuple(digests), (), is_whole)
        with disk.leases.pinned(load.units):
            if not may_load:
                yield not await self._lacking(load)
                return
            try:
                await self._load(load)
            except StorageFull as error:  # no verdict on the replacement
                raise Unavailable(error.message) from error
            yield True
            if is_whole:
                disk.leases.grant(load.units, _PRUNE_LEASES * disk.lease_s(), generation)

    async def stage(self, name: bytes) -> bool:
        """Downloads an intact copy from the tier or the archive into quarantine, to replace a file
        that the scrub found damaged.

        Returns False if the file is not stored. Raises Unavailable, StorageFull.
        """
        disk = self._disk
        tier, files = await disk.read(lambda state: (tier_of(state), stored_among(state, [name])))
        if tier is None or not files:
            return False
        load, write = _Load("", (), ()), disk.store_threads.write
        async with self._space_for(_size(files[0])):
            try:
                from_tier = functools.partial(disk.stores.download, tier.tier_id)
                await write(self._download, load, files[0], from_tier, self._quarantine)
            except StoreFails as failure:
                from_backup = disk.stores.download_backup
                try:
                    await write(self._download, load, files[0], from_backup, self._quarantine)
                except StoreFails as error:
                    raise failure from error
        return True

    async def await_space(self, size: int) -> None:
        """Waits until the disk has `size` bytes free, evicting files if needed.

        Raises Unavailable.
        """
        async with self._space_for(size):
            return

    async def reclaim_space(self, size: int) -> None:
        """Waits briefly for eviction to free `size` bytes of disk space, and returns even if it
        does not.

        The caller checks the disk again.
        """
        with contextlib.suppress(Unavailable):
            tier = await self._disk.read(tier_of)
            if tier is not None and not self._evictor.problem:
                async with self._space_for(size, _WRITE_WAIT_S):
                    return

    async def close(self) -> None:
        """Cancels the running downloads, and the repairs of the tier's copies."""
        await cancel_and_wait(*(task for _, task in self._running.values()), *self._healing)

    async def _lease(self, load: _Load) -> core_pb2.LoadResponse:
        disk, generation = self._disk, self._disk.generation
        try:
            with disk.leases.pinned(load.units):
                await self._load(load)
                used_s = time.time() - (_FIRST_USE_AGE_S if load.total_bytes else 0)
                await asyncio.to_thread(disk.note_use, disk.leases.begin_uses(load.units), used_s)
                disk.leases.grant(load.units, seconds := disk.lease_s(), generation)
        except QuorepoError as error:  # L3
            problem = _LOST if load.lost else error.message
            return core_pb2.LoadResponse(problem=problem, lost_names=load.lost)
        finally:
            del self._running[load.repository_id, load.digests, load.lfs_oids]
        size = load.total_bytes
        return core_pb2.LoadResponse(
            lease_ms=int(1000 * seconds), loaded_bytes=size, total_bytes=size
        )

    async def _load(self, load: _Load) -> None:
        """Loads the files that this disk lacks, in parallel. The caller has pinned the units."""
        disk, began = self._disk, time.monotonic()
        files = await self._lacking(load)
        if not files:
            return
        load.total_bytes = sum(map(_size, files))
        ends = await asyncio.gather(
            *(self._bring(load, one) for one in files), return_exceptions=True
        )
        failure = next((end for end in ends if end is not None), None)
        seconds = time.monotonic() - began
        disk.metrics.tier_loads.labels("failed" if failure else "loaded").inc()
        disk.metrics.tier_load_seconds.inc(seconds)
        details = {"repository": load.repository_id, "bytes": load.total_bytes}
        if failure is None:
            log.info("loaded", extra=fields(**details, files=len(files), seconds=round(seconds, 3)))
            return
        log.warning("could not load evicted files", extra=fields(**details, error=str(failure)))
        raise failure

    async def _lacking(self, load: _Load) -> list[log_pb2.PackAddition]:
        if not self._disk.going.isdisjoint(load.units):
            async with self._disk.evicting:
                pass  # an eviction that saw no lease ends first
        return await self._disk.read(functools.partial(self._absent, load))

    def _absent(self, load: _Load, connection: sqlite3.Connection) -> list[log_pb2.PackAddition]:
        disk, layout, repository_id = self._disk, self._disk.layout, load.repository_id
        if load.lfs_oids:
            return [
                file
                for file in stored_among(connection, map(lfs_name, set(load.lfs_oids)))
                if not lfs_file_exists(layout, file.digest[1:], file.pack_bytes)
            ]
        check_rows(connection, "packs", repository_id)
        query = "SELECT digest FROM packs WHERE repository_id = ?"
        live = {row[0] for row in connection.execute(query, (repository_id,))}
        absent = []
        for file in stored_among(connection, {*load.digests, *(live if load.is_whole else ())}):
            if is_stored(layout.repositories, repository_id, file.digest):
                disk.held.add(disk.group, file.digest)  # a fork's eviction may have dropped it
            elif file.digest in live or not exists(
                layout.retired_pack_paths(file.digest)[1], on_error=False
            ):
                absent.append(file)
        return absent

    async def _bring(self, load: _Load, file: log_pb2.PackAddition) -> None:
        while other := self._arriving.get(file.digest):
            await other.wait()
        self._arriving[file.digest] = arrived = asyncio.Event()
        try:
            if not await self._disk.disk_threads.write(self._place, load, file, None):
                async with self._space_for(_size(file)), self._downloads.slot(load.repository_id):
                    await self._fetch(load, file)
            load.done_bytes += _size(file)
        finally:
            del self._arriving[file.digest]
            arrived.set()

    @contextlib.asynccontextmanager
    async def _space_for(self, size: int, wait_s: float = 0.0) -> AsyncIterator[None]:
        """Waits for evictions rather than touch the reserve: for `wait_s`, or while they
        continue."""
        space, deadline = self._disk.space, time.monotonic() + (wait_s or _SPACE_WAIT_S)
        space.drop_measurement()  # the writer may have measured later than this process
        while not self._fits(size):
            if self._evictor.is_evicting and not (wait_s or self._evictor.problem):
                deadline = time.monotonic() + _SPACE_WAIT_S
            if time.monotonic() > deadline or size > space.total_bytes() - space.reserve_bytes:
                raise Unavailable("this node has no disk space for it, even after evictions")
            self._evictor.awaited_bytes += size
            try:
                await asyncio.sleep(_SPACE_POLL_S)
            finally:
                self._evictor.awaited_bytes -= size
        self._coming_bytes += size
        try:
            yield
        finally:
            self._coming_bytes -= size

    def _fits(self, size: int) -> bool:
        space = self._disk.space
        usable_bytes = space.free_bytes() - space.reserve_bytes
        promised = self._coming_bytes
        # The written part of a download has left the free space already.
        if usable_bytes < promised + size:
            promised = max(0, promised - _bytes_in(self._folders))
        self._evictor.promised_bytes = promised
        return not space.low() and usable_bytes >= promised + size

    async def _fetch(self, load: _Load, file: log_pb2.PackAddition) -> None:
        disk = self._disk
        tier = await disk.read(tier_of)
        tier_id = tier.tier_id if tier else b""
        try:
            from_tier = functools.partial(disk.stores.download, tier_id)
            await disk.store_threads.write(self._download, load, file, from_tier)
            source = "tier"
        except StoreFails as failure:
            source = await self._fetch_elsewhere(load, file, failure)
            if isinstance(failure, BadCopy):
                self._healing.add(task := asyncio.create_task(self._heal(load, file)))
                task.add_done_callback(self._healing.discard)
        disk.metrics.tier_loaded_bytes.labels(source).inc(_size(file))

    async def _fetch_elsewhere(
        self, load: _Load, file: log_pb2.PackAddition, failure: StoreFails
    ) -> str:
        disk = self._disk
        try:
            await disk.store_threads.write(self._download, load, file, disk.stores.download_backup)
            return "backup"
        except StoreFails as error:  # the tier's failure is the cause that counts
            are_both_bad = isinstance(failure, BadCopy) and isinstance(error, BadCopy)
        need = PackNeed(
            load.repository_id, file.digest, file.index_digest, file.pack_bytes, file.index_bytes
        )
        disk.held.discard(disk.group, file.digest)
        try:
            await self._packs.fetch(self._sources(disk.group, ""), pack_header(disk.group, need))
        except StorageFull:
            raise
        except QuorepoError as error:  # also a peer's damaged copy
            if are_both_bad:
                load.lost.append(file.digest)
            raise failure from error
        if not await disk.disk_threads.write(self._place, load, file, None):
            raise failure
        return "peer"

    async def _heal(self, load: _Load, file: log_pb2.PackAddition) -> None:
        disk, oid = self._disk, lfs_oid(file.digest)
        layout = disk.layout
        paths = (
            [layout.lfs_path(oid)] if oid else layout.pack_paths(load.repository_id, file.digest)
        )
        try:
            with disk.leases.pinned(load.units):
                await disk.store_threads.read(disk.stores.heal, file, paths)
        except QuorepoError as error:
            log.warning(
                "could not repair a file in the tier",
                extra=fields(file=file.digest, error=str(error)),
            )

    # ---- on a thread

    def _download(
        self,
        load: _Load,
        file: log_pb2.PackAddition,
        download: Callable[[log_pb2.PackAddition, Sequence[Path]], None],
        place: Callable[[_Load, log_pb2.PackAddition, Path], bool] | None = None,
    ) -> None:
        layout = self._disk.layout
        folder = layout.quarantine / _FOLDER.format(uuid.uuid4().hex)
        folder.mkdir(mode=0o700)
        load.folders.add(folder)
        self._folders.add(folder)
        try:
            if oid := lfs_oid(file.digest):
                download(file, [folder / "lfs"])
                install_lfs_files(layout, {oid: folder / "lfs"})
            else:
                targets = [folder / path.name for path in layout.quarantine_paths(file.digest)]
                download(file, targets)
                failpoint("tier.load.before_fsync")
                fsync_paths(targets)  # L1
            if not (place or self._place)(load, file, folder):
                raise Unavailable("its files were removed while they were loaded")
        finally:
            load.folders.discard(folder)
            self._folders.discard(folder)
            shutil.rmtree(folder)

    def _quarantine(self, _: _Load, file: log_pb2.PackAddition, downloaded: Path) -> bool:
        disk = self._disk
        for path in sorted(downloaded.iterdir(), reverse=True):  # the index after its pack
            path.rename(disk.layout.quarantine / path.name)
        fsync_paths([disk.layout.quarantine])
        disk.held.add(disk.group, file.digest)
        return True

    def _place(self, load: _Load, file: log_pb2.PackAddition, downloaded: Path | None) -> bool:
        """Gives the repository a file that is on this disk; False if it is not."""
        disk, layout, digest = self._disk, self._disk.layout, file.digest
        if oid := lfs_oid(digest):
            is_here = lfs_file_exists(layout, oid, file.pack_bytes)
        else:
            holders = [] if downloaded else disk.reader.read(lambda c: self._holders(c, digest))
            is_here = bool(downloaded or holders) or any(
                exists(paths(digest)[1], on_error=False)
                for paths in (layout.quarantine_paths, layout.retired_pack_paths)
            )
            is_here = is_here and self._promote(load.repository_id, digest, downloaded, holders)
        if is_here:
            disk.held.add(disk.group, digest)
        return is_here

    def _holders(self, connection: sqlite3.Connection, digest: bytes) -> list[str]:
        layout = self._disk.layout
        return [
            holder
            for holder in itertools.islice(pack_holders(connection, digest), _HOLDERS_MAX)
            if any(
                is_stored(root, holder, digest) for root in (layout.repositories, layout.retired)
            )
        ]

    def _promote(
        self, repository_id: str, digest: bytes, downloaded: Path | None, holders: Sequence[str]
    ) -> bool:
        layout = self._disk.layout

        def place(connection: sqlite3.Connection) -> tuple[int, bool, bool] | None:
            check_rows(connection, "repositories", repository_id)
            row = connection.execute(
                "SELECT object_format, deleted_ms FROM repositories WHERE repository_id = ?",
                (repository_id,),
            ).fetchone()
            return row and (row[0], row[1] is not None, has_pack(connection, repository_id, digest))

        with self._disk.between_batches(repository_id):
            if (found := self._disk.reader.read(place)) is None:
                return False
            number, deleted, is_live = found
            ensure_repository(
                layout, repository_id, ObjectFormat.from_number(number), deleted=deleted
            )
            for path in sorted(downloaded.iterdir(), reverse=True) if downloaded else ():
                path.rename(layout.quarantine / path.name)  # the index after its pack
            try:
                promote_pack(layout, repository_id, digest, holders, deleted=deleted)
            except FileNotFoundError, CopyFailed:  # evicted or swept meanwhile, or unreadable
                return False
            if not is_live and not deleted:  # the caller's view is older than a replacement
                retire_packs(layout, [(repository_id, digest)])
        return True


def _bytes_in(folders: Collection[Path]) -> int:
    total = 0
    for folder in list(folders):
        with contextlib.suppress(FileNotFoundError):
            total += sum(path.stat().st_size for path in folder.iterdir())
    return total


def _size(file: log_pb2.PackAddition) -> int:
    return file.pack_bytes + file.index_bytes

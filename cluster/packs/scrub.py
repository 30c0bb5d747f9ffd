"""Verifies all stored packs against their SHA-256 digests in the background, and replaces a damaged
one with a good copy from this disk or another node.

A pack that a reader failed on is checked within seconds.

Owns the record of the running and of the last pass. A damaged file is moved to
groups/<group>/damaged/ for diagnosis; it stays in its place until a good copy is here, since most
of it may be readable. pack_repair.py handles missing files, and is triggered at the end of a pass.
An LFS file counts as a pack, but its damaged bytes are not kept: they may be gigabytes.
An evicted pack is left out, and is not loaded.
Reads and hashes on threads; must not hold up the event loop.
"""

import asyncio
import contextlib
import dataclasses
import errno
import functools
import hashlib
import itertools
import logging
import os
import sqlite3
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.pack_repair import PackRepair
from quorepo.cluster.packs.rate_limit import RateLimit, ScanPace
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.packs.transfers import SMALL_BYTES_MAX
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.state.lookups.stored_files import must_hold, outside_tier, stored_page
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.cluster.state.machine.lookups.tier import stored_among
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.inventory import is_stored, pack_folder
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, fsync_file, write_durably
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.disk.links import CopyFailed, link_or_copy
from quorepo.storage.disk.presence import exists, is_dir
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.disk.unreadable_packs import (
    expire_open_files,
    take_unreadable,
    unmapped_marker,
)
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_READ_BYTES = 4 * 1024 * 1024
_BATCH_PACKS = 64  # in one call to a thread
_FAULTS_MAX = 1000  # in a report
_SUSPECTS_INTERVAL_S = 5.0  # between two checks for packs that could not be read
# A suspect is checked again after twenty times as long as its check took, within these limits.
_SUSPECT_AGAIN_S_MIN, _SUSPECT_AGAIN_S_MAX = 10.0, 600.0
_SUSPECT_PAUSE_FACTOR = 20
_SAVE_INTERVAL_S = 2.0  # of the position of a pass
_HEALED = ".healed.tmp"
_HEALING = "healing"  # in damaged/: a pack is known to be damaged and was not healed yet


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class Scrubber:
    """Re-reads stored packs to verify their digests, and replaces damaged ones from other nodes.

    Runs in the core's event loop.
    """

    node: str
    host: RaftHost
    layouts: Mapping[int, GroupLayout]
    held: DurablePacks
    packs: PackReceiver
    files: FileThreads
    repair: PackRepair
    sources: Callable[[int, str], Sequence[PeerAddress]]
    # Fetches a file from the tier or the backup as from a peer, and returns False if it is not
    # stored. None without a tier.
    from_store: Callable[[bytes], Awaitable[bool]] | None
    schedule: Schedule
    bytes_per_s: int  # 0: no limit
    metrics: ClusterMetrics

    def __post_init__(self) -> None:
        self._readers = {group: StateReader(layout) for group, layout in self.layouts.items()}
        self._is_resumed = False  # the running pass skips what it checked before a restart
        self._pace = RateLimit(self.bytes_per_s)
        for group, kind in itertools.product(self.layouts, ("missing", "damaged")):
            self.metrics.scrub_faults.labels(group, kind)  # an alert sees no increase from nothing
        self._asked = asyncio.Event()
        self._suspects_checked_s = 0.0  # all of the monotonic clock
        self._suspects: dict[tuple[int, bytes], float] = {}  # by group and digest: the last pause
        self._not_before_s: dict[tuple[int, bytes], float] = {}
        # By inode and time of change. A pass reads a file that forks share only once.
        self._shared_digests: dict[tuple[int, int], bytes] = {}
        # By group and digest, for as long: the repository with a good copy; None if there is none.
        self._good_holders: dict[tuple[int, bytes], PackLocation | None] = {}
        self._sound: set[PackLocation] = set()  # of the batch that was read ahead
        self._is_awaited = False  # somebody has asked for the running pass
        self._report = core_pb2.CoreNodeVerification(node=self.node)

    async def verify(self, request: core_pb2.CoreVerifyRequest) -> core_pb2.CoreNodeVerification:
        """Reports the progress of the scrub; if the request sets `start`, first begins a scrub of
        all packs, unless a full one is running.

        Returns a copy, so that the caller's additions do not appear in the next answer.
        """
        self._is_awaited |= request.start
        if request.start and (self._is_resumed or not self._report.running):
            self._begin()
            self._asked.set()
        answer = core_pb2.CoreNodeVerification()
        answer.CopyFrom(self._report)
        return answer

    def count_damaged(self, group: int) -> int:
        """Returns the number of damaged packs and LFS files for which no good copy was found."""
        left = (one for one in self._report.faults if one.kind == "damaged" and not one.healed)
        return len({one.digest for one in left if one.group == group})

    async def run(self) -> None:
        """Scrubs at each interval and on request, forever; checks suspect packs in between."""
        if await self._in_thread(self._was_interrupted):
            self._asked.set()
        try:
            schedule = self.schedule
            finished_s = await self._in_thread(lambda: schedule.record.finished_s)
            self.metrics.scrub_finished.set(finished_s)
            not_before = time.monotonic() + schedule.start_delay_s
            while True:
                is_due = time.monotonic() >= not_before and await self._in_thread(schedule.is_due)
                if not is_due and not self._asked.is_set():
                    await self._check_suspects()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(min(schedule.poll_s, _SUSPECTS_INTERVAL_S)):
                            await self._asked.wait()
                    continue
                position = "" if self._asked.is_set() else schedule.record.position
                self._asked.clear()
                if not self._report.running:
                    self._begin()
                await self._pass(position)
        finally:
            for reader in self._readers.values():
                reader.close()

    def _was_interrupted(self) -> bool:
        """Whether a repair failed or a crash interrupted it, so that the damage is still there."""
        return any(
            exists(layout.damaged / _HEALING, on_error=True) for layout in self.layouts.values()
        )

    # ---- one pass

    def _begin(self) -> None:
        last, self._is_resumed = self._report, False
        self._report = core_pb2.CoreNodeVerification(
            node=last.node, running=True, passes=last.passes, finished_ms=last.finished_ms
        )

    async def _pass(self, position: str) -> None:
        """Checks the files after `position`, or all if that is empty."""
        report = self._report
        self._is_resumed = bool(position)
        first_group, after = _parse_position(position)
        await self._in_thread(self.schedule.start)
        self._forget_checks()

        totals = await self._count_packs(report, first_group)
        unchecked = set(self.layouts)
        for group, (packs_left, bytes_left) in totals.items():
            with _skipping("the scrub could not verify a group's packs", group):
                start = after if group == first_group else None
                await self._check_group(report, group, start, packs_left, bytes_left)
                unchecked.remove(group)
        if report is not self._report:
            return  # a request for a full pass has replaced this resumed one

        await self._fetch_missing(report)
        left = await self._count_faults_left(report)
        if self._is_awaited:  # the pass has read neither cached answers nor derived files
            for layout in self.layouts.values():
                await self._in_thread(_expire_if_possible, layout)

        await self._in_thread(self.schedule.finish)
        self.metrics.scrub_finished.set(time.time())
        if not position and not unchecked:  # `cluster verify` takes the count as its proof
            report.passes += 1
        report.finished_ms = time.time_ns() // 1_000_000
        report.running = False
        self._is_awaited = False

        level = logging.WARNING if report.faults else logging.INFO
        log.log(
            level,
            "packs verified",
            extra=fields(packs=report.packs_checked, faults=len(report.faults), left=left),
        )

    def _forget_checks(self) -> None:
        self._shared_digests.clear()
        self._good_holders.clear()

    async def _count_packs(
        self, report: core_pb2.CoreNodeVerification, first_group: int
    ) -> dict[int, tuple[int, int]]:
        """Returns each group's number of packs and bytes, and adds them to the report's totals."""
        totals: dict[int, tuple[int, int]] = {}
        for group in sorted(one for one in self.layouts if one >= first_group):
            with _skipping("the scrub could not verify a group's packs", group):
                count = size = 0
                async for one in self._locations(group, reads_ahead=False):
                    await self._check_suspects()
                    count += 1
                    size += one.pack_bytes + one.index_bytes
                totals[group] = count, size
                report.packs_total += count
                report.bytes_total += size
        return totals

    async def _check_group(
        self,
        report: core_pb2.CoreNodeVerification,
        group: int,
        after: PackLocation | None,
        packs_left: int,
        bytes_left: int,
    ) -> None:
        """Checks a group's packs. Corrects the totals if they differ from the expected counts."""
        save_at = 0.0
        async for location in self._locations(group, after=after):
            if report is not self._report:
                return  # a request for a full pass has replaced this resumed one
            await self._check_suspects()
            await self._check(group, location, report)
            size = location.pack_bytes + location.index_bytes
            report.packs_checked += 1
            report.bytes_checked += size
            packs_left -= 1
            bytes_left -= size
            if time.monotonic() >= save_at:
                position = f"{group} {location.repository_id} {location.digest.hex()}"
                await self._in_thread(self.schedule.advance, position)
                save_at = time.monotonic() + _SAVE_INTERVAL_S
        # Packs came and went during the pass.
        report.packs_total -= packs_left
        report.bytes_total -= bytes_left

    async def _check_suspects(self) -> None:
        """Checks suspect packs. Their faults go into the report of the running or the last pass."""
        now_s = time.monotonic()
        if now_s < self._suspects_checked_s + _SUSPECTS_INTERVAL_S:
            return
        self._suspects_checked_s = now_s
        self._not_before_s = {key: at for key, at in self._not_before_s.items() if at > now_s}
        for group, layout in self.layouts.items():
            for digest in await self._in_thread(take_unreadable, layout):
                self._suspects.setdefault((group, digest), 0.0)

        due = sorted(self._suspects.keys() - self._not_before_s.keys())
        if not due:
            return
        self._forget_checks()
        for group, digest in due:
            with _skipping("could not check suspect packs", group):
                await self._check_suspect(group, digest)

        # The search reads the whole pack table, which would delay the next suspect at a large site.
        if any(one.kind == "missing" and not one.healed for one in self._report.faults):
            await self._fetch_missing(self._report)
        await self._count_faults_left(self._report)

    async def _check_suspect(self, group: int, digest: bytes) -> None:
        """Checks and repairs all copies of a pack. It stays a suspect while it is damaged, because
        the node with a good copy may be down only for a moment.
        """
        key = group, digest
        began_s = time.monotonic()
        report = self._report
        is_here = is_damaged = False
        async for location in self._locations(group, digest):
            is_here = True
            is_damaged |= await self._check(group, location, report)

        now_s = time.monotonic()
        pause_s = max(_SUSPECT_AGAIN_S_MIN, _SUSPECT_PAUSE_FACTOR * (now_s - began_s))
        last_pause_s = self._suspects.pop(key)
        if is_damaged:
            pause_s = self._suspects[key] = max(
                pause_s, min(2 * last_pause_s, _SUSPECT_AGAIN_S_MAX)
            )
        else:
            await self._in_thread(_allow_mapping, self.layouts[group], digest)
        if is_here:  # an eviction must not hide damage that comes later
            self._not_before_s[key] = now_s + min(pause_s, _SUSPECT_AGAIN_S_MAX)

    async def _fetch_missing(self, report: core_pb2.CoreNodeVerification) -> None:
        """Fetches the missing packs after a check, and updates their faults."""
        for group in self.layouts:
            await self.repair.scan(group, is_urgent=self._is_awaited or bool(report.faults))
        for fault in report.faults:
            if fault.kind == "missing":
                layout = self.layouts[fault.group]
                paths = _paths(layout, fault.repository_id, fault.digest)
                fault.healed = all(exists(path, on_error=False) for path in paths)
                with _skipping("could not look up whether the tier has a pack", fault.group):
                    fault.healed = fault.healed or await self._is_stored(fault.group, fault.digest)

    async def _count_faults_left(self, report: core_pb2.CoreNodeVerification) -> int:
        """Records and returns how many faults are not repaired."""
        unhealed = {fault.group for fault in report.faults if not fault.healed}
        for group, layout in self.layouts.items():
            if group not in unhealed:
                await self.files.write(_unmark, layout)
        left = sum(not fault.healed for fault in report.faults)
        self.metrics.scrub_faults_left.set(left)
        return left

    async def _check(
        self, group: int, location: PackLocation, report: core_pb2.CoreNodeVerification
    ) -> bool:
        """Checks a pack, and repairs it if needed. Returns whether damaged files are left."""
        self.metrics.scrubbed_bytes.inc(location.pack_bytes + location.index_bytes)
        if location in self._sound:
            return False

        paths = _paths(self.layouts[group], location.repository_id, location.digest)
        kind = await self._fault_of(paths, location)
        if not kind:
            return False

        read = self._readers[group].read
        if not await self._in_thread(read, functools.partial(must_hold, location=location)):
            return False  # a transaction removed it meanwhile
        if kind == "missing" and await self._is_stored(group, location.digest):
            return False  # evicted meanwhile

        self.metrics.scrub_faults.labels(group, kind).inc()
        log.error(
            f"a stored pack is {kind}",
            extra=fields(
                group=group, repository=location.repository_id, pack=location.digest.hex()
            ),
        )
        fault = core_pb2.CorePackFault(
            group=group, repository_id=location.repository_id, digest=location.digest, kind=kind
        )

        if kind == "damaged":
            try:
                await self.files.write(_mark, self.layouts[group])
                await self._heal(group, location)
                fault.healed = True
            except (QuorepoError, OSError) as error:
                fault.problem = str(error)
                log.error(
                    "a damaged pack was not healed",
                    extra=fields(group=group, pack=location.digest.hex(), error=str(error)),
                )

        # A pack may be checked again as a suspect; the report keeps only its last result.
        known = [(one.group, one.repository_id, one.digest) for one in report.faults]
        name = (group, fault.repository_id, fault.digest)
        if name in known:
            report.faults[known.index(name)].CopyFrom(fault)
        elif len(known) < _FAULTS_MAX:
            report.faults.append(fault)
        return kind == "damaged" and not fault.healed

    async def _is_stored(self, group: int, digest: bytes) -> bool:
        lookup = functools.partial(stored_among, names=[digest])
        return bool(await self._in_thread(self._readers[group].read, lookup))

    async def _fault_of(self, paths: Sequence[Path], location: PackLocation) -> str:
        """The kind of the fault; empty if the files are right."""
        oid = lfs_oid(location.digest)
        digests = [oid] if oid else [location.digest, location.index_digest]
        for path, digest in zip(paths, digests, strict=True):
            found = await self._digest(path)
            if found != digest:
                return "missing" if found is None else "damaged"
        return ""

    async def _digest(self, path: Path) -> bytes | None:
        """The SHA-256 of a file; None when it is not there, empty when it can't be read."""
        hasher = hashlib.sha256()
        try:
            descriptor = await self._in_thread(os.open, path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        except OSError as error:
            log.error("a pack can't be read", extra=fields(path=str(path), error=str(error)))
            return b""
        try:
            status = os.fstat(descriptor)
            if known := self._shared_digests.get(key := (status.st_ino, status.st_mtime_ns)):
                return known
            # What is cached says nothing about the disk.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            while block := await self._in_thread(_hash_block, descriptor, hasher):
                await self._pace(block)
        except OSError as error:
            log.error("a pack can't be read", extra=fields(path=str(path), error=str(error)))
            return b""
        finally:
            os.close(descriptor)
        if status.st_nlink > 1:
            self._shared_digests[key] = hasher.digest()
        return hasher.digest()

    # ---- a good copy in the place of a damaged one

    async def _heal(self, group: int, location: PackLocation) -> None:
        """Replaces a damaged pack or LFS file with a good copy. Raises Unavailable, StorageFull,
        FatalError; the damaged files then stay in place."""
        layout = self.layouts[group]
        if lfs_oid(location.digest):
            await self._fetch_again(group, location)  # over the damaged file
        else:
            # Forks share the damage. One fetch serves them all, or each would get its own file.
            sources: Sequence[Path] = layout.quarantine_paths(location.digest)
            if await self._fault_of(sources, location):
                if local := await self._local_copy(group, location):
                    sources = local
                else:
                    await self._fetch_again(group, location)
                for path in layout.pack_paths(location.repository_id, location.digest):
                    (layout.copies / path.name).unlink(missing_ok=True)  # it may be damaged
            await self.files.write(_replace, layout, location, sources)
            self.held.add(group, location.digest)  # an earlier, failed fetch has discarded it
        log.warning(
            "a damaged pack was replaced by a good copy",
            extra=fields(
                group=group, repository=location.repository_id, pack=location.digest.hex()
            ),
        )

    async def _local_copy(self, group: int, location: PackLocation) -> Sequence[Path]:
        """Returns the good files of this pack in another repository, such as a restored copy; none
        if there are none. Searches only once for all forks."""
        layout, key = self.layouts[group], (group, location.digest)
        if key not in self._good_holders:
            self._good_holders[key] = None
            async for other in self._locations(group, location.digest, reads_ahead=False):
                paths = _paths(layout, other.repository_id, other.digest)
                if other != location and not await self._fault_of(paths, location):
                    self._good_holders[key] = other
                    break

        if (holder := self._good_holders[key]) is None:
            return ()
        paths = _paths(layout, holder.repository_id, holder.digest)
        return () if await self._fault_of(paths, location) else paths

    async def _fetch_again(self, group: int, location: PackLocation) -> None:
        # This node no longer vouches for it: on the Raft thread, so that no entry that names the
        # pack is written to the journal in between.
        await asyncio.wrap_future(
            self.host.run_on(group, lambda _: self.held.discard(group, location.digest))
        )
        header = pack_header(group, location)
        try:
            await self.packs.fetch(self.sources(group, ""), header, pace=self._pace)
        except Unavailable:
            if self.from_store is None or not await self.from_store(location.digest):
                raise

    async def _locations(
        self,
        group: int,
        digest: bytes | None = None,
        after: PackLocation | None = None,
        *,
        reads_ahead: bool = True,
    ) -> AsyncIterator[PackLocation]:
        """Yields the live packs that are not evicted; with `digest`, only that pack's locations.

        It reads page by page, and keeps no transaction open in between.
        """
        read, layout, scan = self._readers[group].read, self.layouts[group], ScanPace()
        while page := await scan.run(
            read, functools.partial(stored_page, after=after, digest=digest)
        ):
            not_evicted = functools.partial(_not_evicted, layout, page)
            left = iter(await scan.run(read, not_evicted))
            while batch := list(itertools.islice(left, _BATCH_PACKS)):
                if digest is None and not self._is_awaited:
                    await scan.rest()
                if reads_ahead:
                    self._sound, size = await scan.run(self._read_ahead, layout, batch)
                    await self._pace(size)
                for location in batch:
                    yield location
            after = page[-1]

    def _read_ahead(
        self, layout: GroupLayout, batch: Sequence[PackLocation]
    ) -> tuple[set[PackLocation], int]:
        """Returns the intact packs among those that are small or already hashed, and the bytes
        read. Blocks. `_check` handles all others, and reports their faults."""
        sound, sizes = set(), []

        def digest_of(path: str) -> bytes | None:
            status = os.stat(path)
            known = self._shared_digests.get(key := (status.st_ino, status.st_mtime_ns))
            if known is None and status.st_size <= SMALL_BYTES_MAX:
                with open(path, "rb", buffering=0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    known = hashlib.sha256(file.read()).digest()
                sizes.append(status.st_size)
                if status.st_nlink > 1:
                    self._shared_digests[key] = known
            return known

        for one in batch:
            is_living = is_dir(f"{layout.repositories}/{one.repository_id}.git", on_error=False)
            parent = layout.repositories if is_living else layout.retired
            stem = f"{pack_folder(parent, one.repository_id)}/pack-{one.digest.hex()}"
            files = (f"{stem}.pack", one.digest), (f"{stem}.idx", one.index_digest)
            with contextlib.suppress(OSError):
                if all(digest_of(path) == digest for path, digest in files):
                    sound.add(one)
        return sound, sum(sizes)

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(None, function, *arguments)


@contextlib.contextmanager
def _skipping(message: str, group: int) -> Iterator[None]:
    """Logs that the group's state can't be read just now, and leaves the block."""
    try:
        yield
    except QuorepoError as error:
        log.info(message, extra=fields(group=group, error=str(error)))


def _parse_position(position: str) -> tuple[int, PackLocation | None]:
    """Returns the group and the key of the last checked file; the start if there is none."""
    try:
        group, repository_id, digest = position.split()
        key = PackLocation(repository_id, ObjectFormat.SHA1, bytes.fromhex(digest), b"", 0, 0)
        return int(group), key
    except ValueError:
        return 0, None


def _paths(layout: GroupLayout, repository_id: str, digest: bytes) -> Sequence[Path]:
    """Returns the paths of a pack and its index, or the path of an LFS file.

    A deleted repository that can be undeleted has its packs in retired/.
    """
    if oid := lfs_oid(digest):
        return [layout.lfs_path(oid)]
    if is_dir(layout.repository(repository_id), on_error=False):
        return layout.pack_paths(repository_id, digest)
    return layout.deleted_pack_paths(repository_id, digest)


def _not_evicted(
    layout: GroupLayout, locations: Sequence[PackLocation], connection: sqlite3.Connection
) -> list[PackLocation]:
    def is_here(location: PackLocation) -> bool:
        if oid := lfs_oid(location.digest):
            return exists(layout.lfs_path(oid), on_error=False)
        key = location.repository_id, location.digest
        return is_stored(layout.repositories, *key) or is_stored(layout.retired, *key)

    unstored = set(outside_tier(connection, locations))
    return [location for location in locations if location in unstored or is_here(location)]


def _hash_block(descriptor: int, hasher: Any) -> int:
    block = os.read(descriptor, _READ_BYTES)
    hasher.update(block)
    return len(block)


def _expire_if_possible(layout: GroupLayout) -> None:
    try:
        expire_open_files(layout)
    except OSError as error:  # a full disk must not end the scrub
        log.warning("could not expire the cached answers", extra=fields(error=str(error)))


def _allow_mapping(layout: GroupLayout, digest: bytes) -> None:
    """Lets readers map a pack again, after an unreadable block."""
    with contextlib.suppress(FileNotFoundError):
        unmapped_marker(layout, digest).unlink()
        expire_open_files(layout)


def _mark(layout: GroupLayout) -> None:
    if exists(layout.damaged / _HEALING, on_error=False):
        return  # each change of the folder empties the node's caches
    layout.damaged.mkdir(mode=0o700, exist_ok=True)
    fsync_dir(layout.state_dir)
    write_durably(layout.damaged / _HEALING, b"")


def _unmark(layout: GroupLayout) -> None:
    (layout.damaged / _HEALING).unlink(missing_ok=True)


def _replace(layout: GroupLayout, location: PackLocation, sources: Sequence[Path]) -> None:
    """Puts a good copy in place; what was there is kept in damaged/. Readers see either."""
    targets = _paths(layout, location.repository_id, location.digest)
    for source, target in zip(sources, targets, strict=True):
        aside = layout.damaged / f"{location.repository_id}-{target.name}"
        aside.unlink(missing_ok=True)
        healed = target.with_name(target.name + _HEALED)
        healed.unlink(missing_ok=True)
        try:
            fsync_file(source)  # a small pack of a recent push may be only in memory
            # A link and a rename: another repository of the group may need the staged copy too.
            link_or_copy(source, healed, layout.copies, target.name)
            _set_aside(target, aside)
            failpoint("scrub.heal.before_rename")
            os.rename(healed, target)
        except FileNotFoundError:
            continue  # removed by a transaction meanwhile
        except CopyFailed as error:
            raise Unavailable(str(error)) from error
        finally:
            healed.unlink(missing_ok=True)  # a rename between two links of one file does nothing
    expire_open_files(layout)
    fsync_dir(layout.damaged)
    failpoint("scrub.heal.before_dir_fsync")
    if is_dir(targets[0].parent):
        fsync_dir(targets[0].parent)


def _set_aside(damaged: Path, aside: Path) -> None:
    try:
        os.link(damaged, aside)
    except OSError as error:
        if error.errno != errno.EMLINK:
            raise
        os.rename(damaged, aside)  # the pack is missing for a moment, and a repair finds that

"""Periodically refetches, from any node, the packs that the state refers to but this disk lacks.

A replica holds the packs of every entry that it applied (cluster/DESIGN.md, invariant 2), unless
its disk lost files. Apply reports such a pack immediately. A lost pack is on record (status,
metric) until it is back. Owns that record. Does not check the bytes of files that exist. Must not
move folders of repositories that are deleted: apply does. An LFS file counts as a pack. A pack that
a tier has is never missing: its next use loads it.
"""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import logging
import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.rate_limit import RateLimit, ScanPace
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.state.lookups.stored_files import (
    must_hold,
    outside_tier,
    stored_page,
    stored_totals,
)
from quorepo.cluster.state.machine.lookups.pack_table import (
    PackLocation,
    has_pack,
    is_deleted,
    pack_holders,
)
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.inventory import is_stored
from quorepo.storage.disk.layout import GroupLayout, ensure_repository, promote_pack, retire_packs
from quorepo.storage.disk.lfs_files import lfs_file_exists, lfs_oid
from quorepo.storage.disk.links import CopyFailed
from quorepo.storage.disk.unreadable_packs import note_unreadable
from quorepo.storage.errors import NO_SPACE, QuorepoError, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_NAMED_MAX = 1000  # digests in a status
# Where nothing is missing: a check of the files of 100,000 packs takes seconds that commits miss.
_POLL_INTERVAL_S = 3600.0
_COUNTED_MAX = 20_000  # a count reads the whole pack table, so only `scan` counts more packs


@dataclasses.dataclass(slots=True)
class _Known:
    total: int = 0
    missing: dict[PackLocation, None] = dataclasses.field(default_factory=dict)
    missing_bytes: int = 0

    def add(self, location: PackLocation) -> None:
        self.missing[location] = None
        self.missing_bytes += location.pack_bytes + location.index_bytes

    def discard(self, location: PackLocation) -> None:
        if location in self.missing:
            del self.missing[location]
            self.missing_bytes -= location.pack_bytes + location.index_bytes


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class PackRepair:
    """Finds packs that this node should have but lacks, and fetches them from other nodes.

    Runs in the core's event loop.
    """

    layouts: Mapping[int, GroupLayout]
    held: DurablePacks
    packs: PackReceiver
    files: FileThreads
    # `sources(group, "")` gives the other replicas that store packs.
    sources: Callable[[int, str], Sequence[PeerAddress]]
    bytes_per_s: int
    interval_s: float
    metrics: ClusterMetrics

    def __post_init__(self) -> None:
        self._readers = {group: StateReader(layout) for group, layout in self.layouts.items()}
        self._pace = RateLimit(self.bytes_per_s)
        self._known: dict[int, _Known] = {}
        self._counted: dict[int, tuple[int, int]] = {}  # the state that each total is of
        self._asked = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self.held.on_lost = self._scan_soon

    def describe(self, group: core_pb2.CoreGroupStatus) -> None:
        """Adds the number and size of the missing packs to a group's status."""
        known = self._known.get(group.group, _Known())
        group.packs_total = known.total
        group.packs_missing = len(known.missing)
        group.missing_bytes = known.missing_bytes
        group.missing_digests.extend(p.digest for p in itertools.islice(known.missing, _NAMED_MAX))

    async def run(self) -> None:
        """Finds and fetches missing packs, at intervals and on request, forever."""
        loop = self._loop = asyncio.get_running_loop()
        scan_at = loop.time()
        try:
            while True:
                is_asked = self._asked.is_set()
                due = is_asked or loop.time() >= scan_at
                self._asked.clear()
                if due:
                    scan_at = loop.time() + _POLL_INTERVAL_S
                for group in self.layouts:
                    if due:
                        await self.scan(group, is_urgent=is_asked)
                    else:
                        await self._count(group)
                        await self._fetch_missing(group)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._asked.wait(), self.interval_s)
        finally:
            self.close()

    def close(self) -> None:
        """Closes the connections to the groups' states. A caller of `run` need not call this."""
        for reader in self._readers.values():
            reader.close()

    def _scan_soon(self) -> None:
        """Requests a search for missing packs, from any thread. `run` begins with one anyway."""
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # it has ended, and the next start looks
                self._loop.call_soon_threadsafe(self._asked.set)

    async def _count(self, group: int) -> None:
        """Counts the packs for the status, if the state has changed."""
        if self._known.get(group, _Known()).total > _COUNTED_MAX:
            return
        reader = self._readers[group]
        with contextlib.suppress(QuorepoError):  # no state just now: the last count stands
            applied = await self._in_thread(reader.applied)
            if applied != self._counted.get(group):
                total, _ = await self._in_thread(reader.read, stored_totals)
                self._known.setdefault(group, _Known()).total = total
                self._counted[group] = applied

    async def scan(self, group: int, *, is_urgent: bool = True) -> None:
        """Finds the packs and LFS files that a group's state lists but this disk lacks, and fetches
        them from other nodes.
        """
        reader, known, scan = self._readers[group], _Known(), ScanPace()
        was_missing = bool(self._known.get(group, known).missing)
        page: list[PackLocation] = []
        try:
            while page := await scan.run(
                reader.read, functools.partial(stored_page, after=page[-1] if page else None)
            ):
                known.total += len(page)
                for location in await scan.run(self._missing_among, group, page):
                    known.add(location)
                if not (is_urgent or was_missing or known.missing or self._asked.is_set()):
                    await scan.rest()
        except QuorepoError as error:
            log.info("search for missing packs failed", extra=fields(group=group, error=str(error)))
            return
        self._known[group] = known
        self._counted.pop(group, None)  # the pages may be of several states
        await self._fetch_missing(group)

    async def _fetch_missing(self, group: int) -> None:
        """Fetches the packs that are recorded as missing."""
        known = self._known.get(group, _Known())
        gauge = self.metrics.packs_missing.labels(group)
        gauge.set(len(known.missing))
        if not known.missing:
            return
        log.warning("packs are missing", extra=fields(group=group, packs=len(known.missing)))
        for location in list(known.missing):
            scan = functools.partial(self._in_thread, self._missing_among, group, [location])
            try:
                # The second check: the peers may have evicted a pack whose row has just come here.
                is_missing = (
                    await scan() and not await self._restore(group, location) and await scan()
                )
            except QuorepoError as error:
                log.info(
                    "could not fetch missing packs", extra=fields(group=group, error=str(error))
                )
                return
            if not is_missing:
                known.discard(location)
                gauge.set(len(self._known[group].missing))  # a newer look may have ended meanwhile

    def _missing_among(self, group: int, locations: Iterable[PackLocation]) -> list[PackLocation]:
        layout = self.layouts[group]
        absent = [location for location in locations if not _there(layout, location, deleted=False)]
        # A pack that a transaction took out meanwhile is not missing, nor is one whose repository
        # was deleted or taken back.
        return self._readers[group].read(
            lambda connection: [
                location
                for location in outside_tier(connection, absent)
                if not _there(
                    layout, location, deleted=is_deleted(connection, location.repository_id)
                )
                and must_hold(connection, location)
            ]
        )

    async def _restore(self, group: int, location: PackLocation) -> bool:
        header = pack_header(group, location)
        outcome = "failed"
        try:
            if not await self.files.write(self._put_in_place, group, location):
                self.held.discard(group, location.digest)
                await self.packs.fetch(self.sources(group, ""), header, pace=self._pace)
                if not await self.files.write(self._put_in_place, group, location):
                    raise Unavailable("the pack was fetched, but its repository moved meanwhile")
            outcome = "restored"
            await self._in_thread(self._take_back_if_gone, group, location)
        except QuorepoError as error:
            log.warning(
                "a missing pack was not restored",
                extra=fields(group=group, pack=location.digest.hex(), error=str(error)),
            )
        finally:
            self.metrics.packs_repaired.labels(group, outcome).inc()
        if outcome == "restored":
            log.info(
                "a missing pack is back", extra=fields(group=group, pack=location.digest.hex())
            )
        return outcome == "restored"

    def _put_in_place(self, group: int, location: PackLocation) -> bool:
        """Gives a repository its pack, from quarantine or from another repository. Returns False if
        the pack is absent or damaged, or the repository is being deleted or undeleted."""
        failpoint("repair.before_promote")
        layout = self.layouts[group]
        if lfs_oid(location.digest):  # a fetch puts it in its only place
            return _there(layout, location, deleted=False)

        def promote(connection: sqlite3.Connection) -> None:
            deleted = is_deleted(connection, location.repository_id)
            ensure_repository(
                layout, location.repository_id, location.object_format, deleted=deleted
            )
            holders = pack_holders(connection, location.digest)
            promote_pack(layout, location.repository_id, location.digest, holders, deleted=deleted)

        try:
            self._readers[group].read(promote)
        except FileNotFoundError:
            return False
        except CopyFailed as error:
            if error.errno in NO_SPACE:
                raise
            note_unreadable(layout, location.digest)
            return False
        self.held.add(group, location.digest)
        return True

    def _take_back_if_gone(self, group: int, location: PackLocation) -> None:
        """Retires a fetched pack if a transaction removed it during the transfer."""
        key = (location.repository_id, location.digest)
        if lfs_oid(location.digest):
            return  # the sweep finds it
        if not self._readers[group].read(lambda connection: has_pack(connection, *key)):
            retire_packs(self.layouts[group], [key])

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(None, function, *arguments)


def _there(layout: GroupLayout, location: PackLocation, *, deleted: bool) -> bool:
    """Whether the pack is in its repository's folder. A repository that is being deleted or
    undeleted may be in either place."""
    if oid := lfs_oid(location.digest):
        return lfs_file_exists(layout, oid, location.pack_bytes)
    key = location.repository_id, location.digest
    return is_stored(layout.repositories, *key) or (deleted and is_stored(layout.retired, *key))

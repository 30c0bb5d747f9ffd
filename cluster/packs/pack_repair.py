"""Periodically finds packs that the state names and this disk lacks, and fetches them from any node
that has them.

A replica holds the packs of every entry that it applied (cluster/DESIGN.md, invariant 2), unless
its disk lost files. Apply reports such a pack at once. A lost pack is on record (status, metric)
until it is back. Owns that record. Does not check the bytes of files that exist. Must not move
folders of repositories that are deleted: apply does.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import sqlite3
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.exchange import PackExchange
from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.rate_limit import RateLimit
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.state.pack_table import PackPlace, count_live_packs, live_packs
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.layout import GroupLayout, ensure_repository, promote_pack, retire_packs
from quorepo.storage.disk.links import CopyFailed
from quorepo.storage.disk.unreadable_packs import note_unreadable
from quorepo.storage.errors import NO_ROOM, QuorepoError, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_NAMED_MAX = 1000  # digests in a status
# Where nothing is missing: a look at the files of 100,000 packs takes seconds that commits miss.
_LOOK_INTERVAL_S = 3600.0


@dataclasses.dataclass(slots=True)
class _Known:
    total: int = 0
    missing: list[PackPlace] = dataclasses.field(default_factory=list)


class PackRepair:
    """Lives in the core's event loop."""

    def __init__(
        self,
        *,
        layouts: Mapping[int, GroupLayout],
        held: DurablePacks,
        packs: PackExchange,
        sources: Callable[[int, str], Sequence[PeerAddress]],
        bytes_per_s: int,
        interval_s: float,
        metrics: ClusterMetrics,
    ) -> None:
        """`sources(group, "")` gives the other replicas that store packs."""
        self._layouts = dict(layouts)
        self._readers = {group: StateReader(layout) for group, layout in layouts.items()}
        self._held = held
        self._packs = packs
        self._sources = sources
        self._pace = RateLimit(bytes_per_s)
        self._interval_s = interval_s
        self._metrics = metrics
        self._known: dict[int, _Known] = {}
        self._asked = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        held.on_lost = self._look_soon

    def describe(self, group: core_pb2.CoreGroupStatus) -> None:
        """Adds what is missing to a group's status."""
        known = self._known.get(group.group, _Known())
        group.packs_total = known.total
        group.packs_missing = len(known.missing)
        group.missing_bytes = sum(p.pack_bytes + p.index_bytes for p in known.missing)
        group.missing_digests.extend(p.digest for p in known.missing[:_NAMED_MAX])

    async def run(self) -> None:
        """Runs for ever."""
        loop = self._loop = asyncio.get_running_loop()
        look_at = loop.time()
        try:
            while True:
                due = self._asked.is_set() or loop.time() >= look_at
                self._asked.clear()
                if due:
                    look_at = loop.time() + _LOOK_INTERVAL_S
                for group in self._layouts:
                    if due or self._known.get(group, _Known()).missing:
                        await self.look(group)
                    else:
                        await self._count(group)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._asked.wait(), self._interval_s)
        finally:
            self.close()

    def close(self) -> None:
        """Closes the readers. A caller of `run` need not call this."""
        for reader in self._readers.values():
            reader.close()

    def _look_soon(self) -> None:
        """Any thread. Before `run` there is nothing to do: it begins with a look."""
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # it has ended, and the next start looks
                self._loop.call_soon_threadsafe(self._asked.set)

    async def _count(self, group: int) -> None:
        """For the status; nothing is missing."""
        with contextlib.suppress(QuorepoError):  # no state just now: the last count stands
            total = await self._in_thread(self._readers[group].read, count_live_packs)
            self._known[group] = _Known(total)

    async def look(self, group: int) -> None:
        """Finds what is missing in a group, and fetches it."""
        try:
            known = await self._in_thread(self._compare, group)
        except QuorepoError as error:
            log.info("search for missing packs failed", extra=fields(group=group, error=str(error)))
            return
        self._known[group] = known
        self._metrics.packs_missing.labels(group).set(len(known.missing))
        if not known.missing:
            return
        log.warning("packs are missing", extra=fields(group=group, packs=len(known.missing)))
        for place in list(known.missing):
            if await self._restore(group, place):
                known.missing.remove(place)
                self._metrics.packs_missing.labels(group).set(len(known.missing))

    def _compare(self, group: int) -> _Known:
        layout = self._layouts[group]
        places, deleted = self._readers[group].read(_places)
        missing = [place for place in places if not _there(layout, place, deleted)]
        if missing:
            # A pack that a transaction took out meanwhile is not missing, nor is one whose
            # repository was deleted or taken back.
            now, deleted = self._readers[group].read(_places)
            still = set(now)
            missing = [p for p in missing if p in still and not _there(layout, p, deleted)]
        return _Known(len(places), missing)

    async def _restore(self, group: int, place: PackPlace) -> bool:
        header = pack_header(group, place)
        outcome = "failed"
        try:
            if not await self._packs.write_file(self._put_in_place, group, place):
                self._held.discard(group, place.digest)
                await self._packs.fetch(self._sources(group, ""), header, pace=self._pace)
                if not await self._packs.write_file(self._put_in_place, group, place):
                    raise Unavailable("it is here, and its repository was moved in this moment")
            outcome = "restored"
            await self._in_thread(self._take_back_if_gone, group, place)
        except QuorepoError as error:
            log.warning(
                "a missing pack was not restored",
                extra=fields(group=group, pack=place.digest.hex(), error=str(error)),
            )
        finally:
            self._metrics.packs_repaired.labels(group, outcome).inc()
        if outcome == "restored":
            log.info("a missing pack is back", extra=fields(group=group, pack=place.digest.hex()))
        return outcome == "restored"

    def _put_in_place(self, group: int, place: PackPlace) -> bool:
        """From quarantine, or from another repository of the group; False when it is nowhere or
        damaged, or the repository is just being deleted or taken back."""
        failpoint("repair.before_promote")
        layout = self._layouts[group]
        deleted = place.repository_id in self._readers[group].read(_deleted)
        try:
            ensure_repository(layout, place.repository_id, place.object_format, deleted=deleted)
            promote_pack(layout, place.repository_id, place.digest, deleted=deleted)
        except FileNotFoundError:
            return False
        except CopyFailed as error:
            if error.errno in NO_ROOM:
                raise
            note_unreadable(layout, place.digest)
            return False
        self._held.add(group, place.digest)
        return True

    def _take_back_if_gone(self, group: int, place: PackPlace) -> None:
        """A transaction may have removed the pack while it was on its way."""
        still = self._readers[group].read(
            lambda connection: connection.execute(
                "SELECT 1 FROM packs WHERE repository_id = ? AND digest = ?",
                (place.repository_id, place.digest),
            ).fetchone()
        )
        if still is None:
            retire_packs(self._layouts[group], [(place.repository_id, place.digest)])

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(None, function, *arguments)


def _deleted(connection: sqlite3.Connection) -> set[str]:
    """Repositories whose folders belong into retired/."""
    rows = connection.execute("SELECT repository_id FROM repositories WHERE deleted_ms IS NOT NULL")
    return {row[0] for row in rows}


def _places(connection: sqlite3.Connection) -> tuple[list[PackPlace], set[str]]:
    return list(live_packs(connection)), _deleted(connection)


def _there(layout: GroupLayout, place: PackPlace, deleted: Container[str]) -> bool:
    """Whether the pack is in its repository's folder. A repository that is being deleted or
    undeleted may be in either place."""
    found = all(p.exists() for p in layout.pack_paths(place.repository_id, place.digest))
    if found or place.repository_id not in deleted:
        return found
    return all(p.exists() for p in layout.deleted_pack_paths(place.repository_id, place.digest))

"""How much this node stores: repositories, packs, LFS files, and the files of its states.

The sizes come from the states, because the folders may have a million files. A thread reads them
periodically, so that a scrape of the metrics costs nothing. Must not know how they are used.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import sqlite3
from collections.abc import Mapping
from typing import Any

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.state.machine.lookups.lfs import live_lfs_page
from quorepo.cluster.state.reader import StateReader
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.errors import Unavailable

_INTERVAL_S = 30.0
_PAGE = 1000  # rows
_PAGES_MAX = 20  # in one interval; only the first measurement has no limit
# Each query returns the last key of a page, and the page's sum. The next page skips the remaining
# holders of a shared file.
_REPOSITORIES = """SELECT max(repository_id), sum(deleted_ms IS NULL) FROM (
    SELECT repository_id, deleted_ms FROM repositories WHERE repository_id > ? ORDER BY 1 LIMIT ?
)"""
_PACK_BYTES = """SELECT max(digest), sum(size) FROM (SELECT * FROM (
    SELECT digest, pack_bytes + index_bytes AS size FROM packs WHERE digest > ? ORDER BY 1 LIMIT ?
) GROUP BY digest)"""


@dataclasses.dataclass(slots=True)
class _Measurement:
    """A running count of a group's repositories, then its pack bytes, then its LFS bytes."""

    applied: tuple[int, int]  # the state at its start
    sums: list[int] = dataclasses.field(default_factory=lambda: [0, 0, 0])
    stage: int = 0
    after: Any = ""  # the last key of the previous page

    def read_page(self, connection: sqlite3.Connection) -> bool:
        """Adds one page to the sums, and returns whether they are complete."""
        if self.stage < 2:
            query = _PACK_BYTES if self.stage else _REPOSITORIES
            last, size = connection.execute(query, (self.after, _PAGE)).fetchone()
        else:
            files = live_lfs_page(connection, self.after)
            last, size = files and lfs_oid(files[-1].digest), sum(one.pack_bytes for one in files)
        self.sums[self.stage] += size or 0
        self.stage, self.after = self.stage + (not last), last or b""
        return self.stage == len(self.sums)


class StoredSizes:
    """Periodically measures how much this node stores, for the metrics.

    Runs in the core's event loop.
    """

    def __init__(self, layouts: Mapping[int, GroupLayout], metrics: ClusterMetrics) -> None:
        self._layouts = layouts
        self._readers = {group: StateReader(layout) for group, layout in layouts.items()}
        self._metrics = metrics
        self._known: dict[int, _Measurement] = {}
        self._running: dict[int, _Measurement] = {}

    async def run(self) -> None:
        """Updates the size metrics at intervals, until it is cancelled."""
        try:
            while True:
                await asyncio.to_thread(self.measure)
                await asyncio.sleep(_INTERVAL_S)
        finally:
            self.close()

    def close(self) -> None:
        """Closes the state readers."""
        for reader in self._readers.values():
            reader.close()

    def measure(self) -> None:
        """Updates the metrics of repository count and stored bytes. Blocks."""
        for group, reader in self._readers.items():
            with contextlib.suppress(Unavailable):  # a snapshot is being installed: next time
                self._measure(group, reader)
            self._metrics.state_bytes.labels(group).set(_state_bytes(self._layouts[group]))
        known = [one.sums for one in self._known.values()]
        self._metrics.repositories.set(sum(count for count, _, _ in known))
        self._metrics.stored_pack_bytes.set(sum(size for _, size, _ in known))
        self._metrics.stored_lfs_bytes.set(sum(size for _, _, size in known))

    def _measure(self, group: int, reader: StateReader) -> None:
        applied, known = reader.applied(), self._known.get(group)
        if known is None or known.applied != applied:
            running = self._running.setdefault(group, _Measurement(applied))
            pages = range(_PAGES_MAX) if known else itertools.count()
            if any(reader.read(running.read_page) for _ in pages):
                self._known[group] = self._running.pop(group)


def _state_bytes(layout: GroupLayout) -> int:
    """The size of SQLite's files: the state, and what was not written back into it yet."""
    total = 0
    for path in layout.state_dir.glob("state.*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total

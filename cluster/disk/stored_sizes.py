"""How much this node stores: repositories, packs, LFS files, and the files of its states.

The sizes come from the states, because the folders may have a million files. A thread reads them
periodically, so that a scrape of the metrics costs nothing. Must not know how they are used.
"""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import time
from collections.abc import Mapping

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.state.lfs_lookups import live_lfs_totals
from quorepo.cluster.state.reader import StateReader
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import Unavailable

_INTERVAL_S = 30.0
_SHARE_OF_TIME_MAX = 0.01  # half a million packs take a third of a second
# What is summed in the table's own order is read fast; few packs are in several repositories.
_PACK_BYTES = """
SELECT coalesce(sum(pack_bytes + index_bytes), 0) - (
    SELECT coalesce(sum((holders - 1) * (
        SELECT pack_bytes + index_bytes FROM packs WHERE packs.digest = shared.digest LIMIT 1
    )), 0)
    FROM (
        SELECT digest, count(*) AS holders FROM packs GROUP BY digest HAVING holders > 1
    ) AS shared
) FROM packs
"""


class StoredSizes:
    """Periodically measures how much this node stores, for the metrics.

    Runs in the core's event loop.
    """

    def __init__(self, layouts: Mapping[int, GroupLayout], metrics: ClusterMetrics) -> None:
        self._layouts = layouts
        self._readers = {group: StateReader(layout) for group, layout in layouts.items()}
        self._metrics = metrics
        self._known: dict[int, tuple[tuple[int, int], int, int, int]] = {}

    async def run(self) -> None:
        """Updates the size metrics at intervals, until it is cancelled."""
        try:
            while True:
                began = time.monotonic()
                await asyncio.to_thread(self.look)
                taken_s = time.monotonic() - began
                await asyncio.sleep(max(_INTERVAL_S, taken_s / _SHARE_OF_TIME_MAX))
        finally:
            self.close()

    def close(self) -> None:
        """Closes the state readers."""
        for reader in self._readers.values():
            reader.close()

    def look(self) -> None:
        """Updates the metrics of repository count and stored bytes. Blocks."""
        for group, reader in self._readers.items():
            with contextlib.suppress(Unavailable):  # a snapshot is being installed: next time
                applied = reader.applied()
                if group not in self._known or self._known[group][0] != applied:
                    self._known[group] = (applied, *reader.read(_sizes))
            self._metrics.state_bytes.labels(group).set(_state_bytes(self._layouts[group]))
        known = self._known.values()
        self._metrics.repositories.set(sum(count for _, count, _, _ in known))
        self._metrics.stored_pack_bytes.set(sum(size for _, _, size, _ in known))
        self._metrics.stored_lfs_bytes.set(sum(size for _, _, _, size in known))


def _sizes(connection: sqlite3.Connection) -> tuple[int, int, int]:
    """(repositories, bytes of their packs, bytes of their LFS files); a shared file counts once."""
    repositories, deleted = connection.execute(
        "SELECT (SELECT count(*) FROM repositories),"
        " (SELECT count(*) FROM repositories WHERE deleted_ms IS NOT NULL)"
    ).fetchone()
    (pack_bytes,) = connection.execute(_PACK_BYTES).fetchone()
    return repositories - deleted, pack_bytes, live_lfs_totals(connection)[1]


def _state_bytes(layout: GroupLayout) -> int:
    """The size of SQLite's files: the state, and what was not written back into it yet."""
    total = 0
    for path in layout.state_dir.glob("state.*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total

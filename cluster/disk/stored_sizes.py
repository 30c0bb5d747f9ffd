"""How much this node stores: repositories, packs, LFS files, and the files of its states.

The sizes come from the states, because the folders may have a million files. Only retired packs are
counted on the disk, a part in each interval, because no state knows which the sweep has deleted. A
thread reads the sizes periodically, so that a scrape of the metrics costs nothing.
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import logging
import os
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.state.machine.lookups.lfs import live_lfs_page
from quorepo.cluster.state.reader import StateReader
from quorepo.storage.disk.inventory import names_in, pack_folder
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 30.0
_PAGE = 1000  # rows
_PAGES_MAX = 20  # in one interval; only the first measurement has no limit
_FILES_MAX = 10_000  # retired files and folders in one interval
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


class _RetiredCount:
    """A running count of the bytes that deleting all retired packs would free, by kind."""

    def __init__(self, layouts: Iterable[GroupLayout]) -> None:
        self.sums = {"replaced": 0, "deleted": 0}
        self._links_seen: collections.Counter[tuple[int, int]] = collections.Counter()
        self._files = itertools.chain.from_iterable(map(_retired_files, layouts))

    def read_part(self) -> bool:
        """Adds some files to the sums, and returns whether they are complete. Raises OSError."""
        for _ in range(_FILES_MAX):
            found = next(self._files, None)
            if found is None:
                return True
            kind, path = found
            if path:
                with contextlib.suppress(FileNotFoundError):  # swept or undeleted meanwhile
                    self.sums[kind] += self._freed_bytes(os.lstat(path))
        return False

    def _freed_bytes(self, file: os.stat_result) -> int:
        """Counts a file at its last hard link, so never while a living fork shares it."""
        if file.st_nlink == 1:
            return file.st_size
        inode = (file.st_dev, file.st_ino)
        self._links_seen[inode] += 1
        return file.st_size if self._links_seen[inode] == file.st_nlink else 0


def _retired_files(layout: GroupLayout) -> Iterator[tuple[str, str]]:
    """Yields each retired file's kind and path, and an empty path for the work of each folder."""

    def files_in(kind: str, folder: Path | str) -> Iterator[tuple[str, str]]:
        yield kind, ""
        with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
            yield from ((kind, entry.path) for entry in entries if entry.is_file())

    yield from files_in("replaced", layout.retired_pack_folder)
    for repository_id in names_in(layout.retired, ".git"):
        yield from files_in("deleted", pack_folder(layout.retired, repository_id))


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
        self._retired: _RetiredCount | None = None  # an unfinished count
        self._retired_failure = ""  # as last logged

    async def run(self) -> None:
        """Updates the size metrics at intervals, until it is cancelled."""
        try:
            while True:
                await asyncio.to_thread(self.measure)
                await asyncio.sleep(_INTERVAL_S)
        finally:
            self.close()

    def close(self) -> None:
        """Closes the database connections and the open folders that measuring the stored bytes
        uses.
        """
        self._retired = None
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
        self._measure_retired()

    def _measure_retired(self) -> None:
        count = self._retired or _RetiredCount(self._layouts.values())
        self._retired = None
        try:
            is_complete = count.read_part()
        except OSError as error:  # a metric is no reason to stop the core
            self._metrics.retired_pack_bytes.clear()
            if str(error) != self._retired_failure:
                self._retired_failure = str(error)
                log.warning("cannot measure the retired packs", extra=fields(error=str(error)))
            return

        if not is_complete:
            self._retired = count
            return
        self._retired_failure = ""
        for kind, size_bytes in count.sums.items():
            self._metrics.retired_pack_bytes.labels(kind).set(size_bytes)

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
    for path in matching(layout.state_dir, "state.*", on_error=()):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total

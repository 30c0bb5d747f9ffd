"""Builds the derived files (lookup tables) of packs before a client has to wait for them.

Owns when: as soon as this node reads a repository with a large pack that lacks one of its tables.
That happens on every node after each large push. Merged packs mostly arrive with their tables. A
separate worker process of the lowest priority handles one pack at a time. Nothing depends on it:
until the files are there fetches are answered in another way.

The smaller packs of a large repository get a table of changes too, but only once they add up to
some hundred objects, because a worker process has to start for it.

An evicted pack gets its files after its load, and a damaged pack after its healing. A fork that
is older than the files links to those of its source, or of another fork of that source.

The small packs of a busy repository are merged within seconds, so they wait until its changes have
stopped. Its large packs are looked at once a minute.
"""

import asyncio
import contextlib
import dataclasses
import logging
import math
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from cachetools import LRUCache

from quorepo.cluster.state.rows import PackRow
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.disk.layout import CHANGES_KIND, ENTRIES_KIND, derived_name
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.git.builder.fetch_jobs import Derive
from quorepo.storage.git.tables.pack_changes import CHANGES_OBJECTS_MIN, SMALL_CHANGES_OBJECTS_MIN
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.entry_table import TABLE_OBJECTS_MIN
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.reused_worker import ReusedWorker

log = logging.getLogger(__name__)

# How many checked packs are remembered. Other packs are checked again, which costs a
# folder listing.
_SEEN_MAX = 10_000
_QUEUE_MAX = 1000
_PAUSE_S = 60.0
_BUSY_REVISIONS = 50  # within a pause
_QUIET_S = 2.0
_BATCH_OBJECTS_MIN = 400


@dataclasses.dataclass(slots=True)
class _Pause:
    """The cooldown after a repository's packs were queued to have their lookup tables built.

    If the repository changes often meanwhile, its newest packs are checked when the cooldown ends.
    """

    counter: int  # of the revision that had them
    put_off: tuple[PackSetDescription, Sequence[PackRow], int] | None = None  # the newest check


def needs_tables(rows: Sequence[PackRow]) -> bool:
    """Returns whether a repository with these packs is large enough for tables of changes."""
    return sum(row.object_count for row in rows) >= CHANGES_OBJECTS_MIN


def packs_without_tables(
    repository: PackSetDescription,
    rows: Sequence[PackRow],
    is_seen: Callable[[bytes], bool] = lambda digest: False,
    on_complete: Callable[[bytes], None] = lambda digest: None,
) -> list[bytes]:
    """Returns the digests of a repository's packs on this disk that are large enough for
    precomputed lookup tables, which speed up reads, and still lack one. `on_complete` gets those
    that have them all.
    """
    if not needs_tables(rows):
        return []
    objects_min = min(SMALL_CHANGES_OBJECTS_MIN, CHANGES_OBJECTS_MIN)
    rows = [row for row in rows if row.object_count >= objects_min and not is_seen(row.digest)]
    if not rows:
        return []
    folder = repository.layout.pack_paths(repository.repository_id, rows[0].digest)[0].parent
    names = _listing(folder.with_name("info"))  # one call: this runs after every commit
    lacking = []
    for row in rows:
        is_large = row.object_count >= TABLE_OBJECTS_MIN
        kinds = (CHANGES_KIND, ENTRIES_KIND) if is_large else (CHANGES_KIND,)
        if all(derived_name(row.digest, kind) in names for kind in kinds):
            on_complete(row.digest)
        else:
            lacking.append(row)

    if sum(row.object_count for row in lacking) < min(_BATCH_OBJECTS_MIN, CHANGES_OBJECTS_MIN):
        return []
    paths = partial(repository.layout.pack_paths, repository.repository_id)
    return [row.digest for row in lacking if exists(paths(row.digest)[0], on_error=False)]


def _listing(folder: Path) -> set[str]:
    try:
        return set(os.listdir(folder))
    except OSError:  # mostly there is none yet; the job reports any other cause
        return set()


class Derivation:
    """Queues the packs that lack the precomputed lookup tables that speed up reads, and builds
    those tables in a worker process.
    """

    def __init__(self, reads: Reads, metrics: EdgeMetrics, limits: StorageLimits) -> None:
        self._reads = reads
        self._metrics = metrics
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._seen: LRUCache[tuple[object, bytes], None] = LRUCache(_SEEN_MAX)
        # By source and digest: the source or the fork whose files were made last.
        self._holders: LRUCache[tuple[str, bytes], str] = LRUCache(_SEEN_MAX)
        self._queue: asyncio.Queue[tuple[Derive, PackSetDescription]] = asyncio.Queue(_QUEUE_MAX)
        self._pauses: dict[str, _Pause] = {}  # by repository id
        self.waiting = 0  # packs that wait for their derived files, or are being given them

    def check(self, view: RepositoryView) -> None:
        """Queues a repository's packs that still lack their precomputed lookup tables, so that a
        background job builds them. May be called in any thread.
        """
        found = view.describe(), view.pack_rows, view.row.counter
        pause = self._pauses.get(view.repository_id)
        if pause is not None and view.row.counter >= pause.counter + _BUSY_REVISIONS:
            pause.put_off = found
        else:
            self._check(*found)

    def _check(self, repository: PackSetDescription, rows: Sequence[PackRow], counter: int) -> None:
        key = repository.key
        complete: list[bytes] = []
        wanted = packs_without_tables(
            repository, rows, lambda digest: (key, digest) in self._seen, complete.append
        )
        with contextlib.suppress(RuntimeError):  # the loop is closed: this process ends
            if complete:
                seen: dict[tuple[object, bytes], None] = {(key, one): None for one in complete}
                self._loop.call_soon_threadsafe(lambda: self._seen.update(seen))
            if wanted:
                self._loop.call_soon_threadsafe(self._put, repository, wanted, counter)

    def _check_after_load(self, repository: PackSetDescription) -> None:
        """Queues loaded packs again: eviction removed their derived files, and the tier may have
        had none."""
        for digest in repository.packs:
            self._seen.pop((repository.key, digest), None)
        reader = self._reads.states.reader(repository.group)

        def check() -> None:
            with contextlib.suppress(Unavailable):  # a snapshot came, so the next view is new
                if (row := reader.repository(repository.repository_id)) is not None:
                    rows = reader.packs(repository.repository_id)
                    loaded = [one for one in rows if one.digest in repository.packs]
                    self._check(repository, loaded, row.counter)

        self._loop.run_in_executor(None, check)

    def job(self) -> BackgroundJob:
        """Returns the background job that builds the queued packs' lookup tables, which speed up
        reads. From now on, new views queue packs.
        """
        self._reads.on_new_view = self.check
        self._reads.loads.on_loaded = self._check_after_load
        worker = ReusedWorker(self._limits)

        async def step() -> None:
            try:
                async with asyncio.timeout(_PAUSE_S):  # so that the job's last success stays recent
                    wanted = await self._queue.get()
            except TimeoutError:
                return
            await self._derive(worker, *wanted)

        return BackgroundJob(
            "derived files", step, 0.0, stops_first=True, close=worker.close, hangs_after_s=math.inf
        )

    async def _derive(
        self, worker: ReusedWorker, job: Derive, repository: PackSetDescription
    ) -> None:
        started = time.monotonic()
        result = "failed"
        try:
            own_id = repository.repository_id
            if source_id := await self._source_of(repository):
                job.holder_id = self._holders.get((source_id, job.digest), source_id)

            await worker.run(job, repository, self._limits.worker_timeout_s)
            self._holders[source_id or own_id, job.digest] = own_id
            result = "done"
        except QuorepoError as error:
            # The pack may be gone by now. If it is not, the next start tries again.
            log.warning("derived files not made", extra=fields(error=str(error)))
        finally:
            self.waiting -= 1
            self._metrics.derivations.labels(result).inc()
            self._metrics.derivation_seconds.inc(time.monotonic() - started)

    async def _source_of(self, repository: PackSetDescription) -> str | None:
        """Returns the id of the repository from which this one was forked, if any."""
        states = self._reads.states
        read = partial(states.reader(repository.group).repository, repository.repository_id)
        row = await states.in_thread(read)
        return row.forked_from if row else None

    def _put(self, repository: PackSetDescription, digests: list[bytes], counter: int) -> None:
        if repository.repository_id not in self._pauses:
            self._pauses[repository.repository_id] = _Pause(counter)
            self._watch_pause(repository.repository_id, self._loop.time() + _PAUSE_S, None)
        for digest in digests:
            key = (repository.key, digest)
            if key in self._seen or self._queue.full():
                continue
            self._seen[key] = None
            self.waiting += 1
            self._queue.put_nowait((Derive(digest), repository))

    def _watch_pause(self, repository_id: str, end_s: float, last: object) -> None:
        """Ends a repository's cooldown if its newest postponed check is still `last`, or at `end_s`
        if it has none. A repository that is still busy then has only its large packs checked.
        """
        put_off = self._pauses[repository_id].put_off
        is_due = self._loop.time() >= end_s
        if put_off is last and (is_due or put_off is not None):
            del self._pauses[repository_id]
            if put_off is not None:
                self._check(*put_off)
            return

        if is_due and put_off is not None:
            repository, rows, counter = put_off
            large = [row for row in rows if row.object_count >= CHANGES_OBJECTS_MIN]
            self._check(repository, large, counter)
            end_s += _PAUSE_S
        self._loop.call_later(_QUIET_S, self._watch_pause, repository_id, end_s, put_off)

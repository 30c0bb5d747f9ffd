"""Derived files of large packs are made before a client waits for them.

Owns when: as soon as this node reads a repository with a large pack whose table of changes is
missing. That happens on every node, after each large push and each consolidation. A separate worker
process of the lowest priority handles one pack at a time. Nothing depends on it: until the files
are there fetches are answered in another way. Must not know what is in the files.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict

from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.disk.layout import CHANGES_KIND, derived_path
from quorepo.storage.errors import QuorepoError
from quorepo.storage.git.fetch_jobs import Derive
from quorepo.storage.git.pack_changes import CHANGES_OBJECTS_MIN
from quorepo.storage.limits import StorageLimits
from quorepo.storage.logs import fields
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.kept_worker import KeptWorker

log = logging.getLogger(__name__)

# How many checked packs are remembered. Other packs are checked again, which costs a look into a
# folder.
_SEEN_MAX = 10_000
_QUEUE_MAX = 1000


class Derivation:
    """The queue of packs, and what works on it."""

    def __init__(self, reads: Reads, metrics: EdgeMetrics, limits: StorageLimits) -> None:
        self._reads = reads
        self._metrics = metrics
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._seen: OrderedDict[tuple[str, bytes], None] = OrderedDict()
        self._queue: asyncio.Queue[tuple[Derive, PackSetDescription]] = asyncio.Queue(_QUEUE_MAX)
        self.waiting = 0  # packs that wait for their derived files, or are being given them

    def look(self, view: RepositoryView) -> None:
        """Puts the packs that lack files into the queue. May be called in any thread."""
        wanted = []
        for row in view.pack_rows:
            if row.object_count < CHANGES_OBJECTS_MIN:
                continue  # most, after every commit
            if (view.repository_id, row.digest) in self._seen:
                continue
            pack, _ = view.layout.pack_paths(view.repository_id, row.digest)
            if not derived_path(pack, row.digest, CHANGES_KIND).exists():
                wanted.append(row.digest)
        if wanted:
            repository = view.describe()
            with contextlib.suppress(RuntimeError):  # the loop is closed: this process ends
                self._loop.call_soon_threadsafe(self._put, repository, wanted)

    async def run(self) -> None:
        """Makes files; for ever."""
        self._reads.on_new_view = self.look
        worker = KeptWorker(self._limits)  # a busy repository gets a merged pack every few seconds
        try:
            while True:
                await self._derive(worker, *await self._queue.get())
        finally:
            await worker.close()

    async def _derive(
        self, worker: KeptWorker, job: Derive, repository: PackSetDescription
    ) -> None:
        started = time.monotonic()
        result = "failed"
        try:
            await worker.run(job, repository, self._limits.worker_timeout_s)
            result = "done"
        except QuorepoError as error:
            # The pack may be gone by now. If it is not, the next start tries again.
            log.warning("derived files not made", extra=fields(error=str(error)))
        finally:
            self.waiting -= 1
            self._metrics.derivations.labels(result).inc()
            self._metrics.derivation_seconds.inc(time.monotonic() - started)

    def _put(self, repository: PackSetDescription, digests: list[bytes]) -> None:
        for digest in digests:
            key = (repository.repository_id, digest)
            if key in self._seen or self._queue.full():
                continue
            self._seen[key] = None
            if len(self._seen) > _SEEN_MAX:
                self._seen.popitem(last=False)
            self.waiting += 1
            self._queue.put_nowait((Derive(digest), repository))

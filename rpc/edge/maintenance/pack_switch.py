"""The steps that consolidation and pruning share: build a new pack, replace the old packs with it,
and report the result.

A node runs one long run at a time, and short merges beside it. Each kind has its own worker
process, because the edge's workers are there for clients. A long run takes its packs, and short
merges leave those alone.
"""

import asyncio
import contextlib
import dataclasses
import logging
import sys
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from weakref import WeakValueDictionary

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.pack_use import shared_packs
from quorepo.cluster.state.lookups.usage import merged_thin_bytes
from quorepo.cluster.state.machine.lookups.tier import tier_of
from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.cluster.state.rows import PackRow
from quorepo.cluster.tier.tier_config import TierSection
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.core_client.rejections import PacksChanged
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.writes.verification import pack_addition
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.inventory import is_stored
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance.maintenance_plan import PackSize
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.processes.logs import fields
from quorepo.storage.verify.ingest import IngestResult
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.reused_worker import ReusedWorker

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 2.0  # how often to ask whether the replicas' checks are still needed

Progress = Callable[[str], None]


@dataclasses.dataclass(frozen=True, slots=True)
class MaintenanceOutcome:
    """What a consolidation or prune did; all counts are 0 when there was nothing to do."""

    revision: tuple[int, int]  # (incarnation, counter) that the repository is at now
    packs_before: int
    packs_after: int
    packs_removed: int = 0
    bytes_removed: int = 0
    bytes_added: int = 0
    objects: int = 0  # in the new pack
    objects_dropped: int = 0  # pruned, or omitted as duplicates
    lfs_files_dropped: int = 0
    lfs_bytes_dropped: int = 0

    def after(self, earlier: MaintenanceOutcome) -> MaintenanceOutcome:
        """Returns the combined outcome of an earlier run and this one."""
        return dataclasses.replace(
            self,
            packs_before=earlier.packs_before,
            packs_removed=earlier.packs_removed + self.packs_removed,
            bytes_removed=earlier.bytes_removed + self.bytes_removed,
            bytes_added=earlier.bytes_added + self.bytes_added,
            objects_dropped=earlier.objects_dropped + self.objects_dropped,
            lfs_files_dropped=earlier.lfs_files_dropped + self.lfs_files_dropped,
            lfs_bytes_dropped=earlier.lfs_bytes_dropped + self.lfs_bytes_dropped,
        )


@dataclasses.dataclass(slots=True)
class Run:
    """Holds the outcome of one consolidation or prune, for the metrics."""

    outcome: MaintenanceOutcome | None = None


def silent(_message: str) -> None:
    """Discards a progress message."""


def replacing(replaced: Collection[PackRow], result: IngestResult) -> log_pb2.PackAddition:
    """Returns the log command's record of the new pack `result`, which replaces the packs
    `replaced` in a merge or prune.
    """
    addition = pack_addition(result)
    addition.thin_bytes = merged_thin_bytes(result.thin_bytes, replaced)
    return addition


@dataclasses.dataclass(eq=False, repr=False)
class PackSwitch:
    """Builds a new pack and replaces old packs with it, for consolidations and prunes."""

    core: Core
    disk: DiskReserve
    reads: Reads
    clock: Clock
    metrics: EdgeMetrics
    limits: StorageLimits
    tier: TierSection

    def __post_init__(self) -> None:
        self.search_s_max = self.limits.worker_timeout_s / 12  # of a long merge's search for deltas
        self.lock = asyncio.Lock()  # one long run at a time on a node
        self.taken: set[bytes] = set()  # the packs of that run
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._long_worker, self._short_worker = ReusedWorker(self.limits), ReusedWorker(self.limits)
        self.running: list[tuple[str, str]] = []  # kind and path of the runs that work or wait

    async def close(self) -> None:
        """Stops the worker processes that build merged and pruned packs."""
        await asyncio.gather(self._long_worker.close(), self._short_worker.close())

    def lock_for(self, path: str) -> asyncio.Lock:
        """Returns a repository's maintenance lock, which keeps two merges or prunes from replacing
        the same pack.

        A short merge holds it throughout, and a long run until it has claimed its packs.
        """
        return self._turns.setdefault(path, asyncio.Lock())

    @contextlib.asynccontextmanager
    async def long_run(self) -> AsyncIterator[None]:
        """Holds the node-wide lock for long merges and prunes during the `with` block, and then
        lets short merges use the packs that the run had reserved (`taken`).
        """
        async with self.lock:
            try:
                yield
            finally:
                self.taken.clear()

    @contextlib.contextmanager
    def tracked_run(self, kind: str, path: str) -> Iterator[Run]:
        """Shows a maintenance run in the node's status during the `with` block, and records its
        result and duration in the metrics, however it ends.
        """
        started = time.monotonic()
        run = Run()
        self.running.append((kind, path))
        try:
            yield run
        finally:
            self.running.remove((kind, path))
            result = "failed"
            if run.outcome is not None:
                is_done = run.outcome.packs_removed or run.outcome.lfs_files_dropped
                result = "done" if is_done else "nothing"
            self.metrics.maintenance_runs.labels(kind, result).inc()
            self.metrics.maintenance_seconds.labels(kind).inc(time.monotonic() - started)

    async def is_here(self, repository_id: str) -> bool:
        """Returns whether all of the repository's packs are on this node's disk, and not only in
        cold storage. Asking does not delay an eviction.
        """
        if not self.reads.loads.is_on:
            return True
        reader, folder = (
            self.reads.states.reader(GROUP_STORAGE),
            self.reads.states.layout(GROUP_STORAGE).repositories,
        )

        def check() -> bool:
            rows = reader.packs(repository_id)
            return all(is_stored(folder, repository_id, row.digest) for row in rows)

        return await asyncio.to_thread(check)

    async def sizes(self, repository_id: str, rows: Sequence[PackRow]) -> list[PackSize]:
        """Returns each pack's size and age, and whether forks share it, for planning a merge or
        prune.
        """
        reader = self.reads.states.reader(GROUP_STORAGE)
        shared = await asyncio.to_thread(reader.read, lambda db: shared_packs(db, repository_id))
        return [
            PackSize(
                row.digest, row.object_count, row.pack_bytes, row.arrived_ms,
                is_inherited=row.added_counter == INHERITED_COUNTER, is_shared=row.digest in shared,
                base_bytes=row.pack_bytes - row.thin_bytes,
            )
            for row in rows
        ]  # fmt: skip

    async def backlog_budget(self) -> int:
        """Returns how many bytes of packs automatic maintenance may rewrite without overfilling the
        upload backlog of cold storage.

        A new pack joins the tier's backlog, and pushes must keep half of the space below
        tier.backlog_bytes_max.
        """
        tier = await asyncio.to_thread(self.reads.states.reader(GROUP_STORAGE).read, tier_of)
        if tier is None:
            return sys.maxsize
        return max(0, self.tier.backlog_limit(self.disk.total_bytes()) - tier.new_bytes) // 2

    async def build[T](
        self,
        job: Job[T],
        repository: PackSetDescription,
        replaced_bytes: int,
        progress: Progress,
        *,
        is_short: bool = False,
    ) -> T:
        """Runs a worker job that writes a merged or pruned pack durably into this node's
        quarantine, and returns the job's result.

        Raises StorageFull, before anything is built, when a pack as large as those it replaces
        would not leave the reserve of this node's disk. Loads the packs if one is evicted.
        """
        loads = self.reads.loads
        await self.disk.await_space(replaced_bytes)
        worker = self._short_worker if is_short else self._long_worker
        # Packs that are here get no lease, because a lease counts as a use.
        async with (
            contextlib.nullcontext() if loads.is_on_disk(repository) else loads.held(repository)
        ):
            return await worker.run(job, repository, self.limits.worker_timeout_s, progress)

    def command_at(self, origin: Origin, counter: int, removed: Iterable[bytes]) -> log_pb2.Command:
        """Returns an empty log command for replacing the packs `removed`, with a request id derived
        from their digests and the repository's revision `counter`.

        A retry finds them replaced, and a rebuilt pack does not inherit the refusal of earlier
        packs.
        """
        packs = b"".join(removed).hex()
        command = origin.step(f"replace packs at {counter}: {packs}").command()
        # Building and checking may have taken longer than requests are remembered.
        command.first_seen_ms = self.clock.now_ms()
        return command

    async def verify_on_replicas(
        self,
        view: RepositoryView,
        pack: log_pb2.PackAddition,
        removed: Collection[bytes],
        command: log_pb2.Command,
    ) -> None:
        """Sends a merged or pruned pack to all reachable replicas, and has them verify that
        `command` may replace the packs `removed` with it.

        Raises:
            PacksChanged: packs that it removes disappeared meanwhile, so no replica can check it.
            Unavailable: no majority checked it in twice `limits.worker_timeout_s`.
            Rejected: a replica finds it wrong.
        """
        checks = asyncio.create_task(
            self.core.replicate_pack(
                view.group,
                view.repository_id,
                pack,
                2 * self.limits.worker_timeout_s,  # this node checks first, then the others
                replacement=command,
            )
        )
        try:
            while not (await asyncio.wait({checks}, timeout=_POLL_INTERVAL_S))[0]:
                rows = await asyncio.to_thread(
                    self.reads.states.reader(view.group).packs, view.repository_id
                )
                if not {row.digest for row in rows}.issuperset(removed):
                    raise PacksChanged(
                        "the packs were replaced while replicas checked a replacement"
                    )
            await checks
        finally:
            checks.cancel()

    def record_replacement(
        self,
        command: log_pb2.Command,
        applied: log_pb2.Result,
        before: Sequence[PackRow],
        digests: Sequence[bytes],
        result: IngestResult | None,
        dropped: int,
    ) -> MaintenanceOutcome:
        """Logs and counts a committed replacement of the packs `digests`, and
        returns its outcome."""
        added = set() if result is None else {result.digest}
        going = set(digests) - added
        removed = [row for row in before if row.digest in going]
        revision = applied.repository.revision
        outcome = MaintenanceOutcome(
            revision=(revision.incarnation, revision.counter),
            packs_before=len(before),
            packs_after=len(({row.digest for row in before} - going) | added),
            packs_removed=len(removed),
            bytes_removed=sum(row.pack_bytes for row in removed),
            bytes_added=0 if result is None else result.pack_bytes,
            objects=0 if result is None else result.object_count,
            objects_dropped=dropped,
            lfs_files_dropped=applied.repository.lfs_files_dropped,
            lfs_bytes_dropped=applied.repository.lfs_bytes_dropped,
        )
        self.metrics.maintenance_packs_removed.inc(outcome.packs_removed)
        log.info(
            "packs replaced",
            extra=fields(
                repository=applied.repository.repository_id,
                kind=command.WhichOneof("kind"),
                packs_removed=outcome.packs_removed,
                bytes_removed=outcome.bytes_removed,
                bytes_added=outcome.bytes_added,
                objects=outcome.objects,
                objects_dropped=outcome.objects_dropped,
                lfs_files_dropped=outcome.lfs_files_dropped,
                lfs_bytes_dropped=outcome.lfs_bytes_dropped,
            ),
        )
        return outcome

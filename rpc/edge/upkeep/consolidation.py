"""Consolidation of repositories: one node builds, all replicas check, one entry switches.

Owns what is merged when, the order of the steps and the retries:

    look      the repository at its newest revision, and which of its packs to merge
    build     in a worker process of its own, below everything else in priority
    copy      to every replica that can be reached; each checks it before it acknowledges it
    switch    ReplacePacks; refused when the packs changed meanwhile, and then all over

pruning.py removes unreachable objects; this module also decides when to look for them.

The node that was asked builds; the automatic runs are those of the node that leads the storage
group, so that normally one node does them. Nothing depends on that: two nodes that consolidate one
repository at the same time waste work, and the log refuses the second. Pushes go on all the while:
what they add is not among the packs that are replaced. Must not know HTTP or gRPC, nor what is in a
pack.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Sequence

from quorepo.cluster.state.rows import PackRow, PackUse
from quorepo.rpc.config.sections import NodeSection, StorageSection
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import PacksChanged, check_result
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import GROUP_DIRECTORY, GROUP_STORAGE, Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin, Origins
from quorepo.rpc.edge.upkeep.pack_switch import Outcome, PackSwitch, Progress, silent
from quorepo.rpc.edge.upkeep.pruning import Pruning
from quorepo.rpc.edge.writes.repository_paths import object_format_message
from quorepo.rpc.edge.writes.verification import pack_addition
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.logs import fields
from quorepo.storage.upkeep.upkeep_jobs import Consolidate
from quorepo.storage.upkeep.upkeep_plan import PackSize, geometric, of_one_age, within_bytes

log = logging.getLogger(__name__)

_ATTEMPTS_MAX = 5
_BACKOFF_S = 0.5
_PAGE = 500
_FAILURE_PAUSE_S, _FAILURE_PAUSE_S_MAX = 30.0, 3600.0
# Repeated objects in a few packs are not worth a run.
_PACKS_MIN = 8

Choose = Callable[[Sequence[PackSize]], Sequence[PackSize]]


class Upkeep:
    """Keeps repositories in few packs; one run at a time on a node."""

    def __init__(
        self,
        core: Core,
        pack_switch: PackSwitch,
        pruning: Pruning,
        reads: Reads,
        origins: Origins,
        clock: Clock,
        stopping: asyncio.Event,
        metrics: EdgeMetrics,
        node: NodeSection,
        storage_config: StorageSection,
    ) -> None:
        self._core = core
        self._pack_switch = pack_switch
        self._pruning = pruning
        self._reads = reads
        self._origins = origins
        self._clock = clock
        self._stopping = stopping
        self._metrics = metrics
        self._node = node
        self._storage_config = storage_config
        self._storage = reads.reader(GROUP_STORAGE)
        self._directory = reads.reader(GROUP_DIRECTORY)
        self._leads_since_s: float | None = None  # Unix time
        # Of repositories whose last automatic run of a kind failed: when to try again, and the
        # pause then.
        self._failed: dict[tuple[str, bool], tuple[float, float]] = {}

    # ---- on demand

    async def optimize(
        self,
        path: str,
        origin: Origin,
        *,
        incremental: bool = False,
        progress: Progress | None = None,
    ) -> Outcome:
        """Merges all packs of a repository into one; `incremental`: only the small ones of them.

        Raises:
            NotFound, Unavailable, OutcomeUnknown, StorageFull, DamagedPack
            Rejected: a replica refuses the new pack; a bug, or a damaged disk. Nothing changed.
        """
        choose: Choose = geometric if incremental else list
        return await self._repeat(path, origin, choose, progress or silent)

    async def prune(
        self, path: str, origin: Origin, *, grace_s: float | None, progress: Progress | None = None
    ) -> Outcome:
        """Removes objects that nothing has led to for `grace_s`; see `Pruning.prune`.

        Raises: as `optimize`.
        """
        return await self._pruning.prune(path, origin, grace_s=grace_s, progress=progress or silent)

    # ---- by itself

    async def run(self) -> None:
        """Looks after what needs it while this node leads the storage group; for ever."""
        settings = self._storage_config
        while True:
            await asyncio.sleep(settings.consolidation_interval_s)
            try:
                if (settings.consolidate or settings.prune) and await self._leads():
                    await self._look()
            except QuorepoError as error:
                log.warning("upkeep has to wait", extra=fields(error=str(error)))
            except Exception:
                # A bug here must not take clients down with it; it is loud, and the next round
                # may be luckier.
                log.exception("upkeep failed")

    async def _look(self) -> None:
        """One round over all repositories."""
        after = ""
        seen: set[str] = set()
        while not self._stopping.is_set():
            page = await asyncio.to_thread(self._storage.pack_use, after, _PAGE, 1)
            for use in page:
                seen.add(use.repository_id)
                if choose := self._choice(use):
                    await self._look_after(use, choose)
                if self._pruning.is_due(use, self._leads_since_s or 0.0):
                    await self._look_after(use, None)
            if len(page) < _PAGE:
                self._pruning.forget(seen.__contains__)
                return
            after = page[-1].repository_id

    def _choice(self, use: PackUse) -> Choose | None:
        """How a repository's packs are to be merged; None when they are few enough."""
        settings = self._storage_config
        if not settings.consolidate:
            return None
        if use.pack_count > settings.packs_max:
            return geometric
        repeated = use.repeated_bytes / max(1, use.pack_bytes)
        if use.pack_count >= _PACKS_MIN and repeated > settings.repeated_fraction_max:
            return list
        return None

    async def _look_after(self, use: PackUse, choose: Choose | None) -> None:
        """Merges packs of a repository as `choose` says, or prunes it."""
        repository_id = use.repository_id
        failed = repository_id, choose is None
        not_before, pause_s = self._failed.get(failed, (0.0, _FAILURE_PAUSE_S))
        if time.monotonic() < not_before or not await self._leads():
            return
        paths = await asyncio.to_thread(self._directory.paths_of, repository_id)
        if not paths:
            return
        origin = self._origins.new(f"node:{self._node.name}")
        try:
            if choose is None:
                await self._pruning.look_after(use, paths[0].path, origin)
            else:
                chosen = await self._of_one_age(choose, use.pack_count)
                await self._repeat(paths[0].path, origin, chosen, silent)
            self._failed.pop(failed, None)
        except QuorepoError as error:
            # Nothing waits for it, and each attempt costs as much as one that succeeds.
            self._failed[failed] = (
                time.monotonic() + pause_s,
                min(2 * pause_s, _FAILURE_PAUSE_S_MAX),
            )
            log.warning(
                "repository not pruned" if choose is None else "repository not consolidated",
                extra=fields(repository=repository_id, error=str(error), pause_s=pause_s),
            )

    async def _of_one_age(self, choose: Choose, pack_count: int) -> Choose:
        """The same choice among packs of about one age, if that makes them fewer, and bounded."""
        settings = self._storage_config
        log_time_ms = await asyncio.to_thread(self._storage.log_time_ms)
        is_crowded = pack_count > settings.packs_max

        def chosen(packs: Sequence[PackSize]) -> Sequence[PackSize]:
            for age in of_one_age(packs, log_time_ms, int(settings.prune_grace_s * 1000)):
                if found := within_bytes(choose(age), settings.consolidation_bytes_max):
                    return found
            if not is_crowded:
                return []
            return within_bytes(choose(packs), settings.consolidation_bytes_max)

        return chosen

    async def _leads(self) -> bool:
        status = await self._core.status(this_node_only=True)
        leads = any(g.group == GROUP_STORAGE and g.role == "leader" for g in status.groups)
        if not leads:
            self._leads_since_s = None
        elif self._leads_since_s is None:
            self._leads_since_s = self._clock.now_ms() / 1000
        return leads

    # ---- the steps

    async def _repeat(
        self, path: str, origin: Origin, choose: Choose, progress: Progress
    ) -> Outcome:
        """Runs attempts until one is not overtaken by another change of the packs."""
        with self._pack_switch.counted("consolidate", path) as run:
            for number in range(_ATTEMPTS_MAX):
                try:
                    async with self._pack_switch.lock:
                        run.outcome = await self._consolidate(path, origin, choose, progress)
                    return run.outcome
                except PacksChanged as error:
                    log.info("packs changed meanwhile", extra=fields(error=str(error)))
                    self._metrics.upkeep_retries.labels("consolidate").inc()
                    await asyncio.sleep(_BACKOFF_S * 2**number * random.uniform(0.5, 1))  # noqa: S311
            raise Unavailable(
                "the packs change faster than they are merged", next_step="try again later"
            )

    async def _consolidate(
        self, path: str, origin: Origin, choose: Choose, progress: Progress
    ) -> Outcome:
        view = await self._reads.open(path)
        chosen = choose([_size(row) for row in view.pack_rows])
        if len(chosen) < 2:
            return _unchanged(view)
        digests = [pack.digest for pack in chosen]
        job = Consolidate(frozenset(digests), view.layout.new_upload())
        replaced_bytes = sum(pack.pack_bytes for pack in chosen)
        result = await self._pack_switch.build(job, view.describe(), replaced_bytes, progress)
        if result is None:
            return _unchanged(view)
        command = self._pack_switch.command_at(origin, view.row.counter, digests)
        body = command.replace_packs
        body.repository_id = view.repository_id
        body.prune_epoch = view.row.prune_epoch
        body.object_format = object_format_message(view.object_format)
        body.removed.extend(digests)
        body.added.append(pack_addition(result))
        progress("Replicas check the new pack")
        await self._pack_switch.prove(view, pack_addition(result), digests, command)
        # Checking may have taken longer than requests are remembered.
        command.first_seen_ms = self._clock.now_ms()
        applied = check_result(await self._core.propose(view.group, command, PROPOSE_TIMEOUT_S))
        repeated = sum(pack.object_count for pack in chosen) - result.object_count
        return self._pack_switch.switched(
            command, applied, view.pack_rows, digests, result, repeated
        )


def _size(row: PackRow) -> PackSize:
    return PackSize(row.digest, row.object_count, row.pack_bytes, row.arrived_ms)


def _unchanged(view: RepositoryView) -> Outcome:
    count = len(view.pack_rows)
    return Outcome(view.row.revision, packs_before=count, packs_after=count)

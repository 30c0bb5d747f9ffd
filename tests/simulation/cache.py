"""A node's disk as a cache of the tier: the product's `Uploader`, `Evictor`, `Sweeper`, `Loader`.

Imitated: the cut of the log (compaction.py), and the fetch from a peer.
"""

import asyncio
import contextlib
import sqlite3
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from prometheus_client import CollectorRegistry

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.sweep import Sweeper
from quorepo.cluster.tier.cached_disk import CachedDisk, StoreFails
from quorepo.cluster.tier.eviction import Evictor
from quorepo.cluster.tier.loading import Loader
from quorepo.cluster.tier.uploader import Uploader
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.errors import FatalError, Unavailable
from simulation.events import Violation
from simulation.loop import VirtualLoop

if TYPE_CHECKING:
    from simulation.node import Node
    from simulation.tier import Tier

GROUP, CLUSTER = 1, "simulated"

_METRICS = ClusterMetrics(CollectorRegistry())
_ROOMY = SimpleNamespace(
    low=lambda: False,
    free_bytes=lambda: 2**40,
    total_bytes=lambda: 2**40,
    reserve_bytes=0,
    drop_measurement=lambda: None,
)


class Cache:
    """One life of a node."""

    def __init__(self, node: Node, tier: Tier) -> None:
        self._node, self._tier, packs = node, tier, node.packs
        self.loop, self.lock = VirtualLoop(node), asyncio.Lock()
        self.is_evicting = False
        stores, me = tier.stores_of_a_life(), cast(Any, self)
        parts = SimpleNamespace(
            layouts=packs.layouts, held=packs.held, space=_ROOMY, stores=packs.stores
        )
        disk = CachedDisk(
            group=GROUP,
            disk=cast(Any, parts),
            apply=packs.apply,
            stores=stores,
            free_bytes_min=0,
            metrics=_METRICS,
            on_fatal=self._end,
        )
        disk.reader = cast(Any, SimpleNamespace(read=packs.read))
        assert node.snapshots is not None
        sweeper = Sweeper(
            host=me,
            layouts=packs.layouts,
            stores=packs.stores,
            locks={GROUP: self.lock},
            held=packs.held,
            wanted=node.snapshots.wanted,
            sent=node.snapshots.sent,
            retention=cast(Any, None),
            metrics=_METRICS,
            cut_log=self._cut_log,
            pause_left_s=lambda: 0,
            writes_base=lambda group: False,
        )
        self._evictor = Evictor(disk, sweeper, self.lock, CLUSTER)
        self._loader = Loader(disk, self._evictor, me, lambda group, leader: ())
        self._uploader = Uploader(me, stores, disk.layout)

    # ---- what a schedule asks for

    def upload(self) -> None:
        with contextlib.suppress(StoreFails):
            self._uploader.step(CLUSTER, backlog_bytes_max=0)

    async def evict(self, repository_id: str) -> None:
        node, tier = self._node, self._tier
        if self.is_evicting:
            return
        before, lost = node.packs.in_folder(repository_id), tier.lost_copies()
        self.is_evicting, first = True, node.first(GROUP)
        try:
            answer = await self._evictor.evict_now(repository_id)
        except Unavailable:
            return
        finally:
            self.is_evicting = False
        if not answer.evicted_bytes:
            return
        node.world.count("tier: evictions")
        node.events.note(f"{node} evicts {answer.evicted_bytes} bytes of {repository_id[0]}")
        node.packs.check(GROUP)
        gone = before & node.packs.named(repository_id) - node.packs.in_folder(repository_id)
        if gone & lost & tier.lost_copies():
            raise Violation(f"tier: {node} evicts a pack that the store has lost")
        tier.after_eviction(node, has_cut=node.first(GROUP) > first)

    async def use(self, repository_id: str, seconds: float) -> None:
        """Loads the repository, and reads it for so long."""
        node, packs = self._node, self._node.packs
        store, named = packs.stores[GROUP], packs.named(repository_id)
        was_cold = not named <= packs.in_folder(repository_id)
        try:
            async with self._loader.for_check(repository_id, (), is_whole=True, may_load=True):
                await asyncio.sleep(seconds)
                lacking = named & packs.named(repository_id) - packs.in_folder(repository_id)
                if lacking and store is packs.stores[GROUP]:  # a snapshot ends every lease
                    raise Violation(f"tier: {node} lacks a pack of a repository that is in use")
        except Unavailable as error:
            if node.world.healed and not seconds:
                raise Violation(f"tier: {node} cannot load at rest: {error}") from error
            node.world.count("tier: loads that failed")
        else:
            node.world.counts["tier: loads"] += was_cold

    # ---- what the product's parts ask for

    def read[T](self, group: int, function: Callable[[sqlite3.Connection], T]) -> T:
        return self._node.packs.read(function)

    def propose(self, group: int, command: log_pb2.Command) -> log_pb2.Result:
        self._tier.propose_after_a_pause(command.stored)
        return log_pb2.Result()

    def run_on(self, group: int, action: Callable[[Any], Any]) -> Any:
        assert self._node.host is not None
        future = self._node.host.run_on(group, action)
        self._node.wake()
        return future

    async def _cut_log(self, group: int, index: int) -> None:
        node = self._node
        if node.first(group) < index:
            async with self.lock:
                durable = await asyncio.to_thread(node.states[group].sync)
                assert node.snapshots is not None
                pinned = node.snapshots.pinned_index(group)
                await asyncio.wrap_future(
                    self.run_on(group, lambda raft: raft.snapshots.compact(durable, pinned, index))
                )

    async def fetch(self, peers: object, header: peer_pb2.PackHeader) -> None:
        if not any(other.packs.has(header.digest) for other in self._node.world.alive()):
            raise Unavailable("no peer has it")
        self._node.packs.stage(GROUP, header.digest)

    def _end(self, error: FatalError) -> None:
        self._node.ended(error)

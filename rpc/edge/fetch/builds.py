"""Runs the worker jobs of fetches, and builds each pack once for the whole node.

A front has no workers and no cached packs. So fetches use the interfaces `Builds` and `PackPin`,
which a front implements by calling the edge.
"""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from quorepo.rpc.edge.fetch.fetch_cache import FetchCache, ResponsePack
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.slots import RequestSlots
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.git.builder.fetch_jobs import BuildPack, BuiltPack, Negotiate
from quorepo.storage.git.protocol.fetch_request import Negotiation
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool

Prepare = Callable[[Path], Awaitable[BuildPack]]  # returns the job that writes to this file


class PackSource(NamedTuple):
    """The repository's stored packs, from which a fetch's pack is built."""

    repository: PackSetDescription
    object_format: ObjectFormat
    packs_bytes: int

    @classmethod
    def of(cls, view: RepositoryView) -> PackSource:
        """Describes the packs that a view of a repository has."""
        size = sum(row.pack_bytes for row in view.pack_rows)
        return cls(view.describe(), view.object_format, size)


class PackPin(Protocol):
    """A request's pin on one entry of the pack cache, which protects it from LRU eviction."""

    answer: ResponsePack | None
    source: str  # hit, shared or built

    async def check_capacity(self) -> None:
        """Raises Unavailable if the node's limit on concurrent fetch jobs is reached and their
        queue is full.
        """

    async def build(self, packs: PackSource, prepare: Prepare, notify: Notify) -> ResponsePack:
        """Builds the pack for a fetch, or waits for an identical build that is already running."""

    async def narrow(self) -> None:
        """Switches this fetch to a more specific key in the pack cache, which it shares only with
        fetches that see the same refs and stored packs (`view_digest`).
        """

    async def drop(self) -> None:
        """Removes a fetch's pack from the cache of built packs, because it could not be sent."""


class Builds(Protocol):
    """The interface through which fetches run worker jobs and use the node's pack cache."""

    async def run[T](self, job: Job[T], repository: PackSetDescription) -> T:
        """Runs a job in a worker process, after waiting for a free fetch slot."""

    async def negotiate(
        self, key: bytes, job: Negotiate, repository: PackSetDescription
    ) -> Negotiation:
        """Finds a fetch's common commits in a worker. `key` is the result's cache key."""

    def pin(
        self, key: bytes, seen: bytes, packs: Sequence[bytes]
    ) -> contextlib.AbstractAsyncContextManager[PackPin]:
        """Looks up a fetch's entry in the cache of built packs, and pins it against LRU eviction
        while it is in use.

        `seen` is the request's `view_digest`, and `packs` has the digests of its stored packs. A
        cached pack that does not fit them is not returned.
        """


@dataclasses.dataclass(eq=False, repr=False)
class EdgeBuilds:
    """Runs the worker jobs of fetches and caches their packs, in the edge process, which owns the
    workers and that cache.
    """

    cache: FetchCache
    disk: DiskReserve
    loads: Loads
    slots: RequestSlots
    workers: WorkerPool
    metrics: EdgeMetrics
    limits: StorageLimits

    async def run[T](
        self, job: Job[T], repository: PackSetDescription, notify: Notify | None = None
    ) -> T:
        """Runs a fetch's job in a worker process, after waiting for a free fetch slot."""
        # Only requests that need a worker take a slot: a hundred clients may wait for one build.
        async with self.slots.take():
            return await self.workers.run(job, repository, self.limits.worker_timeout_s, notify)

    async def negotiate(
        self, key: bytes, job: Negotiate, repository: PackSetDescription
    ) -> Negotiation:
        """Finds the commits that a fetching client and the repository share, in a worker."""
        return await self.run(job, repository)

    @contextlib.asynccontextmanager
    async def pin(
        self, key: bytes, seen: bytes, packs: Sequence[bytes]
    ) -> AsyncIterator[EdgePackPin]:
        """Looks up a fetch's entry in the cache of built packs, and pins it against LRU eviction
        while it is in use.
        """
        answer = self.cache.get(key)
        if answer is not None and not answer.fits(seen, packs) and self.cache.drop_idle({key}):
            key += seen  # others still get it
        with contextlib.ExitStack() as held:
            yield EdgePackPin(self, key, seen, held)


class EdgePackPin:
    """A fetch's pin on one entry of the cache of built packs, in the edge process, which owns that
    cache.
    """

    def __init__(
        self, builds: EdgeBuilds, key: bytes, seen: bytes, held: contextlib.ExitStack
    ) -> None:
        self._builds, self._cache = builds, builds.cache
        self._key, self._seen, self._held = key, seen, held
        held.enter_context(self._cache.using(key))
        self.answer = self._cache.get(key)
        self.source = "hit" if self.answer else "built" if self.needs_job else "shared"

    @property
    def needs_job(self) -> bool:
        """Whether the pack for this fetch is neither cached nor being built, so that a worker must
        build it.
        """
        return not (self._cache.get(self._key) or self._cache.is_building(self._key))

    async def check_capacity(self) -> None:
        """Raises Unavailable if the node's limit on concurrent fetch jobs is reached and their
        queue is full.
        """
        self._builds.slots.check_capacity()

    async def build(self, packs: PackSource, prepare: Prepare, notify: Notify) -> ResponsePack:
        """Builds and caches the pack for a fetch, or waits for an identical build that is already
        running.
        """
        builds, disk, loads = self._builds, self._builds.disk, self._builds.loads

        async def build(out: Path, notify_all: Notify) -> BuiltPack:
            job = await prepare(out)
            with builds.metrics.build_seconds.time():
                work = builds.run(job, packs.repository, notify_all)
                return await self._cache.run_with_space_check(disk, out, work)

        async def evict_others() -> None:
            # An answer must leave twice the reserve free, and is hardly larger than the packs.
            size = min(packs.packs_bytes, disk.total_bytes() // 4)
            async with loads.held(packs.repository):
                await loads.reclaim_space(disk.reserve_bytes + size)

        reclaim_space = evict_others if loads.is_on else None
        self.answer = await self._cache.build(
            self._key, packs.object_format, build, notify, reclaim_space, self._seen
        )
        return self.answer

    async def narrow(self) -> None:
        """Switches this fetch to a more specific key in the pack cache, which it shares only with
        fetches that see the same refs and stored packs (`view_digest`).
        """
        self._key += self._seen
        self._held.enter_context(self._cache.using(self._key))

    async def drop(self) -> None:
        """Removes a fetch's pack from the cache of built packs, because it could not be sent."""
        self._cache.drop(self._key)

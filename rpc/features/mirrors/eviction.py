"""Evicts the least recently read repositories of a cache, when it has reached its quota.

A *cache* is a folder of mirrors that are fetched from their source on demand, so the next read
brings an evicted repository back. Each reader renews `read_ms` in the mirror's replicated state.
That is both the order of eviction and a lease, during which the repository is not evicted.

Eviction first marks that state by compare-and-swap, so either a reader or the eviction wins. It
then deletes the repository. Any node that finds the mark finishes that. DESIGN.md has the details.
"""

import contextlib
import dataclasses
import logging
import math

from msgspec.structs import replace

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.eviction import least_recently_read
from quorepo.cluster.state.lookups.usage import files_of
from quorepo.cluster.state.machine.lookups.access import policies_on
from quorepo.cluster.state.machine.schema.policy_kinds import WEBHOOK_STATE
from quorepo.internal.v1.webhook_pb2 import WebhookState
from quorepo.rpc.edge.background import DeletionPaused, is_deletion_paused
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.shared_calls import SharedCalls
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.forge_sessions import ForgeSessions
from quorepo.rpc.features.mirrors.records import HEAD, Mirror, State
from quorepo.storage.errors import NotFound, OutcomeUnknown, StorageFull, Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# A reader's lease. The difference covers the interval of renewals and the skew of clocks.
_RENEW_MS, _LEASE_MS = 30_000, 60_000


@dataclasses.dataclass(eq=False, repr=False)
class Eviction:
    """Deletes a full cache's least recently read repositories, and records reads to protect those
    in use.
    """

    folders: FolderRepositories
    sessions: ForgeSessions
    clock: Clock
    metrics: EdgeMetrics

    def __post_init__(self) -> None:
        self._authorizer, self._reads = self.folders.authorizer, self.folders.reads
        self._renewals: SharedCalls[bool] = SharedCalls()

    async def hold(self, path: str) -> None:
        """Protects a cache's repository from deletion for space before a read, or finishes such a
        deletion if it has begun.
        """
        if (mirror := self.folders.mirror_at(path)) and mirror.evicts:
            await self.renew(mirror)
        if (mirror := self.folders.mirror_at(path)) and mirror.state.is_evicted:
            async with self._authorizer.as_owner(self.folders.folder_above(mirror)) as owner:
                await self._finish(mirror, owner.user)

    async def renew(self, mirror: Mirror) -> None:
        """Updates the stored time of a cache repository's last read if it is old, which postpones
        its deletion for space.

        A read must not fail because of this write.
        """

        def renewed(state: State) -> State:
            now_ms = self.clock.now_ms()
            is_due = abs(now_ms - state.read_ms) > _RENEW_MS and not state.is_evicted
            return replace(state, read_ms=now_ms) if is_due else state

        if renewed(mirror.state) != mirror.state and not self.folders.directory.is_cut_off:
            try:
                note = self.folders.note
                await self._renewals.run(
                    mirror.key, lambda _: note(mirror, renewed), lambda _: None
                )
            except (NotFound, OutcomeUnknown, StorageFull, Unavailable) as error:
                log.info("read not recorded", extra=fields(path=mirror.path, error=str(error)))

    async def free(self, growing: Mirror, below: str, size_bytes: int) -> int | None:
        """Makes space for the cache repository `growing`, by deleting the least recently read
        others in the folder `below`.

        It frees `size_bytes`, or one repository if that is 0, and returns None. If too little can
        be evicted, it evicts nothing, and returns the bytes that it could have freed.
        Raises DeletionPaused for one lease after a jump of the clock, until readers have renewed.
        """
        folder, now_ms = self.folders.folder_above(growing), self.clock.now_ms()
        if await is_deletion_paused(self.folders.pulls.core, _LEASE_MS / 1000):
            raise DeletionPaused
        below, chosen, total = max(below, folder.path, key=len), [], 0
        ids = await self.folders.directory.many_rows(least_recently_read, below, now_ms, _LEASE_MS)
        async with self._authorizer.as_owner(folder) as owner:
            for mirror in (mirror for key in ids for mirror in self._authorizer.of_repository(key)):
                is_other = (
                    mirror.record.folder == folder.record.folder and mirror.key != growing.key
                )
                if not is_other or abs(now_ms - mirror.state.read_ms) <= _LEASE_MS:
                    continue
                size = await self._size(mirror)
                if (size or not size_bytes) and await self._may_evict(mirror):
                    chosen.append((mirror, size))
                    if (total := total + size) >= size_bytes:
                        break
            else:
                return total
            for mirror, size in chosen:
                if not size or mirror.record.forge_decides or await self.exists_upstream(mirror):
                    await self._evict(mirror, owner.user)
        return None

    async def exists_upstream(self, mirror: Mirror) -> bool:
        """Returns whether the upstream forge still has a cached repository, so that ours is not the
        last copy.

        If not, it is recorded as read just now, so that the next eviction tries others first.
        """
        session = self.sessions.of(mirror)
        with contextlib.suppress(SourceFailed):  # then this may be the last copy
            await session.check("")
            if (await session.listing([HEAD], math.inf)).names:
                return True
        now_ms = self.clock.now_ms()
        await self.folders.note(mirror, lambda state: replace(state, read_ms=now_ms))
        return False

    async def _size(self, mirror: Mirror) -> int:
        return await self._reads.states.in_group(
            GROUP_STORAGE, lambda state: sum(files_of(state, [mirror.repository_id]).values())
        )

    async def _may_evict(self, mirror: Mirror) -> bool:
        view, state = await self._reads.find(mirror.path, consistency="local"), mirror.state
        if not (view and mirror.evicts) or mirror.asked > state.answered:
            return False
        # A waiting event's payload is built from the repository's commits.
        for row in self.folders.directory.rows(policies_on, WEBHOOK_STATE, mirror.resource.scopes):
            if 0 < WebhookState.FromString(row.record).waiting_since_ms < state.read_ms + _LEASE_MS:
                return False
        with contextlib.suppress(NotFound):  # another node has evicted it
            return (mirror.overwrite or not view.refs) and await self.folders.may_delete(mirror)
        return False

    async def _evict(self, mirror: Mirror, owner: str) -> None:
        def marked(state: State) -> State:
            is_unread = state.read_ms == mirror.state.read_ms
            return replace(state, is_evicted=True) if is_unread else state

        with contextlib.suppress(NotFound, Unavailable):  # another node was first
            await self.folders.note(mirror, marked)
        if (now := self.folders.mirror_at(mirror.path)) and now.state.is_evicted:
            await self._finish(now, owner)

    async def _finish(self, mirror: Mirror, owner: str) -> None:
        """Deletes a marked repository, unless it became exempt just before the mark, for
        example by a new grant. Then it removes the mark."""
        key, origin = mirror.repository_id, Origin.of_node(owner, clock_ms=self.clock.now_ms)
        with contextlib.suppress(NotFound):  # another node was first
            is_exempt = not await self._may_evict(mirror)
            view = await self._reads.find(mirror.path)
            if is_exempt and view and view.repository_id == key:
                kept = {"is_evicted": False, "read_ms": self.clock.now_ms()}
                await self.folders.note(mirror, lambda state: replace(state, **kept))
                return
            repositories = self.folders.repositories
            await repositories.delete(mirror.path, origin=origin, only_id=key, evict=True)
            self.metrics.cache_evictions.inc()
            log.info("evicted from a cache", extra=fields(path=mirror.path))

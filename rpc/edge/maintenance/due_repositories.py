"""Finds the repositories that need maintenance, at a cost proportional to the number of changes
rather than of repositories.

Every node follows the table of transactions, so a new leader knows immediately which repositories
have too many packs. A slow round over all repositories finds the rest: those that had too many
packs before this process started, and those whose prune is due by time alone.
"""

import asyncio
import functools
import itertools
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Container, Iterator
from sqlite3 import Connection
from typing import Final

from cachetools import LRUCache

from quorepo.cluster.state.lookups.pack_use import pack_use_after, pack_use_of
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import PackUse
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.maintenance.busy_periods import BusyPeriod
from quorepo.storage.maintenance.maintenance_plan import INHERITED_FACTOR, REPACK_BYTES_MIN, turn_of

# Fewer packs are not worth a run for their repeated objects, nor a run between two searches.
PACKS_MIN: Final = 8
# Pushes are stored with the bases of their deltas. Above this share of the bytes, packs are merged.
_REPEATED_FRACTION_MAX = 0.5
_PAGE = 500
_BUSY_MAX = 10_000  # repositories; the repack of a forgotten one does not wait
_SEARCHED_MIN = 2000  # repositories in one search: about 20 ms
# The first round is faster, because a restart repeats it. It must not take the CPU from requests.
_FIRST_SEARCHED_MIN, _ASSUMED_REPOSITORIES = 10_000, 1_000_000


class DueRepositories:
    """Finds the repositories that need their packs merged or pruned. Owned by one event loop."""

    def __init__(self, storage: StateReader, storage_config: StorageSection) -> None:
        self._storage = storage
        self._storage_config = storage_config
        self.to_merge: dict[str, PackUse] = {}  # by repository id
        # The repositories that a repack may shrink, the first found first. True: it has its turn.
        self.to_repack: dict[str, bool] = {}
        self.to_untangle: dict[str, bool] = {}  # likewise, those that may have a tangled pack
        self._busy: LRUCache[str, BusyPeriod] = LRUCache(_BUSY_MAX)
        self._is_first_round = False  # since this node leads
        self._turns_s = math.inf, math.inf  # the Unix times between which this round's turns began
        self._followed_index: int | None = None  # log index
        self._after = ""  # the repository id that the round has come to
        self._seen: set[str] = set()  # in this round
        self._searched_max = max(_FIRST_SEARCHED_MIN, self._share_of(_ASSUMED_REPOSITORIES))

    def _share_of(self, repositories: int) -> float:
        settings = self._storage_config
        return 2 * repositories * settings.consolidation_interval_s / settings.prune_interval_s

    def has_too_many_packs(self, use: PackUse) -> bool:
        """Returns whether a repository has more packs than it should."""
        return self._surplus(use) > 0

    def _surplus(self, use: PackUse) -> int:
        packs_max = self._storage_config.packs_max
        inherited = max(0, use.inherited_count - INHERITED_FACTOR * packs_max)
        return max(0, use.pack_count + inherited - packs_max)

    @property
    def surplus_packs(self) -> int:
        """The total number of packs by which the repositories queued for a merge exceed
        `storage.packs_max`.
        """
        return sum(map(self._surplus, self.to_merge.values()))

    async def changed(self) -> set[str]:
        """Returns the ids of the repositories that have changed since the last call, and queues
        those with too many packs for a merge.
        """
        if self._followed_index is None:
            self._followed_index = await asyncio.to_thread(self._storage.applied_index)

        changed: set[str] = set()
        index, has_more = self._followed_index, True
        while has_more:
            read = self._storage.changed_repositories
            ids, index, has_more = await asyncio.to_thread(read, index, _PAGE)
            changed |= ids

        await self.recount_packs(changed)
        self._followed_index = index
        return changed

    async def recount_packs(self, repository_ids: Collection[str]) -> None:
        """Counts the packs of these repositories again, and updates the maintenance queues."""
        ids = list(repository_ids)
        for page in itertools.batched(ids, _PAGE, strict=False):
            uses = await self._read(functools.partial(pack_use_of, repository_ids=page))
            for repository_id in page:
                self.to_merge.pop(repository_id, None)
            for use in uses:
                self._note(use)
                if self._may_repack(use):
                    self._note_busy(use)
                    self.untangle_later(use.repository_id)
                    if use.pack_count >= PACKS_MIN:
                        self.to_repack.setdefault(use.repository_id, False)

    def _note_busy(self, use: PackUse) -> None:
        latest = time.monotonic(), use.pack_bytes
        known = self._busy.get(use.repository_id)
        first = latest if known is None else (known.first_s, known.first_bytes)
        self._busy[use.repository_id] = BusyPeriod(*first, *latest)

    def take_repacks(self) -> Iterator[tuple[str, bool]]:
        """Removes and yields the repositories that are queued for a repack. A busy one stays
        queued, unless its scheduled maintenance is due.
        """
        quiet_s = self._storage_config.consolidation_interval_s
        for repository_id in list(self.to_repack):
            period = self._busy.get(repository_id)
            is_busy = period is not None and period.postpones_repack(time.monotonic(), quiet_s)
            if self.to_repack[repository_id] or not is_busy:
                self._busy.pop(repository_id, None)
                yield repository_id, self.to_repack.pop(repository_id)

    def untangle_later(self, repository_id: str, *, has_turn: bool = False) -> None:
        """Queues a repository for a check of whether its packs store many objects as deltas against
        objects that a clone would not include. If it is already queued, it keeps its place and its
        `has_turn`.
        """
        self.to_untangle[repository_id] = has_turn or self.to_untangle.get(repository_id, False)

    @property
    def is_between_rounds(self) -> bool:
        """Whether no periodic scan over all repositories is in progress, so that the next step
        starts a new one.
        """
        return not self._after

    def restart(self, since_s: float) -> None:
        """Starts the periodic scan over all repositories again from the beginning, covering the
        maintenance that fell due since the Unix time `since_s`.
        """
        self._after, self._turns_s = "", (since_s, since_s)
        self._is_first_round = True

    async def search(
        self, forget: Callable[[Container[str]], None], now_s: float
    ) -> AsyncIterator[PackUse]:
        """Continues the periodic scan (*round*) over all repositories, and yields those with a pack
        old enough to prune. It also updates the queues `to_merge`, `to_repack` and `to_untangle`.
        When the round ends, `forget` gets the ids that still exist.

        A search takes so many repositories that a round lasts half of storage.prune_interval_s at
        most.
        """
        searched = 0
        if not self._after:
            self._turns_s = min(self._turns_s[1], now_s), now_s
        log_time_ms = await asyncio.to_thread(self._storage.log_time_ms)
        old_ms = log_time_ms - 1000 * self._storage_config.prune_grace_s
        while searched < self._searched_max:
            page = await self._read(lambda state: pack_use_after(state, self._after, _PAGE))
            for use in page:
                self._note(use)
                if self._may_repack(use) and self._has_turn(use):
                    self.to_repack[use.repository_id] = True
                    self.untangle_later(use.repository_id, has_turn=True)
                elif self._is_first_round and self._may_repack(use) and self._is_new(use):
                    # It may have been waiting in the former leader's queue.
                    self.untangle_later(use.repository_id)
            for use in page:
                self._seen.add(use.repository_id)
                self._after = use.repository_id
                if use.oldest_ms < old_ms:
                    yield use
            if len(page) < _PAGE:
                self._searched_max = max(_SEARCHED_MIN, self._share_of(len(self._seen)))
                forget(self._seen)
                self._after, self._seen = "", set()
                self._is_first_round = False
                return
            searched += len(page)

    async def _read(self, lookup: Callable[[Connection], list[PackUse]]) -> list[PackUse]:
        return await asyncio.to_thread(self._storage.read, lookup)

    def _may_repack(self, use: PackUse) -> bool:
        return self._storage_config.consolidate and use.pack_bytes >= REPACK_BYTES_MIN

    def _has_turn(self, use: PackUse) -> bool:
        """Whether the repository's turn for a repack falls into this round.

        Turns are spread over the interval, so that an upgrade does not start with all repositories.
        """
        interval_s = self._storage_config.prune_interval_s
        first, last = (turn_of(use.repository_id, time_s, interval_s) for time_s in self._turns_s)
        return first < last and not self._is_new(use)

    def _is_new(self, use: PackUse) -> bool:
        return use.oldest_ms / 1000 >= self._turns_s[1] - self._storage_config.prune_interval_s

    def _note(self, use: PackUse) -> None:
        settings = self._storage_config
        repeated = use.repeated_bytes / max(1, use.pack_bytes)
        repeats = use.pack_count >= PACKS_MIN and repeated > _REPEATED_FRACTION_MAX
        if settings.consolidate and (repeats or self.has_too_many_packs(use)):
            self.to_merge[use.repository_id] = use

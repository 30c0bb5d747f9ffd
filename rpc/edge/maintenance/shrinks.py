"""Decides which packs to merge so that a repository counts less toward a size limit or quota.

Other merges wait for more packs, which a full repository cannot get. See rpc/edge/DESIGN.md, "Size
limits and quotas".
"""

import asyncio
import bisect
import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from cachetools import LRUCache

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.pack_use import forks_with_leftovers
from quorepo.cluster.state.lookups.usage import merged_thin_bytes
from quorepo.cluster.state.rows import PackRow
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.maintenance.pack_switch import PackSwitch
from quorepo.rpc.edge.maintenance.repacks import GAIN_MIN, Repacks
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.writes.quotas import Quotas
from quorepo.rpc.edge.writes.space_requests import SpaceRequest, appended_bytes
from quorepo.storage.maintenance.maintenance_plan import (
    REPACK_BYTES_MIN,
    PackSize,
    across_ages,
    grouped_by_age,
    within,
)

_TRIED_KEPT = 20_000


class Shrink(NamedTuple):
    """A planned merge of a repository's packs to free space under a size limit or quota; its result
    is discarded unless it saves enough.
    """

    repository_id: str
    digests: frozenset[bytes]
    gain_min: float  # the part of the packs' bytes to save

    @property
    def key(self) -> int:
        """A hash of the repository id and the digests of the packs to merge, which identifies this
        planned merge in little memory.
        """
        return hash((self.repository_id, self.digests))

    def choose(self, packs: Sequence[PackSize]) -> list[PackSize]:
        """Returns those of `packs` that this planned merge combines; none if one of them was
        replaced meanwhile.
        """
        chosen = [pack for pack in packs if pack.digest in self.digests]
        return chosen if len(chosen) == len(self.digests) else []


@dataclasses.dataclass(eq=False, repr=False)
class Shrinks:
    """Plans the merges that free space under size limits and quotas. Loads nothing."""

    _pack_switch: PackSwitch
    _repacks: Repacks
    _quotas: Quotas
    _states: States
    _settings: StorageSection
    # By `Shrink.key`: the gain that a merge of those packs did not reach.
    _missed: LRUCache[int, float] = dataclasses.field(default_factory=lambda: LRUCache(_TRIED_KEPT))

    async def safe_merges(self, view: RepositoryView, request: SpaceRequest) -> list[Shrink]:
        """Returns the pack merges that may free space under a size limit or quota without side
        effects: they combine only packs of similar age, and none that forks share. All of them may
        run.
        """
        candidates = self._leftovers if request.cause == "leftovers" else self._own
        packs = [pack for pack in await candidates(view) if not pack.is_shared]
        bound = await self._repacks.bound()

        shrinks = []
        for age in grouped_by_age(packs, *await self._log_time_and_grace_ms()):
            digests = _digests(within(age, bound, list))
            if digests and (request.cause != "bases" or _has_many_bases(view, digests)):
                shrinks.append(Shrink(view.repository_id, digests, GAIN_MIN))
        return self._promising(shrinks)

    async def costly_merges(self, view: RepositoryView, request: SpaceRequest) -> list[Shrink]:
        """Returns pack merges with side effects that could free space for a write that a size limit
        or quota refused; they are alternatives, the least harmful first.

        They copy shared packs or postpone prunes. So each must make the repository count a tenth
        less than at the refusal, and there are none if it already does.
        """
        was_refused = request.cause in ("limit", "quota")
        goal_bytes = (1 - GAIN_MIN) * request.used_bytes
        if not was_refused or request.counted_bytes(view.pack_rows) <= goal_bytes:
            return []

        packs = await self._releasable(view, request)
        bound = await self._repacks.bound()
        times_ms = await self._log_time_and_grace_ms()
        choices = [within(age, bound, list) for age in grouped_by_age(packs, *times_ms)]
        choices += across_ages(within(packs, bound, list), *times_ms)

        shrinks = []
        for digests in dict.fromkeys(map(_digests, filter(None, choices))):
            gain = await asyncio.to_thread(_gain_for, goal_bytes, view.pack_rows, digests, request)
            shrinks.append(Shrink(view.repository_id, digests, gain))
        return self._promising(shrinks)

    async def forks_to_shrink(self, view: RepositoryView, folder: str) -> list[str]:
        """Returns the ids of related forks whose inherited packs may waste a folder's quota."""
        forks = await self._states.in_group(
            GROUP_STORAGE, lambda storage: forks_with_leftovers(storage, view.repository_id)
        )
        return await self._quotas.counted_in(folder, forks)

    def note_saved_too_little(self, shrink: Shrink) -> None:
        """Remembers that a merge of packs saved too little space, so that it is not tried again
        when a size limit or quota refuses further writes.
        """
        self._missed[shrink.key] = shrink.gain_min

    def _promising(self, shrinks: Sequence[Shrink]) -> list[Shrink]:
        return [one for one in shrinks if one.gain_min < self._missed.get(one.key, 1.0)]

    async def _own(self, view: RepositoryView) -> list[PackSize]:
        packs = await self._pack_switch.sizes(view.repository_id, view.pack_rows)
        return [pack for pack in packs if not pack.is_inherited]

    async def _leftovers(self, view: RepositoryView) -> list[PackSize]:
        """Returns a fork's inherited packs that are mostly delta bases.

        Others stay as they are: once merged, they would count toward the fork's own size limit.
        """
        packs = await self._pack_switch.sizes(view.repository_id, view.pack_rows)
        return [pack for pack in packs if pack.is_inherited and pack.base_bytes > pack.new_bytes]

    async def _releasable(self, view: RepositoryView, request: SpaceRequest) -> list[PackSize]:
        """Returns the packs that stop counting once replaced, all marked as unshared.

        A quota continues to count a pack that a fork in its folder has.
        """
        packs = await self._own(view)
        if request.cause == "quota":
            kept = await self._quotas.shared_in(request.folder, view.pack_digests)
            packs = [pack for pack in packs if pack.digest not in kept]
        return [pack._replace(is_shared=False) for pack in packs]

    async def _log_time_and_grace_ms(self) -> tuple[int, int]:
        log_time_ms = await asyncio.to_thread(self._states.reader(GROUP_STORAGE).log_time_ms)
        return log_time_ms, int(self._settings.prune_grace_s * 1000)


def _digests(packs: Sequence[PackSize]) -> frozenset[bytes]:
    return frozenset(pack.digest for pack in packs)


def _has_many_bases(view: RepositoryView, digests: frozenset[bytes]) -> bool:
    """Whether these packs are mostly appended bases, and large enough for a repack."""
    rows = [row for row in view.pack_rows if row.digest in digests]
    stored_bytes = sum(row.pack_bytes for row in rows)
    return REPACK_BYTES_MIN <= stored_bytes < 2 * appended_bytes(rows)


def _gain_for(
    goal_bytes: float, rows: Sequence[PackRow], digests: frozenset[bytes], request: SpaceRequest
) -> float:
    """Returns the part of their bytes that a merge of `digests` must save, so that `rows` count at
    most `goal_bytes`. It is 1 if no merge of them suffices."""
    merged = [row for row in rows if row.digest in digests]
    others = [row for row in rows if row.digest not in digests]
    stored_bytes = sum(row.pack_bytes for row in merged)

    def counted_with(new_bytes: int) -> int:
        thin_bytes = merged_thin_bytes(new_bytes, merged)
        new = merged[0]._replace(pack_bytes=new_bytes, thin_bytes=thin_bytes)
        return request.counted_bytes([*others, new])

    new_bytes_max = bisect.bisect(range(1, stored_bytes), goal_bytes, key=counted_with)
    return 1 - new_bytes_max / stored_bytes

"""Decides which packs a repack merges.

Each pack holds a whole copy of the files that it changes. A repack merges packs of one age,
however few they are, so that those copies become deltas. Must not know how packs are merged.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Mapping, Sequence

from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.reads.states import GROUP_STORAGE, States
from quorepo.rpc.edge.upkeep.pack_switch import PackSwitch
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.upkeep.search_marks import searched_bytes
from quorepo.storage.upkeep.upkeep_plan import (
    REPACK_BYTES_MIN,
    Bound,
    PackSize,
    grouped_by_age,
    keeping_shared,
    own_packs,
    smallest,
    within,
    without_history,
)

_GROWTH = 2  # so all repacks together read at most twice what was pushed


@dataclasses.dataclass(eq=False, repr=False)
class Repacks:
    """Chooses the packs of automatic repacks."""

    _pack_switch: PackSwitch
    _states: States
    _disk: DiskReserve
    _settings: StorageSection

    async def due(self, repository_id: str, *, has_turn: bool) -> list[PackSize]:
        """Returns packs of similar age whose total size has doubled since the last delta search.

        Without `has_turn`, a pack that has no mark counts as searched. So the large pack of an
        earlier release or a first push waits for its repository's turn. So does a long history
        that got only a few new objects. Loads nothing.
        """
        reader, settings = self._states.reader(GROUP_STORAGE), self._settings
        rows = await asyncio.to_thread(reader.packs, repository_id)
        packs = own_packs(await self._pack_switch.sizes(repository_id, rows), settings.packs_max)
        # The old packs stay on the disk for a while, and pushes must keep their room.
        room = (self._disk.free_bytes() - 2 * self._disk.reserve_bytes) // 4
        backlog_room = await self._pack_switch.backlog_room()
        bound = Bound(min(settings.consolidation_bytes_max, room, backlog_room))

        def choose() -> list[PackSize]:
            for age in grouped_by_age(
                packs, reader.log_time_ms(), int(settings.prune_grace_s * 1000)
            ):
                chosen = within(age, bound, list) or keeping_shared(smallest(age))
                if bound.holds(chosen) and (
                    due := self._worth_repacking(repository_id, chosen, has_turn)
                ):
                    return due
            return []

        chosen = await asyncio.to_thread(choose)
        return chosen if chosen and await self._pack_switch.is_here(repository_id) else []

    def _worth_repacking(
        self, repository_id: str, packs: list[PackSize], has_turn: bool
    ) -> list[PackSize]:
        layout, searched = self._states.layout(GROUP_STORAGE), {}
        for pack in packs:
            before = searched_bytes(layout.pack_paths(repository_id, pack.digest)[0], pack.digest)
            if before is None:
                before = 0 if has_turn else pack.pack_bytes
            searched[pack] = before
        if not has_turn and _has_grown(packs, searched):
            recent = set(without_history(packs))
            packs = keeping_shared([one for one in packs if one in recent or not searched[one]])
        return packs if _has_grown(packs, searched) else []


def _has_grown(packs: Sequence[PackSize], searched: Mapping[PackSize, int]) -> bool:
    total = sum(pack.pack_bytes for pack in packs)
    return total >= REPACK_BYTES_MIN and all(total >= _GROWTH * searched[pack] for pack in packs)

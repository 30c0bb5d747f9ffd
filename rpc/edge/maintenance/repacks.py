"""Decides which packs a repack merges.

Each pack holds a whole copy of the files that it changes. A repack merges packs of one age, however
few they are, so that those copies become deltas. A single pack is also rewritten if it is tangled
(storage/maintenance/islands.py).
"""

import asyncio
import dataclasses
from collections.abc import Mapping, Sequence

from cachetools import LRUCache

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.rpc.config.sections import StorageSection
from quorepo.rpc.edge.maintenance.derivation import Derivation, packs_without_tables
from quorepo.rpc.edge.maintenance.pack_switch import PackSwitch
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.git.tables.pack_changes import CHANGES_OBJECTS_MIN
from quorepo.storage.maintenance.maintenance_plan import (
    REPACK_BYTES_MIN,
    PackSize,
    RewriteLimit,
    grouped_by_age,
    own_packs,
    smallest,
    within,
    without_dominant_packs,
    without_large_shared_packs,
)
from quorepo.storage.maintenance.search_marks import searched_bytes

GAIN_MIN = 0.1  # a new pack costs each replica a check, and the tier and the backup an upload
_GROWTH = 2  # so all repacks together read at most twice what was pushed
_CHECKED_PART_MIN = 0.1  # of a repository's objects; a smaller pack cannot slow a clone much
_CHECKS_KEPT = 20_000


@dataclasses.dataclass(eq=False, repr=False)
class Repacks:
    """Chooses the packs of automatic repacks."""

    _pack_switch: PackSwitch
    _derivation: Derivation
    _states: States
    _disk: DiskReserve
    _settings: StorageSection
    # By repository id and digest: the revision's counter at which the pack was not tangled.
    _checked: LRUCache[tuple[str, bytes], int] = dataclasses.field(
        default_factory=lambda: LRUCache(_CHECKS_KEPT)
    )

    async def due(self, repository_id: str, *, has_turn: bool) -> list[PackSize]:
        """Returns the packs of a repository that are due for a repack: packs of similar age whose
        total size has doubled since their deltas were last computed.

        Without `has_turn`, a pack that has no mark counts as searched. So the large pack of an
        earlier release or a first push waits for its repository's turn. So does a long history
        that got only a few new objects. Loads nothing.
        """
        reader, settings = self._states.reader(GROUP_STORAGE), self._settings
        rows = await asyncio.to_thread(reader.packs, repository_id)
        packs = own_packs(await self._pack_switch.sizes(repository_id, rows), settings.packs_max)
        bound = await self.bound()

        def choose() -> list[PackSize]:
            for age in grouped_by_age(
                packs, reader.log_time_ms(), int(settings.prune_grace_s * 1000)
            ):
                chosen = within(age, bound, list) or without_large_shared_packs(smallest(age))
                if bound.holds(chosen) and (
                    due := self._worth_repacking(repository_id, chosen, has_turn)
                ):
                    return due
            return []

        chosen = await asyncio.to_thread(choose)
        return chosen if chosen and await self._pack_switch.is_here(repository_id) else []

    async def packs_to_check_for_tangles(
        self, repository_id: str, *, has_turn: bool
    ) -> list[bytes]:
        """Returns the digests of the packs to check for being *tangled*: having many deltas whose
        bases a clone would not include. Such packs are rewritten.

        A pushed pack is checked immediately. In its repository's turn any large pack is, unless
        nothing changed since its last check. A fork's inherited packs never are. Loads nothing.
        """
        reader = self._states.reader(GROUP_STORAGE)
        rows = await asyncio.to_thread(reader.packs, repository_id)
        total = sum(row.object_count for row in rows)
        objects_min = max(CHANGES_OBJECTS_MIN, _CHECKED_PART_MIN * total)
        due = []
        for row in rows:
            if row.added_counter == INHERITED_COUNTER or row.object_count < objects_min:
                continue
            checked_at = self._checked.get((repository_id, row.digest))
            if has_turn:
                repository = await asyncio.to_thread(reader.repository, repository_id)
                is_due = repository is not None and checked_at != repository.counter
            else:
                mark = await asyncio.to_thread(self._searched_bytes, repository_id, row.digest)
                is_due = checked_at is None and mark is None
            if is_due and row.pack_bytes <= (await self.bound()).pack_bytes:
                due.append(row.digest)
        return due if due and await self._pack_switch.is_here(repository_id) else []

    async def awaits_table(self, view: RepositoryView, digest: bytes) -> bool:
        """Returns whether a pack's derived files, which make the check of its delta bases cheap,
        are missing and may still be built by the background job.
        """
        lacking = await asyncio.to_thread(packs_without_tables, view.describe(), view.pack_rows)
        return digest in lacking and self._derivation.waiting > 0

    def note_checked(self, view: RepositoryView, digest: bytes) -> None:
        """Remembers that a pack was checked, at the repository's current revision, for deltas
        against objects that a clone would not include, so that the check is not repeated.
        """
        self._checked[view.repository_id, digest] = view.row.counter

    async def bound(self) -> RewriteLimit:
        """Returns how many bytes a repack may rewrite now, given the configured limit, the free
        disk space and the tier's backlog.
        """
        # The old packs stay on the disk for a while, and pushes must keep their space.
        usable_bytes = (self._disk.free_bytes() - 2 * self._disk.reserve_bytes) // 4
        backlog_budget = await self._pack_switch.backlog_budget()
        return RewriteLimit(
            min(self._settings.consolidation_bytes_max, usable_bytes, backlog_budget)
        )

    def _searched_bytes(self, repository_id: str, digest: bytes) -> int | None:
        path, _ = self._states.layout(GROUP_STORAGE).pack_paths(repository_id, digest)
        return searched_bytes(path, digest)

    def _worth_repacking(
        self, repository_id: str, packs: list[PackSize], has_turn: bool
    ) -> list[PackSize]:
        searched = {}
        for pack in packs:
            before = self._searched_bytes(repository_id, pack.digest)
            if before is None:
                before = 0 if has_turn else pack.pack_bytes
            searched[pack] = before
        if not has_turn and _has_grown(packs, searched):
            recent = set(without_dominant_packs(packs))
            packs = without_large_shared_packs(
                [one for one in packs if one in recent or not searched[one]]
            )
        return packs if _has_grown(packs, searched) else []


def _has_grown(packs: Sequence[PackSize], searched: Mapping[PackSize, int]) -> bool:
    total = sum(pack.pack_bytes for pack in packs)
    return total >= REPACK_BYTES_MIN and all(total >= _GROWTH * searched[pack] for pack in packs)

"""Deletes in the tier, by the rules D1 to D4 of DESIGN.md. Only an operator's command runs this."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable, Sequence

from quorepo.cluster.backup.archive.blob_copies import LFS, PACKS
from quorepo.cluster.backup.archive.bucket import INCOMING, Listed
from quorepo.cluster.backup.archive.tier_store import CLUSTERS, TierStore
from quorepo.cluster.backup.archive.upkeep.marked_objects import delete_pieces, listed_copies
from quorepo.cluster.backup.archive.vault import MARKS, side_by_side
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.errors import NotFound, Rejected

_FILES_AT_ONCE = 1000  # of one `Release`
_LEFTOVER_AGE_MS = 86_400_000

# Proposes `Release`, and returns those of the files that have no row after the command.
Release = Callable[[Sequence[bytes]], Iterable[bytes]]


@dataclasses.dataclass(frozen=True, slots=True)
class Unneeded:
    """What one run would delete."""

    files: dict[bytes, dict[str, list[Listed]]]  # the pieces of each copy; a row may have no copy
    leftovers: list[str]  # of killed writers

    def size_bytes(self, names: Iterable[bytes]) -> int:
        copies = (pieces for name in names for pieces in self.files[name].values())
        return sum(piece.size_bytes for pieces in copies for piece in pieces)


class Expiry:
    """Works for one cluster. It may be killed at any step, and may run twice at once."""

    def __init__(self, store: TierStore, tier_id: bytes, cluster_id: str) -> None:
        """Raises ArchiveUnusable unless the store is that tier."""
        store.check_id(tier_id)
        self._store, self._cluster_id = store, cluster_id

    def plan(self, rows: Iterable[tuple[bytes, bool]]) -> Unneeded:
        """Changes nothing. `rows` are the cluster's files, each with whether it is needed.

        The rows are read after the listing, so a copy that is being written has its row.
        """
        self._refuse_company()  # marks alone would stop another cluster's evictions
        files: dict[bytes, dict[str, list[Listed]]] = {}
        for copy, pieces in listed_copies(self._store, PACKS, LFS).items():
            digest = bytes.fromhex(copy.rpartition("/")[2].partition(".")[0])
            name = lfs_name(digest) if copy.startswith(LFS) else digest
            files.setdefault(name, {})[copy] = pieces
        for name, is_needed in rows:
            if is_needed:
                files.pop(name, None)
            else:
                files.setdefault(name, {})
        before_ms = time.time_ns() // 1_000_000 - _LEFTOVER_AGE_MS
        left = self._store.bucket.listing(INCOMING)
        return Unneeded(files, [one.name for one in left if one.modified_ms < before_ms])

    def run(self, plan: Unneeded, release: Release) -> list[bytes]:
        """Returns the deleted files. The cluster has come to need the others since the plan."""
        store, names, deleted = self._store, sorted(plan.files), []
        for start in range(0, len(names), _FILES_AT_ONCE):
            batch = names[start : start + _FILES_AT_ONCE]
            self._refuse_company()  # the operator may have taken long to confirm
            copies = (copy for name in batch for copy in plan.files[name])
            list(side_by_side(lambda copy: store.mark(copy, "expired"), copies))  # D1
            released = sorted(set(release(batch)).intersection(batch))  # D2
            self._refuse_company()  # D3
            marked = (one for name in released for one in plan.files[name].items())
            list(side_by_side(lambda one: delete_pieces(store, *one), marked))  # D4
            deleted += released
        list(side_by_side(store.bucket.delete, plan.leftovers))
        return deleted

    def check_forgettable(self, other: str) -> None:
        """Raises Rejected or NotFound unless `forget` may take this id."""
        others = self._others()
        if other == self._cluster_id:
            raise Rejected(f"{other} is the cluster that answers, and it needs the tier")
        if other not in others:
            raise NotFound(
                f"the tier knows no cluster {other[:80]!a}",
                next_step=f"its other clusters are: {', '.join(others) or 'none'}",
            )

    def forget(self, other: str) -> None:
        """The mark stays, because a node that starts again registers its cluster again."""
        self.check_forgettable(other)
        self._store.mark(f"{CLUSTERS}/{other}", "forgotten")
        self._store.bucket.delete(f"{CLUSTERS}/{other}")

    def _refuse_company(self) -> None:
        if others := self._others():
            raise Rejected(
                f"other clusters count on this tier: {', '.join(others)}",
                next_step="if such a cluster will never run again, and no restore is making it: "
                "quorepo tier forget CLUSTER_ID",
            )

    def _others(self) -> list[str]:
        """Raises Rejected if this cluster has no say in the tier."""
        clusters, own = self._store.clusters(), self._cluster_id
        if self._store.is_marked(f"{CLUSTERS}/{own}"):
            raise Rejected(
                f"cluster {own} was forgotten, so it may delete nothing in this tier",
                next_step="give an endpoint of the cluster that took its place; if no such "
                f"cluster exists, delete the object {MARKS}/{CLUSTERS}/{own}",
            )
        if own not in clusters:
            raise Rejected(
                f"cluster {own} has not registered in this tier",
                next_step="a node registers it when it starts and reaches the store; see "
                "quorepo tier status",
            )
        return sorted(clusters - {own})

"""Reads and writes the tier's object store: its files, its id, and the clusters registered there.

cluster/tier/DESIGN.md lists the names of its objects.
"""

import re
import secrets
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.backup.archive.archive import TIER_ID, Archive
from quorepo.cluster.backup.archive.blob_copies import (
    Blob,
    copy_blob,
    is_intact,
    lacking_pieces,
    upload,
)
from quorepo.cluster.backup.archive.bucket import INCOMING, PROBE
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.timelines import timeline_numbers

ID, CLUSTERS, POSITIONS = TIER_ID, "clusters", "positions"
_COPIES_TRIED = 3
_POSITION = re.compile(r"([0-9]{20})-([0-9]{20})")


class Position(NamedTuple):
    """How far a cluster has advanced in its tier: a counter that rises before each deletion there
    (the epoch), and the number of stored files.

    The position never decreases unless the cluster is set back to an earlier state.
    """

    epoch: int
    stored_files: int

    def name(self, cluster_id: str) -> str:
        """Returns the name of the object that records these progress counters of a cluster in the
        tier.

        These names sort as the positions do.
        """
        return f"{POSITIONS}/{cluster_id}/{self.epoch:020}-{self.stored_files:020}"


START = Position(0, 0)


def copy_of(cluster_id: str) -> str:
    """Returns the name `<id>-copy`, under which a clone of a cluster, with the same id, is
    registered in the tier.
    """
    return f"{cluster_id}-copy"


class TierStore(Archive):
    """The object store of the tier (cold packs), with its id and its registered clusters.

    Its methods block, and any thread may call them. Every method may raise the errors of faults.py.
    """

    def claim(self, cluster_id: str) -> bytes:
        """Initializes an empty object store as this cluster's tier, and returns the new tier id.

        Raises ArchiveUnusable if the store has anything but an earlier claim of this cluster.
        """
        self.refuse_foreign(cluster_id)
        self.bucket.check_conditional_writes()
        self.register(cluster_id)
        self.refuse_foreign(cluster_id)  # of two concurrent clusters, at least one sees the other
        self.create(ID, secrets.token_bytes(16))
        if (tier_id := self.read(ID)) is None:
            raise ArchiveUnavailable("the store has lost the tier's id")
        return tier_id

    def refuse_foreign(self, cluster_id: str) -> None:
        """Raises ArchiveUnusable unless the store is empty, apart from what this cluster wrote in
        an earlier attempt to enable the tier.
        """
        own = (ID, PROBE, f"{CLUSTERS}/{cluster_id}")
        for one in self.bucket.listing():
            if one.name not in own and not one.name.startswith(INCOMING):
                raise ArchiveUnusable(
                    f"{self.bucket.url.location} is not empty: it has {one.name[:100]!r}",
                    next_step="give tier.url a folder or prefix that nothing else uses",
                )

    def check_id(self, tier_id: bytes) -> None:
        """Raises ArchiveUnusable unless the store has the tier id that the cluster has recorded."""
        step = "give all nodes the same tier.url, and check that a folder is mounted"
        if (found := self._id()) is None:
            step += "; only if the store has lost its objects permanently: quorepo tier refill"
            raise ArchiveUnusable("the store at tier.url has no tier id", next_step=step)
        if found != tier_id:
            raise ArchiveUnusable("tier.url names another tier", next_step=step)

    def restore_id(self, tier_id: bytes) -> None:
        """Writes the tier's id again, for an operator who knows that this store has lost it."""
        if self._id() is None:
            self.refuse_backup()
            self.bucket.check_conditional_writes()
            self.bucket.replace(ID, self.sealer.seal(ID, tier_id, compress=True))
        self.check_id(tier_id)

    def refuse_backup(self) -> None:
        """Raises ArchiveUnusable if this store holds a backup."""
        if timeline_numbers(self):
            raise ArchiveUnusable(
                f"{self.bucket.url.location} is a backup, and a tier cannot share its URL",
                next_step="correct the URL. If a backup was written to the tier, give its cluster "
                "a new backup.url, and then delete the folders timelines/ and log/ here",
            )

    def register(self, cluster_id: str) -> None:
        """Records in the tier that this cluster uses it, so that another cluster's `tier expire`
        deletes nothing.
        """
        if not self.bucket.exists(name := f"{CLUSTERS}/{cluster_id}"):
            self.create(name)
            if not self.bucket.exists(name):
                raise ArchiveUnavailable(f"the store acknowledged {name}, but does not have it")

    def clusters(self) -> set[str]:
        """Returns the ids of the clusters that are registered to use the tier."""
        return {one.name.rpartition("/")[2] for one in self.bucket.listing(CLUSTERS)}

    def note_position(self, cluster_id: str, position: Position) -> None:
        """Writes a cluster's progress counters to the tier, so that an outdated clone of the
        cluster sees that it is behind and deletes nothing.

        This is rule D5 of cluster/tier/DESIGN.md.
        """
        if not self.bucket.exists(name := position.name(cluster_id)):
            self.create(name)

    def positions(self, cluster_id: str, after: Position = START) -> list[Position]:
        """Lists the progress records that a cluster has written to the tier, oldest first; they
        reveal whether a clone of the cluster is outdated.
        """
        listed = self.bucket.listing(f"{POSITIONS}/{cluster_id}", after=after.name(cluster_id))
        found = (_POSITION.fullmatch(one.name.rpartition("/")[2]) for one in listed)
        return sorted(Position(int(one[1]), int(one[2])) for one in found if one)

    def has_copy(self, blob: Blob, *, read: bool = False) -> bool:
        """Returns whether the tier has a complete copy of a pack or LFS file that is not marked as
        unreliable; with `read`, also verifies its bytes.
        """
        copy, lacking = lacking_pieces(self, blob)
        return not lacking and (not read or is_intact(self, blob, copy))

    def put(self, blob: Blob, places: Sequence[Sequence[Path]]) -> bool:
        """Uploads a pack or LFS file from one of the local paths in `places`, unless the tier
        already has a usable copy, and verifies it by reading it back.

        This is rule S2 of cluster/tier/DESIGN.md.

        Returns False if the tier has no intact copy and no place has the right bytes.
        """
        return self._put(blob, lambda: upload(self, blob, places))

    def put_from(self, source: Archive, blob: Blob) -> bool:
        """Copies a pack or LFS file into the tier from any intact copy in the store `source`, which
        may be this tier, and verifies it by reading it back.
        """
        return self._put(blob, lambda: copy_blob(source, self, blob))

    def _put(self, blob: Blob, write: Callable[[], bool]) -> bool:
        for _ in range(_COPIES_TRIED):
            if not write():
                return False
            copy = self._current_copy(blob)
            if is_intact(self, blob, copy):
                return True
            self.mark(copy, "damaged")
        raise ArchiveUnavailable(f"the store lost or damaged {_COPIES_TRIED} copies of {blob.name}")

    def _id(self) -> bytes | None:
        try:
            return self.read(ID)
        except ArchiveDamaged:
            return None  # it proves as little as a missing id

    def _current_copy(self, blob: Blob) -> str:
        return next(name for name in blob.copy_names() if not self.is_marked(name))

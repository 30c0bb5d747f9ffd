"""An opened tier: an archive's blobs and marks, its id, and the clusters that count on it.

cluster/tier/DESIGN.md lists the names of its objects.
"""

from __future__ import annotations

from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.cluster.backup.archive.faults import ArchiveUnusable
from quorepo.cluster.backup.archive.vault import Archive

ID, CLUSTERS = "tier", "clusters"


class TierStore(Archive):
    """Blocks; any thread may use it. Every method may raise the errors of faults.py."""

    def check_id(self, tier_id: bytes) -> None:
        """Raises ArchiveUnusable unless this place is the tier that the log names."""
        found = self.read(ID)
        if found != tier_id:
            raise ArchiveUnusable(
                "tier.url names " + ("a place without a tier" if found is None else "another tier"),
                next_step="give all nodes the same tier.url, and check that a folder is mounted",
            )

    def register(self, cluster_id: str) -> None:
        """From now on no other cluster's expiry deletes anything."""
        self.create(f"{CLUSTERS}/{cluster_id}")

    def clusters(self) -> set[str]:
        return {one.name.rpartition("/")[2] for one in self.bucket.listing(CLUSTERS)}

    def has_copy(self, blob: Blob) -> bool:
        """Whether a copy without a mark has all its pieces. It reads none of them."""
        copy = next(name for name in blob.copy_names() if not self.is_marked(name))
        return all(self.bucket.exists(piece) for piece in blob.pieces(copy))

"""Checks in the archive whether another cluster has taken over from this one.

The cluster id finds the timeline, because the state of a node that catches up may still be in an
earlier timeline.
"""

import dataclasses
import math
import time
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from quorepo.cluster.backup.archive.sealing import Sealer, read_keys
from quorepo.cluster.backup.archive.succession import lease_name
from quorepo.cluster.backup.archive.timelines import (
    owner_of,
    timeline_name,
    timeline_numbers,
)
from quorepo.cluster.backup.fence_record import FenceRecord

_TIMEOUT_S = 3.0
_LISTING_INTERVAL_S = 60.0


def renewed_fence_record(archive: Archive, known: FenceRecord) -> FenceRecord:
    """Reads from the archive which timeline is this cluster's, and whether it is superseded. Raises
    ArchiveUnavailable also for an empty folder and for another cluster's archive."""
    location, numbers = archive.bucket.url.location, timeline_numbers(archive)
    for number in reversed(numbers):
        owner = owner_of(archive, number)
        was_seen = (known.location, known.timeline) == (location, number)
        if owner == known.cluster_id or (owner is None and was_seen):
            later = numbers[-1] if numbers[-1] > number else 0
            superseded_by, is_encrypted = later or known.superseded_by, bool(archive.sealer.key_id)
            return FenceRecord(known.cluster_id, location, number, superseded_by, is_encrypted)
    if known.location == location and numbers and 0 < known.timeline < numbers[0]:
        # The archive was emptied, and a successor has filled it again.
        return dataclasses.replace(known, superseded_by=numbers[-1])
    raise ArchiveUnavailable(f"{location} holds no timeline of this cluster")


@dataclasses.dataclass(slots=True)
class TakeoverCheck:
    """Checks in the backup archive whether another cluster has taken over from this one.

    A node calls it repeatedly. It blocks, with short timeouts.
    """

    url: str
    key_file: Path | None
    lease_s: float
    _archive: Archive | None = None
    _listed_at: float = -math.inf

    def __call__(self, known: FenceRecord) -> FenceRecord:
        if self._archive is None:
            keys = read_keys(self.key_file) if self.key_file else ()
            self._archive = Archive(Bucket(self.url, timeout_s=_TIMEOUT_S), Sealer(keys))
        archive, lease_ms = self._archive, math.ceil(self.lease_s * 1000)
        if not lease_ms:
            return self._ask_cheaply(archive, known)
        # The answer counts for a lease only if the announcement existed before the query.
        if archive.bucket.exists(lease_name(known.timeline, lease_ms)):
            return renewed_fence_record(archive, known)
        found = renewed_fence_record(archive, known)
        if found.superseded_by:
            return found
        archive.create(lease_name(found.timeline, lease_ms))
        return renewed_fence_record(archive, found)

    def _ask_cheaply(self, archive: Archive, known: FenceRecord) -> FenceRecord:
        """Renews the fence record, usually by probing only for the next timeline. Stores charge ten
        times more for a listing, which only a skipped number needs."""
        if (
            time.monotonic() < self._listed_at + _LISTING_INTERVAL_S
            and owner_of(archive, known.timeline) == known.cluster_id
            and not archive.bucket.exists_uncached(timeline_name(known.timeline + 1))
        ):
            return known
        found = renewed_fence_record(archive, known)
        self._listed_at = time.monotonic()
        return found

"""Checks that the archive has everything needed to restore a group's latest state: a snapshot, the
log after it, and their packs.

It reads segments, but only looks for packs; a verification reads those.
"""

import contextlib
import dataclasses
import random
import time
from collections.abc import Container
from pathlib import Path

from quorepo.cluster.backup.archive.archive import MARKS, parallel_map
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp
from quorepo.cluster.backup.archive.blob_copies import LFS, PACKS, Blob, download
from quorepo.cluster.backup.archive.catalog import Catalog
from quorepo.cluster.backup.archive.chain import is_blob
from quorepo.cluster.backup.archive.faults import ArchiveDamaged

_SINGLE_LOOKUPS_MAX = 200  # for more names, listings are cheaper
# The pause after a check of all objects grows with its cost. Meanwhile only a sample is checked.
_PAUSE_PER_LISTED_S, _PAUSE_PER_LOOKUP_S = 0.01, 0.5
_SAMPLE = 16


class ObjectLost(ArchiveDamaged):
    """Raised when an object that was in the archive has disappeared from the store.

    A restore to any earlier point in time may need that object.
    """


class PackPurged(ArchiveDamaged):
    """Raised when a purge has deleted a pack that the newest base or the log after it refers to.

    The deletion was intended, so it does not count as a gap in the backup.
    """


class NeededObjects:
    """Checks that the archive still has a base (a state snapshot), its log and their packs.

    Every method raises ArchiveDamaged for a missing object.
    """

    def __init__(
        self, log: ArchivedLog, stamp: Stamp, scratch: Path, lost: Container[bytes]
    ) -> None:
        """Collects the objects that a base needs, except the `lost` packs it could not upload."""
        self._log, self.stamp = log, stamp
        base = log.base(stamp)
        self.base_bytes = base.state.size_bytes + base.catalog.size_bytes
        self.safeguards = base.safeguards
        self.gap = base.gap, base.gap_ms
        self.log_bytes = 0  # of the segments and packs since
        self.index, self.time_ms, self.next_segment = base.index, base.time_ms, base.segment
        self._seen: set[str] = set()
        self._seen_list: list[str] = []  # for samples
        self._unseen = {log.base_name(stamp)}
        self._again_at = 0.0
        marks = log.archive.marks()
        for file in (base.state, base.catalog):
            self._need(Blob.of_base(file), marks)
        self._fetch(Blob.of_base(base.catalog), scratch / "needed.sqlite3", marks)
        with contextlib.closing(Catalog(scratch / "needed.sqlite3")) as catalog:
            for source in catalog:
                if source.segment:
                    part = dataclasses.replace(log, timeline=source.timeline)
                    self._unseen.add(part.segment_name(source.segment))
                elif source.pack.digest not in lost:
                    self._need(Blob.of_pack(source.pack), marks)

    def check(self, index: int, *, again: bool) -> None:
        """Checks that the archive has the objects that a restore up to `index` needs.

        Of the objects that earlier checks saw, it checks a sample. It checks them all with `again`,
        or when the pause since the last full check is over.
        """
        is_full = again or time.monotonic() >= self._again_at
        base = self._log.base_name(self.stamp)
        if not self._log.archive.bucket.exists(base):
            raise ObjectLost(f"{base} is missing")
        if self.index < index:
            self._follow(index)

        count = len(self._seen) if is_full else min(_SAMPLE, len(self._seen))
        names = self._unseen.union(random.sample(self._seen_list, count))
        listed = 0
        if len(names) > _SINGLE_LOOKUPS_MAX and is_full:
            listed = self._discard_listed(names)
        self._look_up(names)

        self._seen_list += self._unseen - self._seen
        self._seen |= self._unseen
        self._unseen = set()

        if is_full:
            pause_s = listed * _PAUSE_PER_LISTED_S + len(names) * _PAUSE_PER_LOOKUP_S
            self._again_at = time.monotonic() + pause_s

    def _discard_listed(self, names: set[str]) -> int:
        """Removes the names that the store lists. Returns the length of the listings."""
        listed = 0
        for folder in (PACKS, LFS, f"{self._log.folder}/segments"):
            if any(name.startswith(folder) for name in names):
                for one in self._log.archive.bucket.listing(folder):
                    names.discard(one.name)
                    listed += 1
        return listed

    def _look_up(self, names: set[str]) -> None:
        """Asks the store for each of these objects, and raises if one is missing."""
        bucket = self._log.archive.bucket
        purged = ""
        for name, exists in zip(names, parallel_map(bucket.exists, names), strict=True):
            if exists:
                continue
            if not self._is_purged(name):
                kind = ObjectLost if name in self._seen else ArchiveDamaged
                raise kind(f"{name} is missing")
            purged = name

        # A purge is raised last: it counts as no gap, and must not hide a real loss.
        if purged:
            raise PackPurged(f"{purged} was purged")

    def _is_purged(self, name: str) -> bool:
        first_copy = f"{name.partition('.')[0]}.0"
        return self._log.archive.read(f"{MARKS}/{first_copy}") == b"purged"

    def _follow(self, index: int) -> None:
        log, marks = self._log, self._log.archive.marks()
        with contextlib.closing(log.walk(self.index, self.next_segment)) as segments:
            for segment in segments:
                if isinstance(segment, Hole):
                    raise ArchiveDamaged(segment.why)
                self._unseen.add(log.segment_name(segment.first_index))
                self.log_bytes += segment.ByteSize()
                for blob in (Blob.of_pack(one.pack) for one in segment.packs if is_blob(one)):
                    self._need(blob, marks)
                    self.log_bytes += blob.size_bytes
                self.index, self.next_segment = segment.last_index, segment.last_index + 1
                self.time_ms = segment.entries[-1].time_ms
                if self.index >= index:
                    return
        raise ArchiveDamaged(f"{log.folder} lacks the entries {self.index + 1} to {index}")

    def _need(self, blob: Blob, marks: Container[str]) -> None:
        self._unseen.update(blob.pieces(blob.current_copy(marks)))

    def _fetch(self, blob: Blob, target: Path, marks: Container[str]) -> None:
        archive, copy = self._log.archive, blob.current_copy(marks)
        try:
            download(archive, blob, [target])
        except ArchiveDamaged:
            if all(map(archive.bucket.exists, blob.pieces(copy))):
                archive.mark(copy, "damaged")  # or an equal catalog would count on this copy
            raise

"""What a dry run can tell of the packs without fetching them all."""

from __future__ import annotations

import dataclasses
import time
from pathlib import Path

from quorepo.cluster.backup.archive.bases import Stock
from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.cluster.backup.archive.unpacking import fetch_packs, fetched_paths
from quorepo.cluster.backup.archive.vault import side_by_side
from quorepo.cluster.backup.restore.restore_plan import Plan

_SAMPLE_OBJECTS = 32  # as many as a restore reads at once
_WRITTEN_BYTES_PER_S = 200e6  # hashed, written and synced; a dry run does not try the disk
_PACKS_PER_S = 1000


def absent_packs(plan: Plan, folder: Path) -> dict[bytes, str]:
    """The faults of the packs that the archive does not list and cannot give, by digest."""
    lost = {}
    for group in plan.draft.storage:
        log = plan.groups[group].log
        stock = Stock(log)
        doubtful = [source for source in plan.sources[group] if not stock.has(source)]
        for source, fault in fetch_packs(log, doubtful, folder):
            for path in fetched_paths(folder, source.pack.digest):
                path.unlink(missing_ok=True)
            if fault:
                lost[source.pack.digest] = fault
    return lost


def fetch_seconds(plan: Plan) -> float:
    """An estimate, from the time that a sample of the needed objects takes."""
    seconds = 0.0
    for group, sources in plan.sources.items():
        log, names = plan.groups[group].log, set()
        for source in sources:
            blob = Blob.of_pack(source.pack)
            seconds += blob.size_bytes / _WRITTEN_BYTES_PER_S + 1 / _PACKS_PER_S
            if source.segment:
                holder = dataclasses.replace(log, timeline=source.timeline)
                names.add(holder.segment_name(source.segment))
            else:
                names.update(blob.pieces(next(blob.copy_names())))
        if sample := sorted(names)[:: len(names) // _SAMPLE_OBJECTS + 1]:
            started = time.monotonic()
            read = sum(1 for _ in side_by_side(log.archive.bucket.get, sample))
            seconds += (time.monotonic() - started) * len(names) / read
    return seconds

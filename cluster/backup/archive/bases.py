"""Writes a state snapshot (a base) to the archive: first the packs that the archive lacks, then the
database and an index of its packs' locations (the catalog), then its metadata.

A base counts only on objects that are listed and have no mark. So it also closes a gap in the log,
and repairs an archive that lost objects.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import logging
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp
from quorepo.cluster.backup.archive.blob_copies import (
    LFS,
    PACKS,
    Blob,
    PackLocator,
    by_size,
    copy_blob,
    download,
    upload,
    upload_packs,
)
from quorepo.cluster.backup.archive.catalog import Catalog, Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, TierFails
from quorepo.cluster.backup.archive.needed_files import holdings, needed_files
from quorepo.cluster.backup.archive.tier_store import TierStore
from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.state.database import begin_reading, connect_reader
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import stored_among, tier_of
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.errors import QuorepoError
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields

logger = logging.getLogger(__name__)

_BUSY_TIMEOUT_S = 5.0
# An expiry may mark packs that no record names yet. A base that took longer checks again.
_STOCK_AGE_S_MAX = 3600.0

OpenTier = Callable[[], TierStore]
_Held = tuple[str, log_pb2.PackAddition]  # a pack, with a repository that has it


class WrittenBase(NamedTuple):
    """The result of writing a base (a state snapshot) to the archive. `lost` lists the packs
    (repository id, digest) that neither the disk nor the archive has."""

    stamp: Stamp
    base: archive_pb2.Base
    lost: list[tuple[str, bytes]]


class ArchiveListing:
    """One listing of the archive, to find the packs that a new snapshot need not upload."""

    def __init__(self, log: ArchivedLog) -> None:
        self._log = log
        self.purged = log.archive.purged()
        self._marks = log.archive.marks()
        listing = log.archive.bucket.listing
        self._pieces = {one.name for kind in (PACKS, LFS) for one in listing(kind)}
        self._segments: dict[int, set[int]] = {}

    def has(self, source: Source) -> bool:
        """Returns whether the archive has the pack complete, and not marked as unreliable."""
        if not source.segment:
            blob = Blob.of_pack(source.pack)
            copy = blob.current_copy(self._marks)
            return self._pieces.issuperset(blob.pieces(copy))
        log = dataclasses.replace(self._log, timeline=source.timeline)
        if source.timeline not in self._segments:
            self._segments[source.timeline] = set(log.segment_indexes())
        is_listed = source.segment in self._segments[source.timeline]
        return is_listed and log.segment_name(source.segment) not in self._marks


def write_base(
    log: ArchivedLog,
    state: Path,
    places: PackLocator,
    parts_max: int,
    open_tier: OpenTier | None = None,
    safeguards: archive_pb2.Safeguards | None = None,
    gap: tuple[str, int] = ("", 0),
) -> WrittenBase:
    """Uploads a state snapshot (a base) with its packs; `state` is a copy in its own scratch
    folder.

    The log must be archived, or skipped, up to the state's index. A
    merged pack with more than `parts_max` parts is uploaded itself. Evicted packs come from the
    tier; raises TierFails. `gap` is the last loss before this base, and when it was noticed.
    """
    catalog = state.with_name("catalog.sqlite3")
    with contextlib.closing(connect_reader(state, _BUSY_TIMEOUT_S)) as connection:
        begin_reading(connection)
        position = load_position(connection)
        base = archive_pb2.Base(
            index=position.applied_index, time_ms=position.log_time_ms, safeguards=safeguards
        )
        base.gap, base.gap_ms = gap
        with contextlib.closing(_known(log, state.with_name("known.sqlite3"), base)) as known:
            started = -_STOCK_AGE_S_MAX
            while time.monotonic() - started >= _STOCK_AGE_S_MAX:
                started = time.monotonic()
                catalog.unlink(missing_ok=True)
                with contextlib.closing(Catalog(catalog)) as own:
                    lacking = _fill(own, known, ArchiveListing(log), connection, parts_max)
                rest = _upload_stored(log.archive, connection, lacking, places, open_tier)
                lost = upload_packs(log.archive, rest, places)
                for _, pack in lacking:
                    known.add(Source(pack))
        base.pack_bytes = sum(p.pack_bytes + p.index_bytes for _, p in needed_files(connection))
    failpoint("archive.base.after_packs")
    base.state.CopyFrom(_upload_file(log.archive, state))
    base.catalog.CopyFrom(_upload_file(log.archive, catalog))
    failpoint("archive.base.before_record")
    base.made_ms = time.time_ns() // 1_000_000
    stamp = Stamp(base.index, base.time_ms, base.made_ms)
    log.archive.create(log.base_name(stamp), base.SerializeToString())
    return WrittenBase(stamp, base, lost)


def _known(log: ArchivedLog, path: Path, base: archive_pb2.Base) -> Catalog:
    """Fetches the newest catalog, and adds the later segments' packs. Also sets `base.segment`.

    The first base of a timeline starts from the timeline before, which has nearly all its packs.
    """
    path.unlink(missing_ok=True)
    base.segment = base.index + 1
    earlier = [number for number in timeline_numbers(log.archive) if number < log.timeline]
    stretches = []
    for number in (log.timeline, *reversed(earlier)):
        part = dataclasses.replace(log, timeline=number)
        start = _fetch_newest_catalog(part, path, base.index if part == log else None)
        stretches.append((part, start or archive_pb2.Base()))
        if start:
            break
    with contextlib.ExitStack() as on_failure:
        catalog = on_failure.enter_context(contextlib.closing(Catalog(path)))
        for part, start in reversed(stretches):
            for segment in part.walk(start.index, start.segment):
                if part == log and segment.first_index > base.index:
                    break
                if not isinstance(segment, Hole):
                    catalog.add_segment(part.timeline, segment)
                    if part == log and segment.last_index > base.index:
                        base.segment = segment.first_index
        on_failure.pop_all()
    return catalog


def _fetch_newest_catalog(
    log: ArchivedLog, path: Path, index_max: int | None
) -> archive_pb2.Base | None:
    for stamp in reversed(log.bases()):
        if index_max is not None and stamp.log_index > index_max:
            continue  # a rival was faster
        try:
            base = log.base(stamp)
            download(log.archive, Blob.of_base(base.catalog), [path])
        except ArchiveDamaged as fault:
            logger.warning("a base of the archive is damaged", extra=fields(error=str(fault)))
        else:
            return base
    return None


def _fill(
    own: Catalog, known: Catalog, listing: ArchiveListing, state: sqlite3.Connection, parts_max: int
) -> list[_Held]:
    """Adds the state's packs to the catalog `own`.

    Returns those that the archive lacks, each with a repository that has it.
    """
    lacking = []
    # The cluster may still have a repository that was purged only from the archive.
    wanted = {digest for holder, digest in holdings(state) if holder not in listing.purged}
    for repository_id, pack in needed_files(state):
        if pack.digest not in wanted:
            continue
        # Parts have other digests, so only the pack itself can repair the tier (its rule S3).
        is_stored = bool(stored_among(state, [pack.digest]))
        sources = [Source(pack)] if is_stored else known.sources(pack.digest)
        if not 0 < len(sources) <= parts_max or not all(map(listing.has, sources)):
            sources = [Source(pack)]
            lacking.append((repository_id, pack))
        for source in sources:
            own.add(source)
        own.add_merge(pack.digest, [source.pack.digest for source in sources])
    return lacking


def _upload_stored(
    archive: Archive,
    state: sqlite3.Connection,
    packs: Sequence[_Held],
    places: PackLocator,
    open_tier: OpenTier | None,
) -> Sequence[_Held]:
    """Uploads the stored packs from their repository or from the tier. Returns the other packs."""
    if open_tier is None or (row := tier_of(state)) is None:
        return packs
    stored = {one.digest for one in stored_among(state, (pack.digest for _, pack in packs))}

    def from_disk(held: _Held) -> _Held | None:
        own_place = itertools.islice(places(held[0], held[1].digest), 1)  # the rest is a search
        return None if upload(archive, Blob.of_pack(held[1]), own_place) else held

    def from_tier(held: _Held) -> _Held | None:
        return None if copy_blob(tier, archive, Blob.of_pack(held[1])) else held

    left = [held for held in packs if held[1].digest in stored]
    if left := list(filter(None, by_size(from_disk, left, lambda held: held[1]))):
        try:
            tier = open_tier()
            tier.check_id(row.tier_id)  # an empty mount has lost nothing
        except QuorepoError as error:
            raise TierFails(error.message) from error
        left = list(filter(None, by_size(from_tier, left, lambda held: held[1])))
    return left + [held for held in packs if held[1].digest not in stored]


def _upload_file(archive: Archive, path: Path) -> archive_pb2.BaseFile:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
    described = archive_pb2.BaseFile(digest=digest, size_bytes=path.stat().st_size)
    if not upload(archive, Blob.of_base(described), [[path]]):
        raise OSError(f"{path} changed while it was read")
    return described

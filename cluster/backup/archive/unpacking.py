"""Downloads from the backup archive the packs and LFS files that a restored state refers to.

A merged pack comes back as its parts.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.backup.archive.archive import parallel_map
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.blob_copies import (
    PIECE_BYTES,
    Blob,
    download,
    has_content,
    write_checked,
)
from quorepo.cluster.backup.archive.catalog import Source
from quorepo.cluster.backup.archive.derived_piece import fetch_derived
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.needed_files import needed_files
from quorepo.cluster.backup.archive.replay import RebuiltState
from quorepo.cluster.state.machine.packs import add_packs
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.packs.pack_roots import ROOTS_OBJECTS_MIN

_PARALLEL_LARGE_FILES = 8  # each downloads several pieces in parallel
_BATCH_BYTES = 64 * 1024**2
_BLOCK_BYTES = 4096


class FetchResult(NamedTuple):
    """The result of downloading one pack from the backup archive."""

    source: Source
    fault: str = ""  # why the archive could not give it


def plan_packs(
    rebuilt: RebuiltState,
    repository_id: str | None = None,
    is_held: Callable[[bytes], bool] = lambda digest: False,
) -> list[Source]:
    """Returns the archive locations of the packs that a restore must download for one repository or
    for all, except those for which `is_held` is true.

    It changes the state's pack table: the parts of a merged pack take its place.
    """
    state, wanted = rebuilt.state, {}
    state.execute("BEGIN")
    for _, pack in list(needed_files(state, repository_id)):
        if is_held(pack.digest):
            continue
        # A later base may have uploaded a pack that this catalog does not know.
        sources = rebuilt.catalog.sources(pack.digest) or [Source(pack)]
        wanted.update({one.pack.digest: one for one in sources if not is_held(one.pack.digest)})
        if sources[0].pack.digest != pack.digest:
            holders = state.execute(
                "DELETE FROM packs WHERE digest = ?"
                " RETURNING repository_id, added_counter, arrived_ms",
                (pack.digest,),
            ).fetchall()
            for holder, counter, arrived_ms in holders:
                add_packs(state, holder, counter, arrived_ms, [one.pack for one in sources])
    state.execute("COMMIT")
    return list(wanted.values())


def fetched_paths(folder: Path, digest: bytes) -> tuple[Path, ...]:
    """Returns the paths in `folder` to which an LFS file, or a pack and its index, is downloaded;
    the names are those of a node's quarantine.
    """
    if oid := lfs_oid(digest):
        return (folder / f"{oid.hex()}.lfs",)
    return folder / f"{digest.hex()}.pack", folder / f"{digest.hex()}.idx"


def fetch_packs(log: ArchivedLog, sources: Iterable[Source], folder: Path) -> Iterator[FetchResult]:
    """Downloads packs from the backup archive into `folder` and verifies them, without fsync;
    yields the outcome for each.

    It keeps the intact files of an earlier run, and reads each segment once.
    """
    batches: dict[object, list[Source]] = {}
    for source in sources:
        key = (source.timeline, source.segment) if source.segment else source.pack.digest
        batches.setdefault(key, []).append(source)
    large = [one for one in batches.values() if _has_many_pieces(one[0])]
    small = [one for one in batches.values() if not _has_many_pieces(one[0])]
    fetch = functools.partial(_fetch, log, folder)
    for fetched in chain(
        parallel_map(fetch, large, _PARALLEL_LARGE_FILES), parallel_map(fetch, small)
    ):
        yield from fetched


def disk_bytes(source: Source) -> int:
    """Returns the disk space that an archived pack and its index take once they are downloaded."""
    return source.pack.pack_bytes + source.pack.index_bytes + 2 * _BLOCK_BYTES


def batches_of(sources: Iterable[Source]) -> Iterator[list[Source]]:
    """Splits the archived packs to download into batches of limited size, for a caller that deletes
    each batch before it downloads the next.

    Two sources of one pack never share a batch, because their files have the same name.
    """
    batch: dict[bytes, Source] = {}
    size_bytes = 0
    for source in sorted(sources, key=lambda one: (one.timeline, one.segment)):
        if size_bytes >= _BATCH_BYTES or source.pack.digest in batch:
            yield list(batch.values())
            batch, size_bytes = {}, 0
        batch[source.pack.digest] = source
        size_bytes += disk_bytes(source)
    if batch:
        yield list(batch.values())


def _has_many_pieces(source: Source) -> bool:
    return source.pack.pack_bytes + source.pack.index_bytes > PIECE_BYTES


def _fetch(log: ArchivedLog, folder: Path, sources: list[Source]) -> list[FetchResult]:
    fetched = []
    in_segment = functools.cache(lambda: _segments_packs(log, sources[0]))
    for source in sources:
        blob, paths = Blob.of_pack(source.pack), fetched_paths(folder, source.pack.digest)
        fault = ""
        if not has_content(blob, paths):
            packs, why_not = in_segment()
            try:
                if inline := packs.get(source.pack.digest):
                    write_checked(blob, [inline.pack, inline.index], paths)
                else:  # also if its segment is lost: a later base then made it a blob
                    piece = blob.derived_piece(download(log.archive, blob, paths))
                    if source.pack.object_count >= ROOTS_OBJECTS_MIN:
                        fetch_derived(log.archive, piece, folder, source.pack.digest)
            except ArchiveDamaged as error:
                fault = why_not or str(error)
        fetched.append(FetchResult(source, fault))
    return fetched


def _segments_packs(
    log: ArchivedLog, source: Source
) -> tuple[dict[bytes, log_pb2.PackAddition], str]:
    """The packs in the source's segment by digest, or why it cannot be read."""
    if not source.segment:
        return {}, ""
    log = dataclasses.replace(log, timeline=source.timeline)
    try:
        segment = log.segment(source.segment)
    except ArchiveDamaged as fault:
        return {}, str(fault)
    if segment is None:
        return {}, f"{log.segment_name(source.segment)} is missing"
    return {one.pack.digest: one.pack for one in segment.packs if one.pack.pack}, ""

"""Merges packs into one durable pack in quarantine, with its index and derived files.

Runs in a worker. `storage/maintenance/delta_search.py` makes new deltas, and
`storage/maintenance/merger.py` writes the entries. Every replica checks the result against the old
packs (replacement.py).
"""

import errno
import hashlib
import logging
import os
from collections.abc import Callable, Container
from dataclasses import replace
from pathlib import Path
from typing import IO, Final

from quorepo.storage.disk.layout import (
    CHANGES_KIND,
    COMMITS_KIND,
    ROOTS_KIND,
    GroupLayout,
    fsync_dir,
)
from quorepo.storage.errors import QuorepoError, StorageFull
from quorepo.storage.failpoints import failpoint
from quorepo.storage.git.tables.commit_graph import (
    GRAPH_OBJECTS_MIN,
    encode_closed_graph,
    scan_commits,
    stage_commit_graph,
)
from quorepo.storage.git.tables.derived import stage_derived
from quorepo.storage.git.tables.entry_types import entry_types, stage_entry_table
from quorepo.storage.git.tables.pack_changes import SMALL_CHANGES_OBJECTS_MIN
from quorepo.storage.git.tables.pack_changes_build import build_pack_changes
from quorepo.storage.git.tables.roots import find_roots, merged_roots
from quorepo.storage.maintenance.delta_search import DeltaSearch, SearchOptions
from quorepo.storage.maintenance.islands import Islands
from quorepo.storage.maintenance.merger import Merger, SourcePacks
from quorepo.storage.maintenance.search_marks import mark_searched, stage_searched
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_roots import ROOTS_OBJECTS_MIN, PackRoots, encode_roots
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import (
    BLOB,
    COMMIT,
    TAG,
    TREE,
    PackFile,
)
from quorepo.storage.packs.packindex import write_index
from quorepo.storage.processes.logs import fields
from quorepo.storage.verify.ingest import IngestResult, index_in_progress
from quorepo.storage.workers.cpu_time import CpuBudget, CpuTimeSpent

log = logging.getLogger(__name__)

_BUFFER_BYTES: Final = 1 << 20
_TABLED_OBJECTS_MAX: Final = 250_000  # a larger merge would be delayed by more than ten seconds
# At least twice the usual CPU time. One small commit can make a table compare a million files.
_TABLES_S_FREE, _TABLES_S_PER_OBJECT = 0.5, 0.0001


def merge_packs(
    packs: PackSet,
    upload: Path,
    layout: GroupLayout,
    progress: Callable[[str], None],
    keep: Container[bytes] | None = None,
    options: SearchOptions | None = None,
    islands: Islands | None = None,
) -> IngestResult | None:
    """Merges `packs` into one new pack, which is written to `upload` and then moved into the
    group's quarantine.

    With `keep`, only those objects are taken. With `options`, missing deltas are made. Returns None
    when no object is left, or the pack saves less than the options ask; then, and on failure, no
    pack is left on disk. Raises StorageFull, and DamagedPack when a stored pack cannot be read.
    """
    assert keep is None or options is None
    index_path = index_in_progress(upload)
    packs = SourcePacks(packs)
    old_bytes = sum(pack.pack_bytes for pack in packs.packs)

    try:
        with upload.open("x+b", buffering=_BUFFER_BYTES) as file:
            merger = Merger(file, packs, keep, progress, islands)
            is_searched = _write_entries(merger, packs, options, islands)
            new_bytes = file.tell() if merger.numbers else old_bytes
            if options and options.gain_min and new_bytes > (1 - options.gain_min) * old_bytes:
                # The old packs stay. The mark keeps the same search from running again soon.
                mark_searched(max(packs.packs, key=lambda pack: pack.pack_bytes), old_bytes)
                return None

            if not merger.numbers:
                return None
            result = _store(merger, file, upload, index_path, layout)

        del merger  # the derived files need its memory
        if options is not None:
            stage_searched(layout, result.digest, result.pack_bytes, is_done=is_searched)
        if result.object_count >= ROOTS_OBJECTS_MIN:
            _stage_derived(layout, result.digest, packs, is_pruned=keep is not None)
        return result
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StorageFull(f"no disk space for the merged pack: {error.strerror}") from error
        raise
    finally:
        # After a success these names are already gone, because `_store` renamed the files.
        index_path.unlink(missing_ok=True)
        upload.unlink(missing_ok=True)


def _write_entries(
    merger: Merger, packs: SourcePacks, options: SearchOptions | None, islands: Islands | None
) -> bool:
    """Writes all objects by type, or none if a sample shows that the pack would save too little.
    Returns whether a search for deltas ran and finished in time.
    """
    search = None
    if options and options.cpu_s_max:
        search = DeltaSearch(merger, packs, options, islands)
        if options.may_estimate and options.gain_min and not search.may_save(options.gain_min):
            return False

    for kind in (COMMIT, TAG, TREE, BLOB):  # git's order: a partial clone is the start of the pack
        if search is not None:
            search.write(kind)
        merger.copy_all(kind)
    merger.finish()
    return search is not None and not search.is_out_of_time


def _stage_derived(layout: GroupLayout, digest: bytes, parts: PackSet, *, is_pruned: bool) -> None:
    """Writes the new pack's lookup tables. They are replicated with it, so no clone waits."""
    pack = PackFile(*layout.quarantine_paths(digest), digest, parts.object_format)
    stage_entry_table(layout, pack, entry_types(parts, pack))
    commits = scan_commits(parts, pack)
    if any(parent not in commits for commit in commits.values() for parent in commit.parents):
        roots = PackRoots(False)  # as after most merges, which then read no tree
    else:
        roots = find_roots(parts, pack) if is_pruned else merged_roots(parts)
    roots = replace(roots, has_ref_deltas=False)  # `Merger` writes none
    stage_derived(layout, digest, ROOTS_KIND, encode_roots(digest, roots))
    if roots.is_usable and pack.object_count >= GRAPH_OBJECTS_MIN:
        width = parts.object_format.hash_bytes
        stage_derived(layout, digest, COMMITS_KIND, encode_closed_graph(digest, width, commits))


def stage_tables(
    layout: GroupLayout, stored: PackSet, old: Container[bytes], new: IngestResult
) -> None:
    """Writes the table of changes and the commit graph of a merged pack, which replaces the packs
    `old` of the whole repository `stored`. They are replicated with it, so one node makes them.

    If that fails or takes long, the merge must still go on. Each node then derives them later.
    """
    if not SMALL_CHANGES_OBJECTS_MIN <= new.object_count <= _TABLED_OBJECTS_MAX:
        return
    pack = PackFile(*layout.quarantine_paths(new.digest), new.digest, stored.object_format)
    staying = [one for one in stored.packs if one.digest not in old]
    objects = PackSet([pack, *staying], stored.object_format)

    try:
        with CpuBudget(_TABLES_S_FREE + _TABLES_S_PER_OBJECT * new.object_count) as budget:
            budget.call(stage_commit_graph, layout, stored, pack)
            content = budget.call(build_pack_changes, objects, pack, lambda _: None)
    except (CpuTimeSpent, MemoryError, QuorepoError) as error:
        log.info("merged pack has no tables yet", extra=fields(error=repr(error)))
    else:
        stage_derived(layout, new.digest, CHANGES_KIND, content)


def _store(
    merger: Merger, file: IO[bytes], upload: Path, index_path: Path, layout: GroupLayout
) -> IngestResult:
    """Seals the pack, indexes it and makes both durable under their final names."""
    object_format = merger.object_format
    digest, trailer = _seal(file, object_format)
    pack_bytes = file.tell()
    with index_path.open("xb") as index_file:
        index_bytes, index_digest = write_index(
            index_file, merger.numbers, merger.offsets, merger.crc32s, trailer, object_format
        )
        index_file.flush()
        failpoint("consolidate.index.before_fsync")
        os.fsync(index_file.fileno())
    file.flush()
    failpoint("consolidate.pack.before_fsync")
    os.fsync(file.fileno())
    pack_target, index_target = layout.quarantine_paths(digest)
    failpoint("consolidate.before_rename")
    upload.rename(pack_target)
    index_path.rename(index_target)
    failpoint("consolidate.before_dir_fsync")
    fsync_dir(layout.quarantine)
    return IngestResult(
        digest=digest,
        index_digest=index_digest,
        pack_bytes=pack_bytes,
        index_bytes=index_bytes,
        object_count=len(merger.offsets),
        thin_bytes=pack_bytes - object_format.hash_bytes,
        thin_object_count=len(merger.offsets),
    )


def _seal(file: IO[bytes], object_format: ObjectFormat) -> tuple[bytes, bytes]:
    """Appends the trailer; returns the SHA-256 of the whole file, and the trailer."""
    digest = hashlib.sha256()
    hasher = object_format.new_hash()
    file.seek(0)
    while chunk := file.read(_BUFFER_BYTES):
        digest.update(chunk)
        hasher.update(chunk)
    trailer = hasher.digest()
    digest.update(trailer)
    file.seek(0, os.SEEK_END)
    file.write(trailer)
    return digest.digest(), trailer

"""Names, writes and removes *derived files*: lookup tables that are computed from a pack, such as
its commit graph, in the repository's `objects/info`.

They may be deleted at any time, so no function here fails: an unreadable file counts as missing,
and a failed write leaves no file. Each format must prove that the file is intact and belongs to its
pack.
"""

import contextlib
import logging
import mmap
import os
import time
from collections.abc import Callable
from pathlib import Path

from quorepo.storage.disk.layout import (
    CHANGES_KIND,
    COMMITS_KIND,
    DERIVED_PREFIX,
    ENTRIES_KIND,
    FORMER_KINDS,
    ROOTS_KIND,
    GroupLayout,
    derived_path,
    write_unsynced,
)
from quorepo.storage.disk.mapped_files import discard_derived, map_derived
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.packs.shared_pack import file_identity
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# A file that is still being written after that time belongs to a process that was killed.
_ABANDONED_S = 3600
_MODE = 0o666  # the umask decides


def read_derived(pack: PackFile, kind: str) -> mmap.mmap | None:
    """Returns an mmap of a lookup table that was computed from the pack, such as its commit graph,
    or None if there is no file of this kind.
    """
    return map_derived(_path(pack, kind))


def read_verified(
    pack: PackFile, kind: str, is_intact: Callable[[mmap.mmap], bool]
) -> mmap.mmap | None:
    """Returns an mmap of a lookup table that was computed from the pack, or None; deletes a damaged
    file, so that it is computed again.

    A file is mapped and verified once for all forks that link to it.
    """
    path = _path(pack, kind)
    identity = file_identity(path)
    known = pack.shared.derived.get(kind)
    if known is not None and known[0] == identity:
        return known[1]

    contents = map_derived(path)
    if contents is None:
        return None
    if not is_intact(contents):
        log.warning("derived file is damaged; rebuilding it", extra=fields(path=path))
        discard_derived(path)
        return None

    if identity is not None:
        pack.shared.derived[kind] = identity, contents
    return contents


def has_derived(pack: PackFile, kind: str) -> bool:
    """Returns whether the pack has a stored lookup table of this kind, such as a commit graph; it
    may be damaged.
    """
    return exists(_path(pack, kind), on_error=False)


def write_derived(pack: PackFile, kind: str, content: bytes) -> None:
    """Stores a lookup table that was computed from the pack, such as its commit graph, without an
    fsync. Its checksum reveals a power cut's damage.

    First check the source packs with `is_sound`. A file that was computed from damaged bytes has a
    valid checksum, survives the pack's repair, and spreads to forks, nodes and backups.
    """
    path = _path(pack, kind)
    try:
        path.parent.mkdir(exist_ok=True)
        write_unsynced(path, content, _MODE)
        _sweep(path.parent, pack.path.parent)
    except OSError as error:
        if exists(pack.path, on_error=True):  # else its repository was deleted meanwhile
            _not_stored(path, error)


def link_derived(layout: GroupLayout, pack: PackFile, holder_id: str) -> None:
    """Hard-links the lookup tables that a pack lacks, such as its commit graph, from the repository
    `holder_id`, which has the same pack and may be a deleted one.
    """
    for paths in (layout.pack_paths, layout.deleted_pack_paths):
        other = paths(holder_id, pack.digest)[0]
        for kind in (ROOTS_KIND, COMMITS_KIND, ENTRIES_KIND, CHANGES_KIND):
            with contextlib.suppress(OSError):  # it already exists, or will be derived
                os.link(derived_path(other, pack.digest, kind), _path(pack, kind))


def stage_derived(
    layout: GroupLayout, digest: bytes, kind: str, content: bytes | bytearray
) -> None:
    """Stores a lookup table, such as a commit graph, for a pack in quarantine. It follows its pack
    to peers and to the repository.
    """
    path = layout.quarantine_derived(digest, kind)
    new = layout.new_upload()  # apply may move the file at any moment, and readers map it
    try:
        write_unsynced(path, content, _MODE, temporary=new)
    except OSError as error:
        _not_stored(path, error)


def _not_stored(path: Path, error: OSError) -> None:
    log.warning("could not write a derived file", extra=fields(path=path, error=error))


def _path(pack: PackFile, kind: str) -> Path:
    return derived_path(pack.path, pack.digest, kind)


def _sweep(folder: Path, packs: Path) -> None:
    """Deletes the derived files of packs that are gone, and unfinished temporary files."""
    for path in matching(folder, f"{DERIVED_PREFIX}*"):
        digest = path.name.removeprefix(DERIVED_PREFIX).partition(".")[0]
        with contextlib.suppress(FileNotFoundError):  # another process sweeps, too
            if path.suffix == ".tmp":
                is_useless = path.stat().st_mtime < time.time() - _ABANDONED_S
            else:
                is_gone = not exists(packs / f"pack-{digest}.pack", on_error=True)
                is_useless = is_gone or path.suffix[1:] in FORMER_KINDS
            if is_useless:
                path.unlink()

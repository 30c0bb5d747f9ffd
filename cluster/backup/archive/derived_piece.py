"""Archives the files computed from a large pack, such as its commit graph, in one extra object next
to the pack.

Without them, the first clone after a restore reads every tree of the pack. They decide nothing
about a restore: a node derives what is missing. An expiry and a purge remove the piece with the
other pieces of its copy.
"""

import contextlib
import logging
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.internal.v1 import archive_pb2
from quorepo.storage.disk.layout import DERIVED_KINDS, derived_path
from quorepo.storage.disk.links import CopyFailed, link_or_copy
from quorepo.storage.processes.logs import fields

logger = logging.getLogger(__name__)

_BYTES_MAX = 32 * 1024**2  # one request; it takes the graph of 350,000 commits


def upload_derived(archive: Archive, name: str, pack_path: Path, digest: bytes) -> None:
    """Archives this node's derived files of the pack at `pack_path`, if it has any."""
    derived, left = archive_pb2.DerivedFiles(), _BYTES_MAX
    for kind in DERIVED_KINDS:
        path = derived_path(pack_path, digest, kind)
        with contextlib.suppress(OSError):  # most packs have none
            if path.stat().st_size <= left:
                derived.files[kind] = content = path.read_bytes()
                left -= len(content)
    if derived.files:
        archive.create(name, derived.SerializeToString(), compress=False)


def fetch_derived(archive: Archive, name: str, folder: Path, digest: bytes) -> None:
    """Downloads a pack's derived files into `folder`, if the archive has them.

    Each has a checksum of its own.
    """
    try:
        derived = archive.record(name, archive_pb2.DerivedFiles) or archive_pb2.DerivedFiles()
    except ArchiveDamaged as fault:
        logger.warning(
            "archived derived files are damaged and will be rebuilt", extra=fields(error=str(fault))
        )
        return
    for kind in DERIVED_KINDS:
        if kind in derived.files:
            _fetched_path(folder, digest, kind).write_bytes(derived.files[kind])


def link_derived(folder: Path, pack_path: Path, digest: bytes, copies: Path) -> None:
    """Links the downloaded files that were computed from a pack, such as its commit graph, from
    `folder` to where readers of the pack look for them.
    """
    for kind in DERIVED_KINDS:
        with contextlib.suppress(FileNotFoundError, FileExistsError, CopyFailed):
            target = derived_path(pack_path, digest, kind)
            link_or_copy(_fetched_path(folder, digest, kind), target, copies)


def _fetched_path(folder: Path, digest: bytes, kind: str) -> Path:
    return folder / f"{digest.hex()}.{kind}"

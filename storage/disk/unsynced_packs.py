"""Writes pack files without an fsync and syncs them later, which is safe while the Raft log still
holds their bytes.

The caller must be able to write such a pack again after a power cut. OSError passes through. Paths
are strings here, because building a `Path` costs more than a system call.
"""

import contextlib
import os
import uuid
from collections.abc import Sequence

from quorepo.storage.disk.layout import GroupLayout, relative_pack_paths
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.failpoints import failpoint

_CREATE = os.O_CREAT | os.O_EXCL


def precreate_temporary_file(layout: GroupLayout) -> str:
    """Creates an empty temporary file in advance, to which a pack can be written later
    (`store_pack`), and returns its path. Creating a file takes longer than writing it, and up to a
    millisecond during another sync.
    """
    path = _temporary_path(layout)
    os.close(_open(path, _CREATE))
    return path


def store_pack(
    layout: GroupLayout,
    repository_id: str,
    digest: bytes,
    pack: bytes,
    index: bytes,
    spares: list[str] | None = None,
) -> None:
    """Writes a pack and its index into the repository without an fsync; `sync_packs` makes them
    durable later.

    Overwrites files of the same names, which a power cut may have left incomplete. Uses up empty
    files from `spares`, and creates a new file if a spare was swept meanwhile.
    """
    for target, data in zip(_paths(layout, repository_id, digest), (pack, index), strict=True):
        if spares:
            try:
                _write(spares.pop(), 0, data, target)
                continue
            except FileNotFoundError:
                pass  # it was swept, or the folder is missing, which the next attempt reports
        _write(_temporary_path(layout), _CREATE, data, target)


def _paths(layout: GroupLayout, repository_id: str, digest: bytes) -> tuple[str, str]:
    folder = layout.repository_path_str(repository_id)
    pack, index = relative_pack_paths(digest)
    return f"{folder}/{pack}", f"{folder}/{index}"


def _temporary_path(layout: GroupLayout) -> str:
    return f"{layout.quarantine}/spare-{uuid.uuid4().hex}.tmp"


def _open(path: str, flags: int) -> int:
    return os.open(path, os.O_WRONLY | os.O_CLOEXEC | flags, 0o600)


def _write(temporary: str, flags: int, data: bytes, target: str) -> None:
    descriptor = _open(temporary, flags)
    try:
        try:
            while data:  # a write may be short
                data = data[os.write(descriptor, data) :]
        finally:
            os.close(descriptor)
        failpoint("layout.store.before_rename")
        os.rename(temporary, target)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        raise


def sync_packs(layout: GroupLayout, packs: Sequence[tuple[str, bytes]]) -> None:
    """Fsyncs packs (repository id, digest) that are not durable yet, and their folders."""
    paths = [path for pack in packs for path in _paths(layout, *pack)]
    fsync_paths(paths, missing_ok=True)  # a pack that has moved was synced by that move
    folders = dict.fromkeys([str(layout.quarantine), *(path.rpartition("/")[0] for path in paths)])
    failpoint("layout.store.before_dir_fsync")
    fsync_paths(folders)

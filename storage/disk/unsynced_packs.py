"""Writes pack files now and syncs them later, while a log still holds their bytes.

The caller must be able to write such a pack again after a power cut. Must not know the log. OSError
passes through.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Sequence
from pathlib import Path

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.failpoints import failpoint


def spare_file(layout: GroupLayout) -> Path:
    """Creates an empty file for a later `store_pack`. Creating a file takes longer than writing it,
    and up to a millisecond during another sync."""
    path = layout.quarantine / f"spare-{uuid.uuid4().hex}.tmp"
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    return path


def store_pack(
    layout: GroupLayout,
    repository_id: str,
    digest: bytes,
    pack: bytes,
    index: bytes,
    spares: list[Path] | None = None,
) -> None:
    """Writes a pack into its repository, whole, and not durably yet: `sync_packs` does that.

    Overwrites files of the same names, which a power cut may have left incomplete. Uses up empty
    files from `spares`, and creates a new file if a spare was swept meanwhile.
    """
    for target, data in zip(layout.pack_paths(repository_id, digest), (pack, index), strict=True):
        if spares:
            try:
                _write(spares.pop(), data, target)
                continue
            except FileNotFoundError:
                pass  # it was swept, or the folder is missing, which the next attempt tells
        _write(spare_file(layout), data, target)


def _write(temporary: Path, data: bytes, target: Path) -> None:
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CLOEXEC), "wb") as file:
            file.write(data)
        failpoint("layout.store.before_rename")
        temporary.rename(target)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def sync_packs(layout: GroupLayout, packs: Sequence[tuple[str, bytes]]) -> None:
    """Makes packs (repository id, digest) that `store_pack` wrote durable, names included."""
    paths = [path for pack in packs for path in layout.pack_paths(*pack)]
    fsync_paths(paths, missing_ok=True)  # a pack that has moved was synced by that move
    folders = dict.fromkeys([layout.quarantine, *(path.parent for path in paths)])
    failpoint("layout.store.before_dir_fsync")
    fsync_paths(folders)

"""Supports the eviction of packs from this node's disk: finds when each repository was last used,
and deletes its pack files.

The caller must keep log entries from being applied meanwhile. OSError passes through.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from quorepo.storage.disk.inventory import names_in
from quorepo.storage.disk.layout import (
    DERIVED_KINDS,
    FORMER_KINDS,
    GroupLayout,
    derived_path,
    fsync_dir,
)
from quorepo.storage.disk.presence import exists, is_dir, matching
from quorepo.storage.failpoints import failpoint

_PACKS = "objects/pack"
_SETTINGS = {"HEAD", "config"}


def folder_of(layout: GroupLayout, repository_id: str) -> Path:
    """Returns the repository's folder, which is in retired/ if the repository is deleted."""
    home = layout.repository(repository_id)
    return home if is_dir(home) else layout.retired / home.name


def last_uses(layout: GroupLayout) -> Iterator[tuple[float, str]]:
    """Yields (Unix time of last use, repository id) for each repository on this disk; the time is 0
    for a deleted one. An existing repository is left out if eviction has taken all its packs.
    """
    yield from ((0.0, one) for one in names_in(layout.retired, ".git"))
    for repository_id in names_in(layout.repositories, ".git"):
        with contextlib.suppress(FileNotFoundError):
            path = f"{layout.repositories}/{repository_id}.git/{_PACKS}"
            if os.listdir(path):
                yield os.stat(path).st_mtime, repository_id


def last_use_path(layout: GroupLayout, repository_id: str) -> Path:
    """Returns the path whose mtime records when the repository was last used. A push
    sets it too."""
    return layout.repository(repository_id) / _PACKS


def pack_sizes(folder: Path) -> dict[bytes, int]:
    """Returns the size of each pack, including its index, in a repository's folder, by digest."""
    sizes: dict[bytes, int] = {}
    for path in matching(folder / _PACKS, "pack-*"):
        with contextlib.suppress(ValueError, FileNotFoundError):
            digest = bytes.fromhex(path.stem.removeprefix("pack-"))
            sizes[digest] = sizes.get(digest, 0) + path.stat().st_size
    return sizes


def evict_pack(folder: Path, digest: bytes, opened: contextlib.ExitStack) -> None:
    """Deletes a pack and its derived files, such as commit graphs, from a repository's folder, and
    removes an emptied folder. A pack that reappears after a power failure is intact, so the unlinks
    need no sync. The blocks are freed only when the caller closes `opened`, which can take long.
    """
    pack = folder / _PACKS / f"pack-{digest.hex()}.pack"
    derived = (derived_path(pack, digest, kind) for kind in DERIVED_KINDS + FORMER_KINDS)
    for path in (pack.with_suffix(".idx"), pack, *derived):
        failpoint("tier.evict.before_unlink")
        with contextlib.suppress(FileNotFoundError):
            opened.callback(os.close, os.open(path, os.O_PATH | os.O_NOFOLLOW))
            path.unlink()
    if is_dir(folder) and not _holds_data(folder):
        aside = folder.with_suffix(".tmp")  # a folder with its final name must be complete
        if exists(aside):
            shutil.rmtree(aside)
        folder.rename(aside)
        fsync_dir(aside.parent)
        shutil.rmtree(aside)


def _holds_data(folder: Path) -> bool:
    """Returns whether a repository's folder has any file but its settings."""
    with os.scandir(folder) as entries:  # `os.walk` would list all packs for each one that goes
        return any(
            _holds_data(Path(entry)) if entry.is_dir() else entry.name not in _SETTINGS
            for entry in entries
        )

"""Makes the folders of many forks with one round of syncs.

A fork's folder has no file of its own: HEAD, config, packs and derived files are links to the
source's files. Must not know the state. OSError passes through.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.storage.disk.layout import (
    SYNCED_FOLDERS,
    GroupLayout,
    begin_repository,
    finish_repositories,
    link_derived,
)
from quorepo.storage.disk.links import CopyFailed, share
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.objectformat import ObjectFormat


class Fork(NamedTuple):
    """A new repository, and the packs that it takes from its source."""

    repository_id: str
    source_id: str
    object_format: ObjectFormat
    digests: Sequence[bytes]


def make_forks(layout: GroupLayout, forks: Iterable[Fork]) -> list[Fork]:
    """Makes the folders with all their packs, durably, and returns the forks that it made.

    Leaves a fork out if it has a folder already, or if a file of its source cannot be linked.
    `ensure_repository` and `promote_pack` handle those cases.
    """
    made: dict[Path, Fork] = {}
    unsynced: dict[Path, None] = {}
    for fork in forks:
        home = layout.repository(fork.repository_id)
        if home.exists() or (layout.retired / home.name).exists():
            continue
        building = begin_repository(home)
        try:
            packs = _link_files(layout, fork, building)
        except (FileNotFoundError, CopyFailed):
            shutil.rmtree(building)
            continue
        made[home] = fork
        unsynced.update(dict.fromkeys(packs))  # `store_pack` may have written them a moment ago
        unsynced.update(dict.fromkeys(building / folder for folder in SYNCED_FOLDERS))
    fsync_paths(unsynced)
    if made:
        finish_repositories(made)
    return list(made.values())


def _link_files(layout: GroupLayout, fork: Fork, building: Path) -> list[Path]:
    """Returns the source's packs and indexes."""
    source = layout.repository(fork.source_id)
    for name in ("HEAD", "config"):
        share(source / name, building / name, layout.copies, f"{name}-{fork.object_format.name}")
    linked: list[Path] = []
    for digest in fork.digests:
        for path in layout.pack_paths(fork.source_id, digest):
            target = building / f"objects/pack/{path.name}"
            share(path, target, layout.copies)
            linked.append(path)
        link_derived(layout, path.parent, target, digest)
    return linked

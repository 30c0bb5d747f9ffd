"""Creates the folders of many forks at once, with one batch of fsyncs.

A fork's folder has no file of its own: HEAD, config, packs, derived files and peeled tags are links
to the source's files. OSError passes through.
"""

import contextlib
import functools
import os
import shutil
from collections.abc import Container, Iterable
from pathlib import Path
from typing import NamedTuple

from quorepo.storage.disk.layout import (
    DERIVED_KINDS,
    SYNCED_FOLDERS,
    GroupLayout,
    begin_repository,
    derived_name,
    finish_repositories,
    relative_pack_paths,
)
from quorepo.storage.disk.links import link_or_copy
from quorepo.storage.disk.presence import exists
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.objectformat import ObjectFormat

_SETTINGS = ("HEAD", "config")
_DERIVED = "objects/info"
_PEELED = "peeled"  # storage/git/protocol/peeled_file.py


class Fork(NamedTuple):
    """Describes a fork whose folder is to be created: its id, its source, and the packs to
    hard-link from that source.
    """

    repository_id: str
    source_id: str
    object_format: ObjectFormat
    digests: tuple[bytes, ...]


class _File(NamedTuple):
    path: str  # in the source; making a Path would cost more than the link
    place: str  # below a repository's folder
    name: str  # of its copy, once it has reached the link limit
    digest: bytes = b""  # of a pack or an index


def make_forks(
    layout: GroupLayout, forks: Iterable[Fork], unsynced_packs: Container[tuple[str, bytes]]
) -> list[Fork]:
    """Durably creates the repository folder of each fork, with hard links to its source's packs,
    and returns the forks that got one.

    Leaves a fork out if it has a folder already, or if a file of its source cannot be linked.
    `ensure_repository` and `promote_pack` handle those cases. A fork that takes neither packs nor
    peeled tags from an evicted source gets no folder.

    `unsynced_packs` (repository id, digest) are those of `store_pack` that may not be durable yet.
    A link to any other file needs only the sync of its folder.
    """
    made: dict[Path, Fork] = {}
    files_of = functools.cache(functools.partial(_files_of, layout))
    unsynced: dict[Path | str, None] = {}  # an ordered set
    sources: dict[str, str] = {}  # of the forks made here, whose own folders are not finished yet
    for fork in forks:
        home = layout.repository(fork.repository_id)
        if exists(home, on_error=True) or exists(layout.retired / home.name, on_error=True):
            continue

        source_id = sources.get(fork.source_id, fork.source_id)
        peeled = layout.repository(source_id) / _PEELED
        has_peeled = exists(peeled, on_error=False)
        if not (fork.digests or has_peeled):
            continue

        building = begin_repository(home)
        files = files_of(source_id, fork.object_format, fork.digests)
        try:
            for file in files:
                link_or_copy(file.path, f"{building}/{file.place}", layout.copies, file.name)
        except OSError:  # the slow way needs fewer links, and reports what it cannot do
            shutil.rmtree(building)
            continue
        if has_peeled:
            with contextlib.suppress(OSError):  # without it, listing refs loads the packs
                os.link(peeled, building / _PEELED)

        made[home] = fork
        sources[fork.repository_id] = source_id
        unsynced.update(
            (file.path, None) for file in files if (source_id, file.digest) in unsynced_packs
        )
        unsynced.update((building / folder, None) for folder in SYNCED_FOLDERS)

    # A folder gets its final name only when its contents are durable.
    if made:
        fsync_paths(unsynced)
        finish_repositories(made)
    return list(made.values())


def _files_of(
    layout: GroupLayout, source_id: str, object_format: ObjectFormat, digests: tuple[bytes, ...]
) -> list[_File]:
    source = str(layout.repository(source_id))
    files = [_File(f"{source}/{name}", name, f"{name}-{object_format.name}") for name in _SETTINGS]

    derived: set[str] = set()
    with contextlib.suppress(OSError):  # a missing file is derived again
        derived.update(os.listdir(f"{source}/{_DERIVED}"))

    for digest in digests:
        for place in relative_pack_paths(digest):
            files.append(_File(f"{source}/{place}", place, place.rpartition("/")[2], digest))
        for kind in DERIVED_KINDS:
            if (name := derived_name(digest, kind)) in derived:
                files.append(_File(f"{source}/{_DERIVED}/{name}", f"{_DERIVED}/{name}", name))
    return files

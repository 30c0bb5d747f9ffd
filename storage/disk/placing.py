"""Puts the packs of many repositories into their folders, for a snapshot or a restore.

A folder that has its packs is only listed. Syncs cover the whole file system, because one for each
folder would take most of the time. Paths are strings, because a Path costs more than a rename.
OSError passes through.
"""

import contextlib
import functools
import itertools
import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from quorepo.storage.disk.inventory import names_in, pack_folder, packs_in, placed_packs
from quorepo.storage.disk.layout import (
    DERIVED_KINDS,
    DERIVED_PREFIX,
    GroupLayout,
    create_repositories,
    ensure_repository,
    promote_pack,
)
from quorepo.storage.disk.links import link_or_copy
from quorepo.storage.disk.presence import exists, is_dir
from quorepo.storage.disk.syncing import sync_file_system
from quorepo.storage.failpoints import failpoint
from quorepo.storage.objectformat import ObjectFormat

_PAGE_REPOSITORIES = 10_000


class RepositoryPacks(NamedTuple):
    """A repository's id and the digests of the packs that must be put into its folder when a
    snapshot or a backup is installed.
    """

    repository_id: str
    object_format: ObjectFormat
    digests: set[bytes]
    is_deleted: bool = False


def place_packs(layout: GroupLayout, repositories: Iterable[RepositoryPacks]) -> None:
    """Durably puts the listed packs into each repository's folder, by moving them from quarantine
    or hard-linking them from another repository.

    The packs' contents must be durable. The caller then retires the deleted repositories that are
    outside retired/, and their removed packs. Raises PackFileMissing, CopyFailed.
    """
    placer = _Placer(layout)
    for page in itertools.batched(repositories, _PAGE_REPOSITORIES, strict=False):
        placer.place(page)
        failpoint("layout.promote.before_dir_fsync")
        # Also when nothing moved: an earlier attempt may have died before its sync.
        sync_file_system(layout.repositories)


class _Placer:
    """Moves each staged pack into its first repository, and links it into the others."""

    def __init__(self, layout: GroupLayout) -> None:
        self._layout = layout
        self._folders: dict[bytes, str] = {}  # where each pack can be linked from
        self._has_searched = False
        self._files = functools.lru_cache(_PAGE_REPOSITORIES)(_files_of)
        names = (name.partition(".") for name in names_in(layout.quarantine, ""))
        self._with_derived = {stem for stem, _, kind in names if kind in DERIVED_KINDS}

    def place(self, page: Iterable[RepositoryPacks]) -> None:
        layout = self._layout
        new: dict[Path, ObjectFormat] = {}
        lacking: list[tuple[Path, str, set[bytes]]] = []
        for key, object_format, digests, is_deleted in page:
            parent, home, present = layout.repositories, layout.repository(key), set()
            if is_dir(home):
                present = packs_in(pack_folder(parent, key))
            elif is_dir(f"{layout.retired}/{key}.git", on_error=False):
                present = packs_in(pack_folder(layout.retired, key))
                if not is_deleted or present != digests:  # a surplus pack may hold an erased secret
                    ensure_repository(layout, key, object_format)
            else:
                parent = layout.retired if is_deleted else parent
                new[parent / home.name if is_deleted else home] = object_format
            lacking.append((parent, key, digests - present))
        if new:
            create_repositories(layout, new, lambda _paths: sync_file_system(layout.repositories))
        for parent, key, digests in lacking:
            folder = pack_folder(parent, key)
            for digest in sorted(digests):
                failpoint("layout.promote.before_rename")
                if not (self._move(digest, folder) or self._link(digest, folder)):
                    promote_pack(layout, key, digest, deleted=parent is layout.retired)
                    self._folders[digest] = folder

    def _move(self, digest: bytes, folder: str) -> bool:
        """Moves a pack out of quarantine; False if it is not there."""
        name = digest.hex()
        staged = f"{self._layout.quarantine}/{name}"
        try:
            for ending in ("pack", "idx"):
                os.rename(f"{staged}.{ending}", f"{folder}/pack-{name}.{ending}")
        except FileNotFoundError:
            return False
        for kind in DERIVED_KINDS if name in self._with_derived else ():
            with contextlib.suppress(OSError):  # a missing one is derived again
                os.rename(f"{staged}.{kind}", f"{folder}/{_derived(name, kind)}")
        self._folders[digest] = folder
        return True

    def _link(self, digest: bytes, folder: str) -> bool:
        """Links a pack from another repository; False if that fails."""
        layout = self._layout
        if digest not in self._folders and not self._has_searched:
            self._has_searched = True
            self._folders = dict(placed_packs(layout.retired, layout.repositories)) | self._folders
        if (source := self._folders.get(digest)) is None:
            return False
        try:
            for file in self._files(source, digest.hex()):
                link_or_copy(f"{source}/{file}", f"{folder}/{file}", layout.copies)
        except OSError:  # `promote_pack` handles halves and moved folders, and reports the rest
            return False
        return True


def _derived(name: str, kind: str) -> str:
    return f"../info/{DERIVED_PREFIX}{name}.{kind}"


def _files_of(folder: str, name: str) -> list[str]:
    """Returns the paths of a pack, its index and its derived files, relative to its folder."""
    derived = (_derived(name, kind) for kind in DERIVED_KINDS)
    present = (file for file in derived if exists(f"{folder}/{file}", on_error=False))
    return [f"pack-{name}.pack", f"pack-{name}.idx", *present]

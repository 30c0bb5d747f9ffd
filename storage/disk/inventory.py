"""Lists the repositories and packs on a node's disk, regardless of the node's state.

Apply takes no lock, so it may move a repository during a listing. Listings of repositories are lazy
and in no order, because a folder may hold hundreds of thousands.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from quorepo.storage.disk.layout import DIGEST_BYTES, GroupLayout


def retired_packs(layout: GroupLayout) -> set[bytes]:
    """Returns the digests of the packs in retired/packs.

    The sweeper may unlink a pack once retention is over for all its rows in `removed_packs`, and
    neither the pack table nor the journal names it. It must first take the pack out of
    DurablePacks, then unlink the index, then the pack.
    """
    if not layout.retired_pack_folder.is_dir():
        return set()
    return _named_packs(layout.retired_pack_folder)


def names_in(folder: Path, suffix: str) -> Iterator[str]:
    """The names in a folder that end with `suffix`, without it; none if the folder is missing."""
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(suffix):
                yield entry.name.removesuffix(suffix)


def repository_ids(layout: GroupLayout) -> Iterator[str]:
    """The ids of the repositories that have a folder and are not retired."""
    return names_in(layout.repositories, ".git")


def is_stored(parent: Path, repository_id: str, digest: bytes) -> bool:
    """Whether a repository in `parent` has the pack and its index. Works on text, because callers
    ask for every pack of a node, and a Path costs more than the look at the disk."""
    stem = f"{parent}/{repository_id}.git/objects/pack/pack-{digest.hex()}"
    return os.path.exists(f"{stem}.pack") and os.path.exists(f"{stem}.idx")


def repository_packs(layout: GroupLayout) -> Iterator[tuple[str, bytes]]:
    """Yields (repository id, digest) for each pack of the group that has a .pack or an .idx."""
    for repository_id, packs, indexes in _packs_by_repository(layout.repositories):
        yield from ((repository_id, digest) for digest in sorted(packs | indexes))


def _packs_by_repository(parent: Path) -> Iterator[tuple[str, set[bytes], set[bytes]]]:
    """Each repository in `parent`, with the digests of its .pack and of its .idx files."""
    for repository_id in names_in(parent, ".git"):
        try:
            packs, indexes = _digests(parent / f"{repository_id}.git/objects/pack", "pack-")
        except (FileNotFoundError, NotADirectoryError):
            continue  # apply moved the repository meanwhile, or the disk lost the folder
        yield repository_id, packs, indexes


def _named_packs(folder: Path) -> set[bytes]:
    """Digests that have a .pack or an .idx in `folder`."""
    packs, indexes = _digests(folder, "pack-")
    return packs | indexes


def held_packs(layout: GroupLayout) -> set[bytes]:
    """Digests of the packs whose both files are in quarantine, in a repository of the group, or
    among those that were removed and are kept.
    """
    held = _complete_pairs(layout.quarantine, "")
    if layout.retired_pack_folder.is_dir():
        held |= _complete_pairs(layout.retired_pack_folder, "pack-")
    for _, packs, indexes in _packs_by_repository(layout.repositories):
        held |= packs & indexes
    return held


def packs_anywhere(layout: GroupLayout) -> set[bytes]:
    """Returns the digests of `held_packs`, plus those of deleted repositories in retired/."""
    held = held_packs(layout)
    for _, packs, indexes in _packs_by_repository(layout.retired):
        held |= packs & indexes
    return held


def _complete_pairs(folder: Path, prefix: str) -> set[bytes]:
    """Digests that have both a .pack and an .idx in `folder`."""
    packs, indexes = _digests(folder, prefix)
    return packs & indexes


def _digests(folder: Path, prefix: str) -> tuple[set[bytes], set[bytes]]:
    """The digests of all .pack and of all .idx files in `folder`."""
    found: dict[str, set[bytes]] = {".pack": set(), ".idx": set()}
    with os.scandir(folder) as entries:
        for entry in entries:
            stem, suffix = os.path.splitext(entry.name)
            digests = found.get(suffix)
            if digests is None or not stem.startswith(prefix):
                continue
            hexadecimal = stem[len(prefix) :]
            if len(hexadecimal) == 2 * DIGEST_BYTES:
                try:
                    digests.add(bytes.fromhex(hexadecimal))
                except ValueError:
                    continue  # not a file of quorepo
    return found[".pack"], found[".idx"]

"""Lists the repositories and packs that are actually on a node's disk, without consulting the state
database.

Apply takes no lock, so it may move a repository during a listing. Listings of repositories are lazy
and in no order, because a folder may hold hundreds of thousands.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from quorepo.storage.disk.layout import DIGEST_BYTES, GroupLayout
from quorepo.storage.disk.presence import exists


def retired_packs(layout: GroupLayout) -> set[bytes]:
    """Returns the digests of the packs in retired/packs.

    The sweeper may unlink a pack once retention is over for all its rows in `removed_packs`, and
    neither the pack table nor the journal names it. It must first take the pack out of
    DurablePacks, then unlink the index, then the pack.
    """
    return _named_packs(layout.retired_pack_folder)


def names_in(folder: Path, suffix: str) -> Iterator[str]:
    """Yields the names in a folder that end with `suffix`, without it; none if the folder is
    missing.
    """
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(suffix):
                yield entry.name.removesuffix(suffix)


def repository_ids(layout: GroupLayout) -> Iterator[str]:
    """Yields the ids of the repositories that have a folder and are not retired."""
    return names_in(layout.repositories, ".git")


def is_stored(parent: Path, repository_id: str, digest: bytes) -> bool:
    """Returns whether a repository has both the pack and its index on disk; `parent` is the folder
    that holds the repositories. Uses strings, because callers check every pack of a node, and a
    Path costs more than the disk access. An unreadable inode counts as missing, to be repaired.
    """
    stem = f"{pack_folder(parent, repository_id)}/pack-{digest.hex()}"
    return exists(f"{stem}.pack", on_error=False) and exists(f"{stem}.idx", on_error=False)


def repository_packs(
    layout: GroupLayout, among: Iterable[str] | None = None
) -> Iterator[tuple[str, bytes]]:
    """Yields (repository id, digest) for each pack that has a .pack or an .idx file, in all
    repositories or only in those listed in `among`.
    """
    for repository_id in repository_ids(layout) if among is None else among:
        named = _named_packs(pack_folder(layout.repositories, repository_id))
        yield from ((repository_id, digest) for digest in sorted(named))


def pack_folder(parent: Path, repository_id: str) -> str:
    """Returns a repository's `objects/pack` folder; `parent` is the folder that holds the
    repositories.
    """
    return f"{parent}/{repository_id}.git/objects/pack"


def _named_packs(folder: Path | str) -> set[bytes]:
    """Digests that have a .pack or an .idx in `folder`."""
    packs, indexes = _digests(folder, "pack-")
    return packs | indexes


def unplaced_packs(layout: GroupLayout) -> set[bytes]:
    """Returns the digests of the complete packs in quarantine and in retired/packs."""
    staged = packs_in(layout.quarantine, "")
    return staged | packs_in(layout.retired_pack_folder)


def placed_packs(*parents: Path) -> Iterator[tuple[bytes, str]]:
    """Yields (digest, folder) for each pack that has both its .pack and its .idx file, in all
    repositories inside the folders `parents`.
    """
    for parent in parents:
        for repository_id in names_in(parent, ".git"):
            folder = pack_folder(parent, repository_id)
            yield from ((digest, folder) for digest in packs_in(folder))


def packs_anywhere(layout: GroupLayout) -> set[bytes]:
    """Returns the digests of all complete packs of the group. Lists every repository's folder."""
    placed = placed_packs(layout.repositories, layout.retired)
    return unplaced_packs(layout) | {digest for digest, _ in placed}


def packs_in(folder: Path | str, prefix: str = "pack-") -> set[bytes]:
    """Returns the digests that have both a .pack and an .idx in `folder`."""
    packs, indexes = _digests(folder, prefix)
    return packs & indexes


def _digests(folder: Path | str, prefix: str) -> tuple[set[bytes], set[bytes]]:
    """The digests of all .pack and of all .idx files in `folder`."""
    found: dict[str, set[bytes]] = {"pack": set(), "idx": set()}
    # Apply may have moved the repository, or the disk may have lost the folder.
    with contextlib.suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
        for entry in entries:
            stem, _, suffix = entry.name.rpartition(".")
            digests = found.get(suffix)
            if digests is None or not stem.startswith(prefix):
                continue
            hexadecimal = stem[len(prefix) :]
            if len(hexadecimal) == 2 * DIGEST_BYTES:
                try:
                    digests.add(bytes.fromhex(hexadecimal))
                except ValueError:
                    continue  # not a file of quorepo
    return found["pack"], found["idx"]

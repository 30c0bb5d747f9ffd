"""Lists the repositories and packs on a node's disk, regardless of the node's state.

Apply takes no lock, so it may move a repository between two listings.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from quorepo.storage.disk.layout import DIGEST_BYTES, GroupLayout


def retired_packs(layout: GroupLayout) -> set[bytes]:
    """Digests of the packs in retired/packs, for the sweeper: it may unlink one (both files, the
    index first) once retention is over for every row of `removed_packs` that names it, and neither
    the pack table nor the journal does; take it out of DurablePacks before.
    """
    if not layout.retired_pack_folder.is_dir():
        return set()
    return _named_packs(layout.retired_pack_folder)


def repository_ids(layout: GroupLayout) -> list[str]:
    """The ids of the repositories that have a folder and are not retired."""
    return sorted(path.name.removesuffix(".git") for path in layout.repositories.glob("*.git"))


def repository_packs(layout: GroupLayout) -> list[tuple[str, bytes]]:
    """(repository id, digest) of all pack files in repositories of the group, halves too."""
    found = []
    for folder in sorted(layout.repositories.glob("*.git/objects/pack")):
        repository_id = folder.parent.parent.name.removesuffix(".git")
        with contextlib.suppress(FileNotFoundError):  # apply retired the repository meanwhile
            found += [(repository_id, digest) for digest in sorted(_named_packs(folder))]
    return found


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
    for folder in layout.repositories.glob("*.git/objects/pack"):
        held |= _complete_pairs(folder, "pack-")
    return held


def packs_anywhere(layout: GroupLayout) -> set[bytes]:
    """`held_packs`, and the packs of deleted repositories that are still in retired/."""
    folders = layout.retired.glob("*.git/objects/pack")
    return held_packs(layout).union(*(_complete_pairs(folder, "pack-") for folder in folders))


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

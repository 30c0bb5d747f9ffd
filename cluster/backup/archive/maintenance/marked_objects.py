"""Lists and deletes the archived copies of packs, LFS files and state snapshots.

A *copy* is one upload of such a file, stored in pieces named `<digest>.<copy>.<piece>`. Callers
must mark a copy before they delete it. A writer never relies on a marked copy, and uploads another
one instead, so no deletion races an upload.
"""

import itertools
import re

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.bucket import Listed

COPY = re.compile(r"(?:packs|lfs|states)/[0-9a-f]{2}/(?P<digest>[0-9a-f]{64})\.[0-9]+")


def listed_copies(archive: Archive, *kinds: str) -> dict[str, list[Listed]]:
    """Lists the large files in the archive's folders `kinds`, and maps the name of each copy of a
    file to the objects into which it is split.

    Ignores objects with other names.
    """
    copies: dict[str, list[Listed]] = {}
    for one in itertools.chain.from_iterable(map(archive.bucket.listing, kinds)):
        copy, _, piece = one.name.rpartition(".")
        if COPY.fullmatch(copy) and piece.isdecimal():
            copies.setdefault(copy, []).append(one)
    return copies


def delete_pieces(archive: Archive, copy: str, listed: list[Listed]) -> None:
    """Deletes all objects into which one archived copy of a large file is split, including those
    that `listed` lacks.

    The last piece goes first, so that a second run finds what an interrupted run left.
    """
    count = max((int(one.name.rpartition(".")[2]) + 1 for one in listed), default=0)
    while archive.bucket.exists(f"{copy}.{count}"):
        count += 1
    for number in reversed(range(count)):
        archive.bucket.delete(f"{copy}.{number}")

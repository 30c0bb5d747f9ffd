"""Estimates how many bytes of a repository are unreachable, without reading its trees, from the
derived files that speed up fetches.

What a clone of all retained refs would include is reachable, so at most the rest is garbage. But
the tables are derived files that no replica checks. An estimate may therefore only postpone a full
walk (retention.py), and never decides that an object is deleted.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import NamedTuple

from quorepo.storage.git.builder.selection import PackPart, Selection
from quorepo.storage.git.builder.selector import select_objects
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.maintenance.retention import pointer_at
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile


class Estimate(NamedTuple):
    """An upper bound on the unreachable bytes that a prune would find."""

    dead_bytes: int  # of objects and LFS files
    spares_shared: bool  # a shared pack has more dead objects, and stays for its live ones


def estimate_dead(
    packs: PackSet,
    roots: Iterable[bytes],
    old: Container[bytes],
    shared: Container[bytes],
    file_sizes: Mapping[bytes, int],
) -> Estimate:
    """Estimates how many bytes of the packs whose digests are in `old` are unreachable from the
    objects `roots`.

    An LFS file of `file_sizes` counts if any dead pointer names it, so no live blob is read. Raises
    DamagedPack.
    """
    request = FetchRequest(2, tuple(sorted(set(roots))))
    selection = select_objects(CommitReader(packs), request, Negotiation())

    total = 0
    spares_shared = False
    files: set[bytes] = set()
    for pack in packs.packs:
        dead = list(_unselected(selection, pack)) if pack.digest in old else []
        if not dead:
            continue
        if pack.digest in shared and len(dead) < pack.object_count:
            spares_shared = True
            continue

        offsets, ends, _, _ = pack.entry_table()
        total += sum(ends[number] - offsets[number] for number in dead)
        if file_sizes:
            pointers = (pointer_at(packs, pack, offsets[number]) for number in dead)
            files.update(pointer.oid for pointer in pointers if pointer is not None)

    return Estimate(total + sum(file_sizes.get(file, 0) for file in files), spares_shared)


def _unselected(selection: Selection, pack: PackFile) -> Iterator[int]:
    """Yields the numbers of a pack's entries whose objects are selected in no pack."""
    marks = (selection.parts.get(pack) or PackPart(pack)).marks
    number = -1
    while (number := marks.find(0, number + 1)) >= 0:
        if selection.place_of(pack.oid_numbered(number)) is None:
            yield number

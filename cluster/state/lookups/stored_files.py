"""Lists the packs and LFS files that a node must store, as one sequence. Reads only."""

import itertools
from collections.abc import Iterable, Iterator
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups.lfs import live_lfs_files, live_lfs_page, live_lfs_totals
from quorepo.cluster.state.machine.lookups.pack_table import (
    PackLocation,
    is_live,
    live_packs,
    live_packs_page,
    live_totals,
)
from quorepo.cluster.state.machine.lookups.tier import stored_among
from quorepo.storage.disk.lfs_files import lfs_oid

_PAGE_FILES = 1000


def stored_files(connection: Connection) -> Iterator[PackLocation]:
    """Yields each pack of each repository, and then each LFS file once."""
    return itertools.chain(live_packs(connection), live_lfs_files(connection))


def stored_page(
    connection: Connection, after: PackLocation | None, digest: bytes | None = None
) -> list[PackLocation]:
    """Returns the next page of the packs and LFS files that a node must store, only those with
    `digest` if given.

    Empty at the end.
    """
    after_oid = None if after is None else lfs_oid(after.digest)
    if after_oid is None and (page := live_packs_page(connection, after, digest)):
        return page
    if digest is None:
        return live_lfs_page(connection, after_oid or b"")
    only = lfs_oid(digest)
    return [] if only is None else live_lfs_page(connection, after_oid or b"", only)


def outside_tier(
    connection: Connection, locations: Iterable[PackLocation]
) -> Iterator[PackLocation]:
    """Yields the locations whose file has no copy in the tier, and so must be on the disk."""
    for page in itertools.batched(locations, _PAGE_FILES, strict=False):
        stored = {file.digest for file in stored_among(connection, {one.digest for one in page})}
        yield from (location for location in page if location.digest not in stored)


def must_hold(connection: Connection, location: PackLocation) -> bool:
    """Returns whether the node must still hold the pack for this repository, or the LFS file for
    any.
    """
    oid = lfs_oid(location.digest)
    return (
        is_live(connection, location) if oid is None else bool(live_lfs_page(connection, only=oid))
    )


def stored_totals(connection: Connection) -> tuple[int, int]:
    """Returns the number and the total size of the packs and LFS files that a node must store.

    SQLite reads both tables.
    """
    (packs, pack_bytes), (files, file_bytes) = live_totals(connection), live_lfs_totals(connection)
    return packs + files, pack_bytes + file_bytes

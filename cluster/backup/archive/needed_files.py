"""Lists the packs and LFS files that a group's state refers to, and that a backup must therefore
hold.

The archive describes an LFS file as a pack without an index. Its digest is the `lfs_name`, so no
record, catalog or set can take it for a pack with the same bytes.
"""

from collections.abc import Iterator
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups.lfs import live_lfs_rows
from quorepo.cluster.state.machine.lookups.pack_table import live_additions, live_packs
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.lfs_files import lfs_name, lfs_oid


def lfs_addition(oid: bytes, size: int) -> log_pb2.PackAddition:
    """Builds a `PackAddition` for an LFS file, which the archive stores like a pack without an
    index.
    """
    return log_pb2.PackAddition(
        digest=lfs_name(oid), pack_bytes=size, encoding=log_pb2.PACK_ENCODING_FILE
    )


def is_lfs(pack: log_pb2.PackAddition) -> bool:
    """Returns whether this record describes an LFS file, and not a git pack."""
    return lfs_oid(pack.digest) is not None


def needed_files(
    state: Connection, repository_id: str | None = None
) -> Iterator[tuple[str, log_pb2.PackAddition]]:
    """Yields each pack and LFS file of one or all repositories once, with one repository's id."""
    yield from live_additions(state, repository_id)
    last = b""
    for holder, row in live_lfs_rows(state, repository_id):
        if row.oid != last:
            last = row.oid
            yield holder, lfs_addition(row.oid, row.size)


def holdings(state: Connection) -> Iterator[tuple[str, bytes]]:
    """Yields (repository id, digest) for each pack and LFS file of the live and restorable
    repositories.
    """
    yield from ((place.repository_id, place.digest) for place in live_packs(state))
    yield from ((holder, lfs_name(row.oid)) for holder, row in live_lfs_rows(state))

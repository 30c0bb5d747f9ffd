"""Refuses a fork that would not fit on the disks, before it is proposed.

The command of a fork is tiny, but apply makes a row for every ref and LFS file, a folder, and
sometimes a copy of a pack (storage/disk/links.py). The disk reserve would notice that too late.
"""

import contextlib
import os
from collections.abc import AsyncIterator
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.rpc.config.sections import NodeSection, StorageSection
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.disk.disk_space import INODES_KEY, RESERVE_KEY
from quorepo.storage.disk.links import needs_copy
from quorepo.storage.errors import StorageFull

_FOLDER_BYTES, _FOLDER_INODES = 32 * 1024, 7  # of a bare repository
_ROW_BYTES = 120  # without a ref's name
_WRITES = 2  # SQLite writes a row into its write-ahead log first
_NODES = 5  # that may let as many forks pass at the same time
_SMALL_BYTES = 16 * 1024**2  # the reserves of the other nodes cover this much
_LINKS_MIN = 1000  # that every supported file system allows


class ForkSpace:
    """Checks that the disks have space for a new fork, in addition to this edge's running forks.

    Lives in the edge's event loop.
    """

    def __init__(
        self, core: Core, reads: Reads, node: NodeSection, storage_config: StorageSection
    ) -> None:
        self._core = core
        self._reads = reads
        self._node = node
        self._storage_config = storage_config
        self._forks = 0
        self._bytes = 0

    @contextlib.asynccontextmanager
    async def reserve(self, source: RepositoryView, new_path: str) -> AsyncIterator[None]:
        """Reserves disk space for one fork while the block runs. Raises StorageFull."""
        own, copied = await self._reads.states.in_group(source.group, lambda c: _cost(c, source))
        self._forks += 1
        self._bytes += own
        try:
            lack = await self._lack(copied)
            # A fork to a taken path makes nothing, and may be a retry that must get its answer.
            if lack and await self._reads.find(new_path) is None:
                why = (
                    "its packs are at the hard link limit and must be copied, and "
                    if copied
                    else ""
                )
                raise StorageFull(
                    f"no disk space to fork {source.path!r}: {why}{lack}",
                    unchanged=True,
                    next_step="enlarge the disks of the nodes, or free space on them",
                )
            yield
        finally:
            self._forks -= 1
            self._bytes -= own

    async def _lack(self, copied: int) -> str:
        """Describes the disk space that this node, or half of all, lack; empty if forks fit."""
        disk = os.statvfs(self._node.data_dir)
        inodes = _NODES * self._forks * _FOLDER_INODES
        if disk.f_files and disk.f_favail < inodes + self._storage_config.reserve_inodes:
            return f"node {self._node.name} needs {inodes} free inodes above {INODES_KEY}"
        size = _NODES * self._bytes + copied
        needed = size + self._storage_config.reserve_bytes
        short = [self._node.name] if disk.f_bavail * disk.f_frsize < needed else []
        if not short and (copied or size > _SMALL_BYTES):
            views = (await self._core.status()).views
            short = [view.node for view in views if view.condition.disk_free_bytes < needed]
            if 2 * len(short) < len(views):
                return ""
        names = ", ".join(short)
        return names and f"{size} bytes must be free above {RESERVE_KEY} on {names}"


def _cost(connection: Connection, source: RepositoryView) -> tuple[int, int]:
    """The bytes of a fork's rows and folder, and those of the files that it must copy."""
    refs, names = connection.execute(
        "SELECT count(*), coalesce(sum(length(name)), 0) FROM refs WHERE repository_id = ?",
        (source.repository_id,),
    ).fetchone()
    rows = names + _ROW_BYTES * (refs + 2 * len(source.pack_rows))
    rows += 2 * _ROW_BYTES * lfs_totals(connection, source.repository_id).files
    copied = 0
    for pack in source.pack_rows:
        for path in source.layout.pack_paths(source.repository_id, pack.digest):
            with contextlib.suppress(FileNotFoundError):  # a consolidation has replaced the pack
                status = path.stat()
                if status.st_nlink >= _LINKS_MIN and needs_copy(path, source.layout.copies):
                    copied += status.st_size
    return _WRITES * rows + _FOLDER_BYTES, copied

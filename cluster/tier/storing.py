"""Uploads waiting files to the tier in batches, for the core and the archiver (DESIGN.md, rules S1
to S4).
"""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import Tier, backlog_of, holder_of, tier_of
from quorepo.cluster.tier.cached_disk import (
    CachedDisk,
    ForeignArchive,
    PendingUpload,
    StoreFails,
    Stores,
)
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_FILES_MAX = 500  # of one command
_BYTES_MAX = 256 * 1024**2  # a full disk waits for the command
_END_OF_TIME_MS = 2**62
_CLAIM_WAIT_S = 10.0  # for the archiver of a new cluster to claim its timeline


class Batch(NamedTuple):
    """A set of files to upload to the tier together.

    `tier` is the cluster's record of the tier, with its epoch. It must be read before the batch's
    first request to the store (rule S1 in cluster/tier/DESIGN.md).
    """

    tier: Tier
    files: list[tuple[str, log_pb2.PackAddition]]  # each with a repository that has it
    unneeded: list[bytes]


def next_batch(connection: sqlite3.Connection, waiting: Iterable[log_pb2.PackAddition]) -> Batch:
    """Returns the next batch of waiting files, limited by count and size to fit one log command.

    Raises StoreFails without a tier.
    """
    if (tier := tier_of(connection)) is None:
        raise StoreFails("the tier is not enabled", next_step="quorepo tier enable")
    batch, size, now_ms = Batch(tier, [], []), 0, load_position(connection).log_time_ms
    for file in waiting:
        living = holder_of(connection, file.digest, _END_OF_TIME_MS)  # no purge has named it
        if (holder := living or holder_of(connection, file.digest, now_ms)) is None:
            batch.unneeded.append(file.digest)
        else:
            batch.files.append((holder, file))
            size += file.pack_bytes + file.index_bytes
        if size >= _BYTES_MAX or len(batch.files) + len(batch.unneeded) >= _FILES_MAX:
            break
    return batch


def store(batch: Batch, stores: Stores, layout: GroupLayout, cluster_id: str) -> log_pb2.Stored:
    """Uploads a batch of files to the tier and any backup, and returns the log command that records
    them as stored.

    That omits a file that a store did not take, that this disk lost, or that a replacement just
    removed. Raises StoreFails.
    """
    tier = batch.tier
    stores.check(tier.tier_id, cluster_id)
    files = [
        PendingUpload(file, holder, places(layout, holder, file)) for holder, file in batch.files
    ]
    names = stores.store(files, cluster_id) if files else []
    if len(names) < len(batch.files):
        lacking = len(batch.files) - len(names)
        log.info(
            "could not upload some files; they stay in the backlog", extra=fields(files=lacking)
        )
    return log_pb2.Stored(
        tier_id=tier.tier_id, epoch=tier.epoch, names=names, unneeded=batch.unneeded
    )


class Storer:
    """Initializes the tier's object store and uploads files to it, when an operator's command asks
    for that.

    It runs in the core's event loop.
    """

    def __init__(self, disk: CachedDisk, cluster_id: str) -> None:
        self._disk, self._cluster_id = disk, cluster_id

    async def claim(self) -> log_pb2.EnableTier:
        """Writes a tier id into the empty store, and returns the log command that enables the tier.

        Raises StoreFails.
        """
        tier_id = await self._disk.store_threads.read(self._disk.stores.claim, self._cluster_id)
        return log_pb2.EnableTier(tier_id=tier_id)

    async def store(self, repository_id: str) -> log_pb2.Stored:
        """Uploads a repository's next batch of waiting files to the tier, and returns the log
        command that records them as stored.

        Raises StoreFails.
        """
        disk = self._disk
        batch = await disk.read(lambda state: next_batch(state, backlog_of(state, repository_id)))
        deadline = time.monotonic() + _CLAIM_WAIT_S
        while True:
            try:
                return await disk.store_threads.read(
                    store, batch, disk.stores, disk.layout, self._cluster_id
                )
            except ForeignArchive:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.5)


def places(layout: GroupLayout, holder: str, file: log_pb2.PackAddition) -> list[Sequence[Path]]:
    """Returns the local paths where a repository's pack or LFS file may be."""
    if oid := lfs_oid(file.digest):
        return [[layout.lfs_path(oid)]]
    key = holder, file.digest
    return [layout.pack_paths(*key), *layout.pack_paths_elsewhere(*key)]

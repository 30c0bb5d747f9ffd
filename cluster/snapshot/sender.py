"""Makes and serves copies of this node's states for replicas that need a snapshot.

Owns: making a copy (SQLite's own, so that its bytes may be hashed and sent), keeping it while a
replica pulls it, and for how long. As long as a copy is kept, this node's log is not compacted past
it (`pinned_index`), so a replica that installs it finds the rest of the log here. A copy is kept in
groups/<group>/snapshot.out and does not survive the process.
"""

import asyncio
import dataclasses
import hashlib
import logging
import shutil
import sqlite3
import time
import uuid
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.snapshot.staging import FORMAT_VERSION
from quorepo.cluster.state.database import check_file, connect_reader
from quorepo.cluster.state.lookups.stored_files import outside_tier, stored_files
from quorepo.cluster.state.machine.apply import Position
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState, FatalError, NotFound, Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

KEPT_S = 60.0  # after the last use
KEPT_S_MIN = 8.0  # on a cramped disk; a puller says every quarter of this that it is still there
_KEPT_S_MAX = 6 * 3600.0  # a log is not kept longer than this for pullers that never finish
_COPIES_MAX = 2  # per group
_CHUNK_BYTES = 256 * 1024
_BUSY_TIMEOUT_S = 5.0


@dataclasses.dataclass(slots=True, eq=False)
class _Copy:
    path: Path
    manifest: peer_pb2.SnapshotManifest
    files: frozenset[bytes]  # that a puller fetches
    made_at: float
    used_at: float
    readers: int = 0
    was_sent: bool = False  # since its last check; so its receiver may have rejected it


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class SnapshotSource:
    """Makes snapshots of this node's groups, and serves them to replicas that are behind.

    Runs in the core's event loop.
    """

    stores: Mapping[int, StateStore]
    layouts: Mapping[int, GroupLayout]
    locks: Mapping[int, asyncio.Lock]  # keep a group's store from being replaced
    founding: log_pb2.Configuration  # of a state that has applied no configuration yet
    space: DiskReserve
    metrics: ClusterMetrics
    is_in_doubt: Callable[[int], bool]  # while it is true of a group, no snapshot is offered
    # A kept copy stops evictions. A sender that fills up would fall behind and need a snapshot
    # itself, and so would the next one.
    is_out_of_space: Callable[[], bool]
    monotonic: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._copies: dict[int, list[_Copy]] = {group: [] for group in self.layouts}

    def pinned_index(self, group: int) -> int | None:
        """Returns the log index of the oldest snapshot that is kept for a peer, beyond which the
        log must not be compacted; None if there is none.
        """
        self._expire(group)
        return min((copy.manifest.index for copy in self._copies[group]), default=None)

    def pinned_files(self, group: int) -> frozenset[bytes]:
        """Returns the packs and LFS files of snapshots being sent, which must not be evicted."""
        self._expire(group)
        return frozenset().union(*(copy.files for copy in self._copies[group]))

    async def open(self, request: peer_pb2.OpenSnapshotRequest) -> peer_pb2.SnapshotManifest:
        """Returns the manifest of a snapshot at `index_min` or later; makes one if needed. Raises
        NotFound, StorageFull, Unavailable."""
        group = request.group
        if group not in self.stores:
            raise NotFound(f"group {group} is not on this node")
        if self.is_in_doubt(group):
            raise Unavailable(f"the state of group {group} is damaged here, or differs from others")
        async with self.locks[group]:
            self._expire(group)
            for copy in list(self._copies[group]):
                if copy.manifest.index >= request.index_min and await self._is_intact(copy):
                    copy.used_at = self.monotonic()
                    return copy.manifest
            store = self.stores[group]
            if store.applied_index < request.index_min:
                raise Unavailable(
                    f"the state of group {group} is at {store.applied_index} here, "
                    f"{request.index_min} is asked for"
                )
            if len(self._copies[group]) >= _COPIES_MAX:
                raise Unavailable(f"{_COPIES_MAX} snapshots of group {group} are being read")
            copy = await self._make(group, store)
        self._copies[group].append(copy)
        return copy.manifest

    async def _is_intact(self, copy: _Copy) -> bool:
        """Checks a copy before it is sent again, and discards it if it fails. Otherwise each retry
        of its receiver would keep it alive."""
        copies = self._copies[copy.manifest.group]
        if copy.was_sent:
            try:
                await asyncio.to_thread(_check_copy, copy)
                copy.was_sent = False
            except (DamagedState, OSError, sqlite3.Error) as error:
                if copy in copies:
                    extra = fields(group=copy.manifest.group, error=str(error))
                    log.error("a snapshot's copy is damaged; check this disk", extra=extra)
                    self._remove(copy)
        return copy in copies  # it may also have expired meanwhile

    async def _make(self, group: int, store: StateStore) -> _Copy:
        started = time.perf_counter()
        loop = asyncio.get_running_loop()
        path, manifest, files = await loop.run_in_executor(None, self._make_files, group, store)
        self.metrics.snapshot_made(group, manifest.database_bytes, time.perf_counter() - started)
        log.info(
            "snapshot made",
            extra=fields(group=group, index=manifest.index, bytes=manifest.database_bytes),
        )
        now = self.monotonic()
        return _Copy(path, manifest, files, now, now)

    def _make_files(
        self, group: int, store: StateStore
    ) -> tuple[Path, peer_pb2.SnapshotManifest, frozenset[bytes]]:
        folder = _folder(self.layouts[group])
        folder.mkdir(mode=0o700, exist_ok=True)
        self.space.check_new(store.path.stat().st_size)
        path = folder / f"{uuid.uuid4().hex}.sqlite3"
        try:
            position = store.copy_to(path)
            return path, *self._describe(path, position)
        except (FatalError, DamagedState) as error:
            # It only read the state; whatever is wrong with this disk, nothing was lost by it.
            path.unlink(missing_ok=True)
            raise Unavailable(f"the snapshot could not be made: {error}") from error

    def _describe(
        self, path: Path, position: Position
    ) -> tuple[peer_pb2.SnapshotManifest, frozenset[bytes]]:
        connection = connect_reader(path, _BUSY_TIMEOUT_S)
        try:
            places = outside_tier(connection, stored_files(connection))
            sizes = {p.digest: p.pack_bytes + p.index_bytes for p in places}
        finally:
            connection.close()
        if position.configuration is None:
            configuration = self.founding
        else:
            configuration = log_pb2.Configuration.FromString(position.configuration)
        manifest = peer_pb2.SnapshotManifest(
            format_version=FORMAT_VERSION,
            group=position.group,
            index=position.applied_index,
            term=position.applied_term,
            log_time_ms=position.log_time_ms,
            configuration=configuration,
            database_digest=_digest(path),
            database_bytes=path.stat().st_size,
            pack_count=len(sizes),
            pack_bytes=sum(sizes.values()),
        )
        return manifest, frozenset(sizes)

    async def read(
        self,
        request: peer_pb2.ReadSnapshotRequest,
        write: Callable[[peer_pb2.ReadSnapshotResponse], Awaitable[None]],
    ) -> None:
        """Streams a snapshot's database from an offset. A read at its end sends nothing, and serves
        as the receiver's keepalive. Raises NotFound, Unavailable."""
        copy = next(
            (
                copy
                for copy in self._copies.get(request.group, ())
                if copy.manifest.database_digest == request.database_digest
            ),
            None,
        )
        if copy is None:
            raise NotFound("this snapshot is not kept here any more")
        loop = asyncio.get_running_loop()
        copy.readers += 1
        try:
            offset = request.offset
            while offset < copy.manifest.database_bytes:
                copy.was_sent = True
                chunk = await loop.run_in_executor(None, _read_at, copy.path, offset)
                await write(peer_pb2.ReadSnapshotResponse(chunk=chunk))
                offset += len(chunk)
                self.metrics.snapshot_bytes.labels(request.group, "sent").inc(len(chunk))
        finally:
            copy.readers -= 1
            copy.used_at = self.monotonic()

    def _expire(self, group: int) -> None:
        """Removes copies that no replica has used for a while."""
        now, kept_s = self.monotonic(), KEPT_S_MIN if self.is_out_of_space() else KEPT_S
        for copy in list(self._copies[group]):
            idle = not copy.readers and now >= copy.used_at + kept_s
            if idle or now >= copy.made_at + _KEPT_S_MAX:
                self._remove(copy)

    def _remove(self, copy: _Copy) -> None:
        self._copies[copy.manifest.group].remove(copy)
        copy.path.unlink(missing_ok=True)


def remove_copies(layout: GroupLayout) -> None:
    """Deletes the copies of the state database that an earlier process made to send as snapshots.
    Called when a node starts.
    """
    shutil.rmtree(_folder(layout), ignore_errors=True)


def _folder(layout: GroupLayout) -> Path:
    return layout.state_dir / "snapshot.out"


def _digest(path: Path) -> bytes:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _check_copy(copy: _Copy) -> None:
    """Checks a copy as its receiver does. Raises DamagedState, OSError, sqlite3.Error."""
    if _digest(copy.path) != copy.manifest.database_digest:
        raise DamagedState("the copy does not match its digest")
    check_file(copy.path)


def _read_at(path: Path, offset: int) -> bytes:
    """Returns at least one byte of a copy. Raises Unavailable."""
    try:
        with open(path, "rb") as file:
            file.seek(offset)
            chunk = file.read(_CHUNK_BYTES)
    except OSError as error:
        raise Unavailable(f"the snapshot's copy cannot be read: {error}") from error
    if not chunk:
        raise Unavailable("the snapshot's copy is too short")
    return chunk

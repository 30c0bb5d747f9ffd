"""Downloads a snapshot's database and its missing packs, for catching up or for a repair.

Everything is resumed: the database by its digest and offset, packs by digest, after a restart of
either side too. The snapshot is pulled more slowly than the network would allow, so that neither
clients nor Raft notice.
"""

import asyncio
import collections
import contextlib
import dataclasses
import logging
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from typing import Any, NamedTuple

from grpc import aio

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks, PackLost
from quorepo.cluster.packs.exchange import DERIVED_INDEX_BYTES_MIN, FETCH_BATCH_BYTES_MAX
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.rate_limit import RateLimit
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.packs.transfers import SMALL_BYTES_MAX
from quorepo.cluster.peer.clients import TRANSFER_S_MAX, PeerAddress, PeerClients, from_rpc_error
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.snapshot.sender import KEPT_S_MIN
from quorepo.cluster.snapshot.staging import FORMAT_VERSION, StagedSnapshot
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.internal.v1 import core_pb2, peer_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    InvalidArgument,
    StorageFull,
)
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import cancel_and_wait

log = logging.getLogger(__name__)

_OPEN_TIMEOUT_S = 600.0  # a copy of a large state takes a while
_SMALL_PER_FETCH = 16  # so many small packs count as one for `snapshot_fetches_max`
_BATCH_BYTES = 1024 * 1024


class DownloadedSnapshot(NamedTuple):
    """A snapshot that is ready to be installed."""

    staged: StagedSnapshot
    packs: Sequence[PackLocation]
    lost: frozenset[bytes]  # the packs that no node has


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class SnapshotDownload:
    """Downloads snapshots to this disk, at most one per group at a time.

    Runs in the core's loop.
    """

    layouts: Mapping[int, GroupLayout]
    packs: PackReceiver
    files: FileThreads
    held: DurablePacks
    clients: PeerClients
    space: DiskReserve
    config: RaftConfig
    metrics: ClusterMetrics
    # With a tier: returns when evictions have freed so many bytes. Raises Unavailable.
    await_space: Callable[[int], Awaitable[None]] | None

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._wanted: dict[int, frozenset[bytes]] = {}
        self._progress: dict[int, core_pb2.CatchUpProgress] = {}

    def progress(self, group: int) -> core_pb2.CatchUpProgress | None:
        """Returns the progress of the group's incoming snapshot; None without one."""
        return self._progress.get(group)

    def wanted(self, group: int) -> frozenset[bytes]:
        """Returns the packs that an incoming snapshot needs; the sweep must keep them."""
        return self._wanted.get(group, frozenset())

    @contextlib.asynccontextmanager
    async def staged(
        self, group: int, sources: Sequence[PeerAddress], index_min: int
    ) -> AsyncIterator[DownloadedSnapshot]:
        """Downloads a snapshot at `index_min` or later from the first peer in `sources`, and its
        packs from any of them, and yields it ready to install.

        Until the block ends, the sender keeps its log, and the sweep keeps the packs. Raises
        QuorepoError.
        """
        await self._check_space(0)
        manifest = await self._open(sources[0], group, index_min)
        staged = await self.files.write(StagedSnapshot.begin, self.layouts[group], manifest)
        log.info(
            "receiving a snapshot",
            extra=fields(
                group=group, index=manifest.index, source=sources[0].node,
                bytes=manifest.database_bytes, had=staged.received_bytes,
            ),
        )  # fmt: skip

        progress = self._progress[group] = core_pb2.CatchUpProgress(
            doing="snapshot",
            bytes_done=staged.received_bytes,
            bytes_total=manifest.database_bytes + manifest.pack_bytes,
            packs_total=manifest.pack_count,
        )
        pace = RateLimit(self.config.snapshot_bytes_per_s)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._progress.pop, group)
            stack.callback(self._wanted.pop, group, None)
            await stack.enter_async_context(self._kept(sources[0], manifest))

            await self._check_space(manifest.database_bytes - staged.received_bytes)
            if not staged.complete:
                await self._read(sources[0], staged, pace)
                await self.files.write(staged.verify)

            progress.bytes_done, progress.doing = manifest.database_bytes, "packs"
            packs = await self._in_thread(staged.distinct_packs)
            self._wanted[group] = frozenset(pack.digest for pack in packs)
            lost = await self._fetch_packs(group, sources, packs, pace)
            yield DownloadedSnapshot(staged, packs, lost)

    async def _check_space(self, size_bytes: int) -> None:
        """Raises StorageFull, or Unavailable if evictions do not free the space."""
        try:
            self.space.check_new(size_bytes)
        except StorageFull:
            if self.await_space is None:
                raise
            await self.await_space(size_bytes)

    # ---- the database

    async def _open(
        self, source: PeerAddress, group: int, index_min: int
    ) -> peer_pb2.SnapshotManifest:
        request = peer_pb2.OpenSnapshotRequest(group=group, index_min=index_min)
        call: Any = self.clients.stub(source).OpenSnapshot(request, timeout=_OPEN_TIMEOUT_S)
        try:
            manifest: peer_pb2.SnapshotManifest = await call
        except aio.AioRpcError as error:
            raise from_rpc_error(source, error) from error
        if manifest.format_version != FORMAT_VERSION:
            raise InvalidArgument(
                f"snapshots of {source} have format {manifest.format_version}, this program knows "
                f"{FORMAT_VERSION}",
                next_step="bring all nodes to one version of quorepo",
            )
        if manifest.group != group or manifest.index < index_min or not manifest.database_bytes:
            raise InvalidArgument(f"{source} offers a snapshot that does not match the request")
        return manifest

    async def _read(self, source: PeerAddress, staged: StagedSnapshot, pace: RateLimit) -> None:
        manifest = staged.manifest
        request = peer_pb2.ReadSnapshotRequest(
            group=manifest.group,
            database_digest=manifest.database_digest,
            offset=staged.received_bytes,
        )
        call: Any = self.clients.stub(source, bulk=True).ReadSnapshot(
            request, timeout=TRANSFER_S_MAX
        )
        batch: list[bytes] = []
        size = 0
        left = manifest.database_bytes - request.offset
        try:
            async for response in call:
                batch.append(response.chunk)
                size += len(response.chunk)
                left -= len(response.chunk)
                if left < 0:
                    raise InvalidArgument(f"{source} sends more than it announced")
                if size >= _BATCH_BYTES or not left:
                    await self._write(staged, batch, pace)
                    batch, size = [], 0
        except aio.AioRpcError as error:
            raise from_rpc_error(source, error) from error
        finally:
            call.cancel()

    async def _write(self, staged: StagedSnapshot, batch: Sequence[bytes], pace: RateLimit) -> None:
        size = sum(map(len, batch))
        await pace(size)
        self.space.check_new(size)
        await self.files.write(staged.write, batch)
        self.metrics.snapshot_bytes.labels(staged.manifest.group, "received").inc(size)
        if (progress := self._progress.get(staged.manifest.group)) is not None:
            progress.bytes_done += size

    # ---- the packs

    async def _fetch_packs(
        self,
        group: int,
        sources: Sequence[PeerAddress],
        packs: Sequence[PackLocation],
        pace: RateLimit,
    ) -> frozenset[bytes]:
        """Fetches a snapshot's missing packs, and returns the digests of those that no node has.
        Waiting would bring none of those back, and no replica could join the cluster any more."""
        missing = await self._in_thread(self._missing, group, packs)
        size = sum(map(_pack_size, missing))
        progress = self._progress[group]
        progress.packs_done = len(packs) - len(missing)
        progress.bytes_done += sum(map(_pack_size, packs)) - size
        await self._check_space(size)
        log.info("packs of a snapshot", extra=fields(group=group, missing=len(missing), bytes=size))
        waiting = collections.deque(await self._fetch_batches(group, sources, missing, pace))
        lost: set[bytes] = set()

        async def work(takes_large: bool) -> None:
            while waiting and (takes_large or _pack_size(waiting[0]) <= SMALL_BYTES_MAX):
                pack = waiting.popleft()
                try:
                    await self.packs.fetch(sources, pack_header(group, pack), pace=pace)
                except PackLost as error:
                    log.error(
                        "no node has a pack of a snapshot",
                        extra=fields(group=group, repository=pack.repository_id, error=str(error)),
                    )
                    lost.add(pack.digest)
                progress.packs_done += 1
                progress.bytes_done += _pack_size(pack)

        count = self.config.snapshot_fetches_max
        await _run_all(work(n < count) for n in range(count * _SMALL_PER_FETCH))
        return frozenset(lost)

    async def _fetch_batches(
        self, group: int, sources: Sequence[PeerAddress], packs: list[PackLocation], pace: RateLimit
    ) -> list[PackLocation]:
        """Fetches small packs, many in a call. Returns the files that are left."""
        progress, batches = self._progress[group], _batches(packs)
        fetched: set[bytes] = set()

        async def work() -> None:
            for source in sources:
                for batch in batches:
                    headers = [pack_header(group, pack) for pack in batch]
                    request = peer_pb2.FetchPacksRequest(group=group, packs=headers)
                    if (came := await self.packs.fetch_batch(source, request, pace)) is None:
                        break
                    progress.packs_done += len(came)
                    progress.bytes_done += sum(_pack_size(p) for p in batch if p.digest in came)
                    fetched.update(came)

        await _run_all(work() for _ in range(self.config.snapshot_fetches_max))
        return await asyncio.to_thread(lambda: [p for p in packs if p.digest not in fetched])

    def _missing(self, group: int, packs: Sequence[PackLocation]) -> list[PackLocation]:
        """Returns the files that this disk lacks, the smallest first. Blocks."""
        held, here = self.held, packs_anywhere(self.layouts[group])
        unseen = (p for p in packs if p.digest not in here or held.is_discarded(group, p.digest))
        return sorted((p for p in unseen if not held.has(group, p.digest)), key=_pack_size)

    @contextlib.asynccontextmanager
    async def _kept(self, source: PeerAddress, manifest: peer_pb2.SnapshotManifest) -> Any:
        """Periodically notifies the sending peer that its snapshot and its log are still needed."""

        async def notify_sender() -> None:
            request = peer_pb2.ReadSnapshotRequest(
                group=manifest.group,
                database_digest=manifest.database_digest,
                offset=manifest.database_bytes,
            )
            while True:
                await asyncio.sleep(KEPT_S_MIN / 4)
                with contextlib.suppress(aio.AioRpcError):  # then it is not kept, and may suffice
                    async for _ in self.clients.stub(source).ReadSnapshot(request, timeout=10.0):
                        pass

        notifier = asyncio.create_task(notify_sender())
        try:
            yield
        finally:
            await cancel_and_wait(notifier)

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await self._loop.run_in_executor(None, function, *arguments)


async def _run_all(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Runs coroutines concurrently. The first error cancels the others."""
    workers = [asyncio.create_task(one) for one in work]
    try:
        await asyncio.gather(*workers)
    finally:
        await cancel_and_wait(*workers)


def _batches(packs: Iterable[PackLocation]) -> Iterator[list[PackLocation]]:
    """Groups the small packs that have no derived files. An LFS file has no index."""
    batch, size = [], 0
    for pack in packs:
        if 0 < pack.index_bytes < DERIVED_INDEX_BYTES_MIN and _pack_size(pack) <= SMALL_BYTES_MAX:
            batch.append(pack)
            size += _pack_size(pack)
        if size > FETCH_BATCH_BYTES_MAX - SMALL_BYTES_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _pack_size(pack: PackLocation) -> int:
    return pack.pack_bytes + pack.index_bytes

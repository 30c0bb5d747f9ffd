"""Fetches and installs a snapshot when this replica needs entries that the leader has dropped.

Owns the order: database, packs, then the switch, then the report to the leader (which the engine
sends). Everything is resumed: the database by its digest and offset, packs by digest, after a
restart of either side too. The snapshot is pulled more slowly than the network would allow, so that
neither clients nor Raft notice. Must not know how files are staged (staging.py) or sent
(sender.py).

A group switches in this order, so that no other work interferes:

    engine    begin_install     takes no entries, hands nothing over; heartbeats continue
    apply     pause             the batch in hand ends, what is queued is forgotten
    here      put_into_force    packs, then the next generation of the state
    apply     resume            with the new state
    engine    finish_install    the log restarts after the snapshot; the leader is told
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import logging
import time
from collections.abc import (
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    Sequence,
)
from typing import Any

from grpc import aio

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks, PackLost
from quorepo.cluster.packs.exchange import DERIVED_INDEX_BYTES_MIN, FETCH_BATCH_BYTES_MAX
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.pack_files import is_on_disk
from quorepo.cluster.packs.rate_limit import RateLimit
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.packs.transfers import SMALL_BYTES_MAX
from quorepo.cluster.peer.clients import TRANSFER_S_MAX, PeerAddress, PeerClients, from_rpc_error
from quorepo.cluster.raft.group import RaftGroup
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.snapshot.sender import KEPT_S_MIN
from quorepo.cluster.snapshot.staging import FORMAT_VERSION, StagedSnapshot
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    FatalError,
    InvalidArgument,
    QuorepoError,
    StorageFull,
    Unavailable,
)
from quorepo.storage.logs import fields
from quorepo.storage.tasks import shielded

log = logging.getLogger(__name__)

_RETRY_INTERVAL_S = 1.0
_OPEN_TIMEOUT_S = 600.0  # a copy of a large state takes a while
_SMALL_PER_FETCH = 16  # so many small packs count as one for `snapshot_fetches_max`
_BATCH_BYTES = 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True)
class _Offer:
    index_min: int
    configuration: log_pb2.Configuration
    leader: str


class SnapshotReceiver:
    """Downloads and installs a snapshot when this replica is too far behind for the log.

    Implements `raft.interface.SnapshotClient`. Runs in the core's event loop.
    """

    def __init__(
        self,
        *,
        replica_id: str,
        layouts: Mapping[int, GroupLayout],
        stores: MutableMapping[int, StateStore],
        locks: Mapping[int, asyncio.Lock],
        apply: ApplyThread,
        packs: PackReceiver,
        files: FileThreads,
        held: DurablePacks,
        clients: PeerClients,
        space: DiskReserve,
        config: RaftConfig,
        metrics: ClusterMetrics,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """`stores` gets the new store of a group; `locks` keep others away from the old store.

        The code that creates the engine sets `host` later, because the engine needs this object
        first.
        """
        self._replica_id = replica_id
        self._layouts = layouts
        self._stores = stores
        self._locks = locks
        self._apply = apply
        self._packs = packs
        self._files = files
        self._held = held
        self._clients = clients
        self._space = space
        self._config = config
        self._metrics = metrics
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        self._offers: dict[int, _Offer] = {}
        self._running: dict[int, asyncio.Task[None]] = {}
        self._switches: set[asyncio.Task[bool]] = set()
        self._wanted: dict[int, frozenset[bytes]] = {}
        self._progress: dict[int, core_pb2.CatchUpProgress] = {}
        self.host: RaftHost | None = None
        # With a tier: returns when evictions have freed so many bytes. Raises Unavailable.
        self.await_space: Callable[[int], Awaitable[None]] | None = None

    def offered(
        self, group: int, index_min: int, configuration: log_pb2.Configuration, leader: str
    ) -> None:
        offer = _Offer(index_min, configuration, leader)
        with contextlib.suppress(RuntimeError):  # the loop is closed: the node is stopping
            self._loop.call_soon_threadsafe(self._start, group, offer)

    def active(self, group: int) -> bool:
        """Whether a snapshot of the group is on its way."""
        return group in self._running

    def progress(self, group: int) -> core_pb2.CatchUpProgress | None:
        """Returns the progress of the group's incoming snapshot; None without one."""
        return self._progress.get(group)

    def wanted(self, group: int) -> frozenset[bytes]:
        """Returns the packs that an incoming snapshot needs; the sweep must keep them."""
        return self._wanted.get(group, frozenset())

    async def close(self) -> None:
        """Cancels the downloads, whose files are reused after a restart. Waits for a running switch
        to a snapshot to finish."""
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *self._switches, return_exceptions=True)

    def _start(self, group: int, offer: _Offer) -> None:
        self._offers[group] = offer
        if group not in self._running:
            task = self._loop.create_task(self._run(group), name=f"snapshot of group {group}")
            self._running[group] = task

    async def _run(self, group: int) -> None:
        """Tries once to fetch and install a snapshot. The leader's next offer starts a retry."""
        started = time.perf_counter()
        outcome = "failed"
        try:
            outcome = "installed" if await self._pull(group) else "not needed"
        except QuorepoError as error:
            log.warning(
                "could not receive a snapshot; will retry",
                extra=fields(group=group, error=str(error)),
            )
            await asyncio.sleep(_RETRY_INTERVAL_S)
        except asyncio.CancelledError:
            outcome = "interrupted"
            raise
        except BaseException as error:
            self._on_fatal(error)
            raise
        finally:
            self._wanted.pop(group, None)
            self._progress.pop(group, None)
            self._running.pop(group, None)
            self._metrics.snapshot_received(group, outcome, time.perf_counter() - started)

    async def _pull(self, group: int) -> bool:
        offer = self._offers[group]
        sources = self._sources(offer)
        await self._check_space(0)
        manifest = await self._open(sources[0], group, offer.index_min)
        staged = await self._files.write(StagedSnapshot.begin, self._layouts[group], manifest)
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
        pace = RateLimit(self._config.snapshot_bytes_per_s)
        async with self._kept(sources[0], manifest):
            await self._check_space(manifest.database_bytes - staged.received_bytes)
            if not staged.complete:
                await self._read(sources[0], staged, pace)
                await self._files.write(staged.verify)
            progress.bytes_done, progress.doing = manifest.database_bytes, "packs"
            packs = await self._in_thread(staged.distinct_packs)
            self._wanted[group] = frozenset(pack.digest for pack in packs)
            lost = await self._fetch_packs(group, sources, packs, pace)
            # It must not be interrupted halfway; a node that is stopping waits for it.
            switch = self._loop.create_task(self._install(group, staged, packs, lost))
            self._switches.add(switch)
            switch.add_done_callback(self._switches.discard)
            return await shielded(switch)

    async def _check_space(self, size_bytes: int) -> None:
        """Raises StorageFull, or Unavailable if evictions do not free the space."""
        try:
            self._space.check_new(size_bytes)
        except StorageFull:
            if self.await_space is None:
                raise
            await self.await_space(size_bytes)

    def _sources(self, offer: _Offer) -> list[PeerAddress]:
        """Returns the peers to fetch from; the leader first, because it keeps its log for us."""
        others = [r for r in offer.configuration.replicas if r.replica_id != self._replica_id]
        others.sort(key=lambda r: r.replica_id != offer.leader)
        if not others or others[0].replica_id != offer.leader:
            raise Unavailable(f"replica {offer.leader!r} leads and is in no configuration")
        return [PeerAddress(r.node, r.peer_address) for r in others if r.stores_packs]

    # ---- the database

    async def _open(
        self, source: PeerAddress, group: int, index_min: int
    ) -> peer_pb2.SnapshotManifest:
        request = peer_pb2.OpenSnapshotRequest(group=group, index_min=index_min)
        call: Any = self._clients.stub(source).OpenSnapshot(request, timeout=_OPEN_TIMEOUT_S)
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
        call: Any = self._clients.stub(source, bulk=True).ReadSnapshot(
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
        self._space.check_new(size)
        await self._files.write(staged.write, batch)
        self._metrics.snapshot_bytes.labels(staged.manifest.group, "received").inc(size)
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
                    await self._packs.fetch(sources, pack_header(group, pack), pace=pace)
                except PackLost as error:
                    log.error(
                        "no node has a pack of a snapshot",
                        extra=fields(group=group, repository=pack.repository_id, error=str(error)),
                    )
                    lost.add(pack.digest)
                progress.packs_done += 1
                progress.bytes_done += _pack_size(pack)

        count = self._config.snapshot_fetches_max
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
                    if (came := await self._packs.fetch_batch(source, request, pace)) is None:
                        break
                    progress.packs_done += len(came)
                    progress.bytes_done += sum(_pack_size(p) for p in batch if p.digest in came)
                    fetched.update(came)

        await _run_all(work() for _ in range(self._config.snapshot_fetches_max))
        return await asyncio.to_thread(lambda: [p for p in packs if p.digest not in fetched])

    def _missing(self, group: int, packs: Sequence[PackLocation]) -> list[PackLocation]:
        """Returns the files that this disk lacks, the smallest first. Blocks."""
        held, here = self._held, packs_anywhere(self._layouts[group])
        unseen = (p for p in packs if p.digest not in here or held.is_discarded(group, p.digest))
        return sorted((p for p in unseen if not held.has(group, p.digest)), key=_pack_size)

    @contextlib.asynccontextmanager
    async def _kept(self, source: PeerAddress, manifest: peer_pb2.SnapshotManifest) -> Any:
        """Tells the source from time to time that its copy, and its log, are still needed."""

        async def notify_sender() -> None:
            request = peer_pb2.ReadSnapshotRequest(
                group=manifest.group,
                database_digest=manifest.database_digest,
                offset=manifest.database_bytes,
            )
            while True:
                await asyncio.sleep(KEPT_S_MIN / 4)
                with contextlib.suppress(aio.AioRpcError):  # then it is not kept, and may suffice
                    async for _ in self._clients.stub(source).ReadSnapshot(request, timeout=10.0):
                        pass

        notifier = asyncio.create_task(notify_sender())
        try:
            yield
        finally:
            notifier.cancel()
            await asyncio.gather(notifier, return_exceptions=True)

    # ---- the switch

    async def _install(
        self,
        group: int,
        staged: StagedSnapshot,
        packs: Sequence[PackLocation],
        lost: frozenset[bytes] = frozenset(),
    ) -> bool:
        manifest = staged.manifest
        host = self.host
        assert host is not None
        index, term = manifest.index, manifest.term
        try:
            async with self._locks[group]:
                await self._check_packs(host, group, [p for p in packs if p.digest not in lost])
                begun = await asyncio.wrap_future(
                    host.run_on(group, lambda raft: raft.snapshots.begin_install(index, term))
                )
                if begun:
                    await self._in_thread(self._switch, group, staged, lost)
                    await asyncio.wrap_future(
                        host.run_on(
                            group,
                            lambda raft: raft.snapshots.finish_install(
                                index, term, manifest.configuration
                            ),
                        )
                    )
                await self._in_thread(staged.discard)
        except Unavailable:
            raise  # the host stopped: the start of the node continues from here
        except (QuorepoError, OSError) as error:
            # Half of the switch may be done: recovery knows what to do, this process does not.
            message = f"installing a snapshot of group {group} failed: {error}"
            if isinstance(error, OSError):
                raise FatalError.of_disk(error, message) from error
            raise FatalError(message, exit_code=FatalError.EXIT_IO_ERROR) from error
        if begun and lost and self._held.on_lost is not None:
            self._held.on_lost()  # puts them on record, and looks for them from now on
        if begun:
            log.info("snapshot installed", extra=fields(group=group, index=index))
        return begun

    async def _check_packs(self, host: RaftHost, group: int, packs: Sequence[PackLocation]) -> None:
        """Raises Unavailable if a snapshot's pack is gone from disk; the next offer fetches it.
        `DurablePacks` does not notice lost files, and an installation cannot be undone."""
        layout, held = self._layouts[group], self._held

        def gone() -> list[bytes]:
            here = packs_anywhere(layout)
            unseen = (p for p in packs if p.digest not in here)
            return [p.digest for p in unseen if not is_on_disk(layout, pack_header(group, p))]

        def let_go(_: RaftGroup) -> None:
            for digest in lost:
                held.discard(group, digest)

        if lost := await self._in_thread(gone):
            # On the Raft thread: no entry that names one comes in between.
            await asyncio.wrap_future(host.run_on(group, let_go))
            raise Unavailable(f"{len(lost)} packs of a snapshot were lost here: they are fetched")

    def _switch(self, group: int, staged: StagedSnapshot, lost: frozenset[bytes]) -> None:
        self._apply.pause(group)
        with self._apply.between_batches(group):  # a load may be making the same folder
            self._stores[group].close()
            staged.put_into_force(lost)
            self._stores[group] = StateStore.open(self._layouts[group])
        self._apply.resume(group)

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await self._loop.run_in_executor(None, function, *arguments)


async def _run_all(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Runs coroutines side by side. The first error cancels the others."""
    workers = [asyncio.create_task(one) for one in work]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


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

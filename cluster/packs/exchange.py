"""Transfers packs between nodes: stages them ahead of a transaction, and fetches missing ones.

A pack is held once both files are durable in quarantine under their digest. An LFS file travels as
a pack without an index. All file work runs on threads of its own, so that no fsync holds up the
event loop. Must not know of Raft or of what is in a pack.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import functools
import hashlib
import logging
import math
import random
import time
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import grpc
from grpc import aio

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.derived_files import IncomingDerived, derived_chunks
from quorepo.cluster.packs.durable_packs import DurablePacks, PackLost
from quorepo.cluster.packs.pack_files import (
    PackReader,
    PackWriter,
    check_header,
    is_on_disk,
    read_small,
    stage_small,
    writer_for,
)
from quorepo.cluster.packs.transfers import Progress, Watchdog
from quorepo.cluster.peer.clients import TRANSFER_S_MAX, PeerAddress, PeerClients, from_rpc_error
from quorepo.cluster.peer.narrow_links import NarrowLinks
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import (
    LfsWriter,
    check_content,
    described,
    lfs_name,
    store_lfs_files,
)
from quorepo.storage.errors import (
    NO_ROOM,
    CorruptPack,
    DamagedPack,
    FatalError,
    InvalidArgument,
    NotFound,
    QuorepoError,
    StorageFull,
    Unavailable,
)
from quorepo.storage.logs import Work, fields, work_for
from quorepo.storage.packs.pack_roots import ROOTS_OBJECTS_MIN

log = logging.getLogger(__name__)

T = TypeVar("T")
RateLimit = Callable[[int], Awaitable[None]]

# What a peer answers that does not have the pack, or not as it should be.
_LACKS_IT = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.DATA_LOSS)
_GROWN_WAIT_S = 5.0  # for a stream to say that no client holds it up any more
_GROWN_POLL_S = 0.01
_PULL_REPORT_S = 1.0
FETCH_BATCH_BYTES_MAX = 512 * 1024
_BATCHED_BYTES_MIN = 8 * 1024 * 1024  # by then a stream has shown whether its link is slow
_UNARY_BYTES_PER_S_MIN = 16 * 1024  # a single message shows no progress
# A pack with a smaller index has too few objects for any derived file: each takes 28 bytes there.
DERIVED_INDEX_BYTES_MIN = 28 * ROOTS_OBJECTS_MIN


@dataclasses.dataclass(frozen=True, slots=True)
class PackLimits:
    """The size, time and retry limits for pack transfers between nodes."""

    chunk_bytes: int = 256 * 1024  # measured: 1 MiB messages delay small calls, 64 KiB cost CPU
    batch_bytes: int = 1024 * 1024  # per hop to a thread; a transfer has two batches in memory
    pack_bytes_max: int = 64 * 1024**3
    silence_s: float = 30.0  # ends a transfer of no size ...
    checked_bytes_per_s_min: int = 1024 * 1024  # ... and a peer gets time to sync and check
    fetch_rounds_max: int = 3
    retry_interval_s: float = 0.2
    drain_bytes_max: int = 64 * 1024 * 1024  # read and thrown away of a pack that is not wanted
    threads: int = 8  # mostly waiting in fsync


class PackExchange:
    """Sends packs to other nodes and receives packs from them. Runs in the core's event loop."""

    def __init__(
        self,
        *,
        clients: PeerClients,
        layouts: Mapping[int, GroupLayout],
        held: DurablePacks,
        metrics: ClusterMetrics,
        on_fatal: Callable[[FatalError], None],
        limits: PackLimits | None = None,
        pace: RateLimit | None = None,
        rng: random.Random | None = None,
        check_replacement: Callable[[peer_pb2.PackHeader], Awaitable[None]] | None = None,
        check_space: Callable[[int], None] = lambda size_bytes: None,
        is_unreached: Callable[[str], bool] = lambda node: False,
    ) -> None:
        """`pace(bytes)` is awaited before bytes are sent, to slow background copies down.

        `check_replacement(header)` returns once a staged pack that is to replace others was found
        right, and raises a QuorepoError otherwise; without it such packs are refused.

        `on_fatal` is called for disk errors after which this process must not go on.
        `is_unreached(node)` says that Raft has lost its connection to a node.
        """
        self._clients = clients
        self._layouts = dict(layouts)
        self._held = held
        self._metrics = metrics
        self._files = FileThreads((limits or PackLimits()).threads, on_fatal)
        self._limits = limits or PackLimits()
        self._pace = pace
        self._rng = rng or random.Random()  # noqa: S311 - jitter, not a secret
        self._check_replacement = check_replacement
        self._check_space = check_space  # raises StorageFull when so many bytes may not come in
        # With a tier: returns when evictions have freed so many bytes, or cannot.
        self.make_room: Callable[[int], Awaitable[None]] | None = None
        self.lacks_room: set[int] = set()  # groups whose last pack had no room on this disk
        self.narrow_links = NarrowLinks()
        self._arrivals: dict[tuple[int, bytes], asyncio.Future[None]] = {}
        self._coming: set[_IncomingPack] = set()
        self._streams: dict[_IncomingPack, tuple[int, bytes]] = {}  # of growing files
        self._fetches: list[tuple[int, bytes]] = []
        self._running_fetches: dict[tuple[int, bytes], tuple[_IncomingPack, asyncio.Timeout]] = {}
        self._fetched_at: dict[int, float] = {}  # by group
        self._received_at: dict[str, float] = {}  # by node
        self._is_unreached = is_unreached
        # Once glibc has freed a block of this size, it keeps smaller blocks for reuse. Without
        # that, each chunk gets fresh pages, which is a fifth of a transfer's CPU.
        bytes(8 * self._limits.batch_bytes)

    async def close(self) -> None:
        """Waits for file work under way; cancel the callers first."""
        await self._files.close()

    async def write_file(self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs a write in a thread. A full disk raises StorageFull; a disk error is fatal."""
        return await self._files.write(function, *arguments)

    async def read_file(self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs a read in a thread. Raises Unavailable, DamagedPack."""
        return await self._files.read(function, *arguments)

    def fetched_at(self, group: int) -> float:
        """Returns when bytes of a file last came that this node waited for (`time.monotonic`)."""
        return self._fetched_at.get(group, -math.inf)

    # ---- small LFS files, many in one call

    async def keep_lfs_files(
        self, request: peer_pb2.StageLfsFilesRequest, *, from_peer: bool = False
    ) -> None:
        """Stores the files durably. Checks those `from_peer`; this node's edge has checked its own.

        Raises InvalidArgument, StorageFull, FatalError.
        """
        group, layout = request.group, self._layout(request.group)
        contents = {file.oid: file.content for file in request.files}
        size, action = sum(map(len, contents.values())), "stage_in" if from_peer else "keep"

        def store() -> None:
            for oid, content in contents.items() if from_peer else ():
                check_content(oid, len(content), hashlib.sha256(content).digest(), len(content))
            store_lfs_files(layout, contents)

        with self._observe(action):
            self._check_room(group, size)
            # A fetch for the gate waits for these bytes. These bytes wait for no fetch.
            keys = [(group, lfs_name(oid)) for oid in contents]
            with self._announced([key for key in keys if key not in self._arrivals]):
                await self._files.write(store)
                for key in keys:
                    self._held.add(*key)
        self._metrics.pack_bytes.labels(action).inc(size)

    async def stage_lfs_files(
        self, peer: PeerAddress, progress: Progress, request: peer_pb2.StageLfsFilesRequest
    ) -> None:
        """Copies the files to `peer`; durable there on return. Raises as `stage`."""
        with self._observe("stage_out"):
            timeout_s = self._limits.silence_s + request.ByteSize() / _UNARY_BYTES_PER_S_MIN
            with _calling(peer, self._stub(peer).StageLfsFiles(request)) as call:
                await self._watchdog(peer.node, timeout_s, progress).wait(call)
        self._metrics.pack_bytes.labels("stage_out").inc(request.ByteSize())

    # ---- small packs, many in one call

    async def serve_batch(self, request: peer_pb2.FetchPacksRequest) -> list[bytes]:
        """Answers a FetchPacks call. Raises InvalidArgument, NotFound."""
        layout, packs = self._layout(request.group), request.packs
        if sum(one.pack_bytes + one.index_bytes for one in packs) > FETCH_BATCH_BYTES_MAX:
            raise InvalidArgument(f"a batch of packs has at most {FETCH_BATCH_BYTES_MAX} bytes")
        contents = await self._files.read(lambda: [read_small(layout, one) for one in packs])
        self._metrics.packs.labels("fetch_out", "ok").inc(sum(map(bool, contents)))
        self._metrics.pack_bytes.labels("fetch_out").inc(sum(map(len, contents)))
        return contents

    async def fetch_batch(
        self, peer: PeerAddress, request: peer_pb2.FetchPacksRequest, pace: RateLimit
    ) -> set[bytes] | None:
        """Brings small packs durably into quarantine, and returns the digests of those that came;
        None if the call failed. Raises StorageFull, Unavailable, FatalError."""
        group, call = request.group, self._stub(peer).FetchPacks(request)
        timeout_s = self._limits.silence_s + FETCH_BATCH_BYTES_MAX / _UNARY_BYTES_PER_S_MIN
        try:
            contents = list((await self._watchdog(peer.node, timeout_s).wait(call)).contents)
        except aio.AioRpcError as error:  # an older peer, too
            log.info("fetching packs one by one", extra=fields(why=error.details(), peer=peer.node))
            return None
        finally:
            call.cancel()
        self._fetched_at[group] = self._received_at[peer.node] = time.monotonic()
        await pace(size := sum(map(len, contents)))
        await self._await_room(functools.partial(self._check_room, group), size)
        packs = zip(request.packs, contents, strict=False)
        staged = await self._files.write(stage_small, self._layout(group), packs)
        self._metrics.packs.labels("fetch_in", "ok").inc(len(staged))
        for digest in staged:
            self._held.add(group, digest)
        self._metrics.pack_bytes.labels("fetch_in").inc(size)
        return staged

    # ---- this node's own packs

    async def adopt(self, header: peer_pb2.PackHeader) -> None:
        """Records as held a pack that a worker of this node has put durably into quarantine.

        Raises NotFound when it is not there with the announced sizes.
        """
        check_header(header, self._limits.pack_bytes_max)
        if self._held.has(header.group, header.digest, header.repository_id):
            return
        async with self._reading(header):
            self._held.add(header.group, header.digest)

    async def keep(self, header: peer_pb2.PackHeader, data: bytes) -> None:
        """Writes `data`, a pack followed by its index, durably into this node's quarantine.

        Raises InvalidArgument, CorruptPack, StorageFull, FatalError.
        """
        check_header(header, self._limits.pack_bytes_max)
        layout = self._layout(header.group)
        async with self._arriving(header):
            if not await self._has(layout, header):
                async with self._incoming_pack(layout, header, "keep") as incoming:
                    await incoming.feed(data)
                    await incoming.finish()

    # ---- sending

    async def stage(
        self, peer: PeerAddress, header: peer_pb2.PackHeader, progress: Progress | None = None
    ) -> None:
        """Copies a pack of this node into the quarantine of `peer`; durable there on return.

        Raises NotFound (not here), StorageFull or CorruptPack (there), Unavailable (try again).
        """
        check_header(header, self._limits.pack_bytes_max)
        with self._observe("stage_out") as outcome:
            async with self._reading(header) as reader:
                batches = self._batches(reader)
                response = await self._stage(peer, header, batches, progress or Progress())
            if response.already_held:
                outcome.word = "already_held"

    async def stream(
        self,
        peer: PeerAddress,
        header: peer_pb2.PackHeader,
        batches: AsyncIterator[bytes],
        progress: Progress,
        is_grown: Callable[[], bool],
    ) -> None:
        """Copies a file to `peer` like `stage`, while the file is still arriving here."""
        growing = peer_pb2.PackHeader(growing=True)
        growing.MergeFrom(header)
        with self._observe("stage_out"):
            await self._stage(peer, growing, batches, progress, is_grown)

    async def _stage(
        self,
        peer: PeerAddress,
        header: peer_pb2.PackHeader,
        batches: AsyncIterator[bytes],
        progress: Progress,
        is_grown: Callable[[], bool] = lambda: False,
    ) -> peer_pb2.StagePackResponse:
        wait = self._watchdog(peer.node, self._silence_s(header), progress).wait
        with _calling(peer, self._stub(peer).StagePack(timeout=TRANSFER_S_MAX)) as call:
            enough = asyncio.ensure_future(call.initial_metadata())  # see `_drain`
            try:
                await wait(call.write(peer_pb2.StagePackRequest(header=header)))
                async for chunk in self._chunks(batches, progress if header.growing else None):
                    if enough.done():
                        break
                    began = progress.write_began_at = time.monotonic()
                    await wait(call.write(peer_pb2.StagePackRequest(chunk=chunk, grown=is_grown())))
                    progress.wrote(len(chunk), time.monotonic() - began)
                    self.narrow_links.wrote(peer.node, len(chunk), began, time.monotonic())
                    self._metrics.pack_bytes.labels("stage_out").inc(len(chunk))
                async for derived in self._derived(header):
                    if enough.done():
                        break
                    await wait(call.write(peer_pb2.StagePackRequest(derived=derived)))
                await wait(call.done_writing())
            except asyncio.InvalidStateError:
                pass  # the call ended between two writes; its answer tells why
            finally:
                enough.cancel()
            response: peer_pb2.StagePackResponse = await wait(call)
            return response

    async def pull(
        self,
        peer: PeerAddress,
        source: PeerAddress,
        progress: Progress,
        header: peer_pb2.PackHeader,
    ) -> None:
        """Has `peer` fetch a pack from `source`; durable there on return. Raises as `stage`."""
        request = peer_pb2.PullPackRequest(
            pack=header, source_node=source.node, source_address=source.address
        )
        with _calling(peer, self._stub(peer).PullPack(request, timeout=TRANSFER_S_MAX)) as call:
            async for _ in self._watchdog(peer.node, self._silence_s(header), progress).each(call):
                pass
            if await call.code() is not grpc.StatusCode.OK:
                raise Unavailable(f"peer {peer} did not finish pulling the pack")

    async def serve_pull(
        self,
        request: peer_pb2.PullPackRequest,
        write: Callable[[peer_pb2.PullPackResponse], Awaitable[Any]],
    ) -> None:
        """Answers a PullPack call. Raises as `fetch`."""
        header, source = request.pack, PeerAddress(request.source_node, request.source_address)
        work_for(Work(header.request_id))  # this task ends with the call
        # If the entry overtook this call, the gate fetches from the leader, perhaps over the link.
        self._interrupt_fetch(header, header.pack_bytes // 2)
        fetch, told = asyncio.create_task(self.fetch([source], header)), None
        try:
            while not fetch.done():
                if told != self.fetched_at(header.group):
                    told = self.fetched_at(header.group)
                    await write(peer_pb2.PullPackResponse())
                await asyncio.wait([fetch], timeout=_PULL_REPORT_S)
            await fetch
        finally:
            fetch.cancel()
        if not await self._has(self._layout(header.group), header):
            raise NotFound(f"{described(header.digest)} was lost here")

    async def serve_fetch(
        self,
        request: peer_pb2.FetchPackRequest,
        write: Callable[[peer_pb2.FetchPackResponse], Awaitable[Any]],
    ) -> None:
        """Answers a FetchPack call. Raises InvalidArgument, NotFound, Unavailable."""
        header = request.pack
        work_for(Work(header.request_id))  # this task ends with the call
        check_header(header, self._limits.pack_bytes_max)
        if request.offset > header.pack_bytes + header.index_bytes:
            raise InvalidArgument(f"offset {request.offset} is past the end")
        with self._observe("fetch_out"):
            async with self._reading(header, request.offset) as reader:
                async for chunk in self._chunks(self._batches(reader)):
                    await write(peer_pb2.FetchPackResponse(chunk=chunk))
                    self._metrics.pack_bytes.labels("fetch_out").inc(len(chunk))
            async for derived in self._derived(header):
                await write(peer_pb2.FetchPackResponse(derived=derived))

    async def _derived(self, header: peer_pb2.PackHeader) -> AsyncIterator[peer_pb2.DerivedChunk]:
        if header.index_bytes >= DERIVED_INDEX_BYTES_MIN:
            chunks = derived_chunks(self._layout(header.group), header, self._limits.chunk_bytes)
            while chunk := await self._files.read(lambda: next(chunks, None)):
                yield chunk

    @contextlib.asynccontextmanager
    async def _reading(
        self, header: peer_pb2.PackHeader, offset: int = 0
    ) -> AsyncIterator[PackReader]:
        """Opens a pack for reading during the block. Raises NotFound."""
        reader = PackReader(self._layout(header.group), header, offset)
        try:
            await self._files.read(reader.open)
            yield reader
        finally:
            self._files.soon(reader.close)

    async def _batches(self, reader: PackReader) -> AsyncIterator[bytes]:
        """Yields the rest of a pack and its index in batches, which a thread reads."""
        while batch := await self._files.read(reader.read, self._limits.batch_bytes):
            yield batch

    async def _chunks(
        self, batches: AsyncIterator[bytes], stream: Progress | None = None
    ) -> AsyncIterator[bytes]:
        async for batch in batches:
            # A growing file is large and its client waits: whole batches cost a sixth less CPU.
            is_fast = stream and stream.sent_bytes >= _BATCHED_BYTES_MIN and not stream.is_slow
            size = len(batch) if is_fast else self._limits.chunk_bytes
            if self._pace is not None:
                await self._pace(len(batch))
            for start in range(0, len(batch), size):
                yield batch[start : start + size]

    # ---- receiving

    async def receive(
        self,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        enough: Callable[[], Awaitable[Any]],
        sender: str,
    ) -> peer_pb2.StagePackResponse:
        """Answers a StagePack call once the pack is durable here.

        `enough()` tells the sender that the rest is not wanted. Raises InvalidArgument,
        CorruptPack, StorageFull, FatalError; nothing of the pack is left then.
        """
        try:
            with self._observe("stage_in") as outcome:
                response = await self._receive(requests, sender)
                if response.already_held:
                    outcome.word = "already_held"
        except aio.AioRpcError as error:
            raise Unavailable(error.details() or "") from error
        except QuorepoError:
            await self._drain(requests, enough)
            raise
        if response.already_held:
            await self._drain(requests, enough)
        return response

    async def _receive(
        self, requests: AsyncIterator[peer_pb2.StagePackRequest], sender: str
    ) -> peer_pb2.StagePackResponse:
        first = await anext(requests, None)
        if first is None or first.WhichOneof("kind") != "header":
            raise InvalidArgument("the first message has to be the header")
        header = first.header
        work_for(Work(header.request_id))  # this task ends with the call
        check_header(header, self._limits.pack_bytes_max)
        already_held = await self._take_in(header, requests, sender)
        if header.replacement:
            # It is stored but not yet acknowledged (cluster/DESIGN.md, invariant 7).
            if self._check_replacement is None:
                raise InvalidArgument("this node takes no packs that replace others")
            await self._check_replacement(header)
        log.debug(
            "pack staged",
            extra=fields(pack=header.digest, bytes=header.pack_bytes, already_held=already_held),
        )
        return peer_pb2.StagePackResponse(already_held=already_held)

    async def _take_in(
        self,
        header: peer_pb2.PackHeader,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        sender: str,
    ) -> bool:
        """Stores a staged pack durably; true when it was here before."""
        layout = self._layout(header.group)
        if not header.growing:
            self._interrupt_fetch(header, 0)
        async with self._arriving(header):
            if await self._has(layout, header):
                return True
            async with self._incoming_pack(layout, header, "stage_in") as incoming:
                await self._fill(incoming, header, sender, requests)
        return False

    async def _fill(
        self,
        incoming: _IncomingPack,
        header: peer_pb2.PackHeader,
        sender: str,
        messages: AsyncIterable[peer_pb2.StagePackRequest | peer_pb2.FetchPackResponse],
        pace: RateLimit | None = None,
    ) -> None:
        """Takes in the rest of a pack, and its derived files before apply can move the pack."""
        derived = IncomingDerived(self._layout(header.group))
        watchdog = self._watchdog(sender, math.inf if header.growing else self._silence_s(header))
        try:
            async for message in watchdog.each(messages):
                if isinstance(message, peer_pb2.StagePackRequest) and message.grown:
                    incoming.is_grown, watchdog.silent_s_max = True, self._silence_s(header)
                    # This message queued behind megabytes, so a fetch may have stopped waiting.
                    self._interrupt_fetch(header, header.pack_bytes // 2)
                if (header.group, header.digest) in self._fetches:
                    self._fetched_at[header.group] = time.monotonic()
                if pace is not None:
                    await pace(len(message.chunk) + len(message.derived.data))
                if message.HasField("derived"):
                    await self._files.write(derived.take, message.derived)
                else:
                    await incoming.feed(message.chunk)
            await incoming.finish()
            if derived:
                await self._files.write(derived.stage, header.digest)
        finally:
            if derived:
                await self._files.write(derived.discard)

    async def _has(self, layout: GroupLayout, header: peer_pb2.PackHeader) -> bool:
        """Returns whether a pack is durable here already, so that it need not be received.

        It also looks at the disk, because the sender will rely on this copy.
        """
        held = self._held.has(header.group, header.digest, header.repository_id)
        return held and await self._files.read(is_on_disk, layout, header)

    async def _drain(
        self,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        enough: Callable[[], Awaitable[Any]],
    ) -> None:
        """Tells the sender to stop, and discards its requests in flight before it is answered.

        An answer that comes while the sender writes is lost: grpc.aio replaces the status by
        INTERNAL when a write fails. So the response headers tell it to stop first.
        """
        await enough()
        drained_bytes = 0
        async for request in requests:
            drained_bytes += len(request.chunk) + len(request.derived.data)
            if drained_bytes > self._limits.drain_bytes_max:
                return

    async def fetch(
        self,
        peers: Sequence[PeerAddress],
        header: peer_pb2.PackHeader,
        *,
        pace: RateLimit | None = None,
    ) -> None:
        """Brings a pack into this node's quarantine from the first of `peers` that gives it; the
        first of them should have it.

        Concurrent fetches of one pack share one transfer, and an interrupted one goes on where it
        stopped, at the next peer too. `pace` slows the arrival down. Raises PackLost,
        Unavailable, StorageFull, FatalError.
        """
        check_header(header, self._limits.pack_bytes_max)
        layout = self._layout(header.group)
        key = (header.group, header.digest)
        self._fetches.append(key)
        try:
            await self._await_streams(key)
            while not await self._fetch_unless_staged(layout, peers, header, pace):
                await asyncio.sleep(self._limits.retry_interval_s)  # the other copy gets its turn
                await self._await_streams(key)
        finally:
            self._fetches.remove(key)

    async def _fetch_unless_staged(
        self,
        layout: GroupLayout,
        peers: Sequence[PeerAddress],
        header: peer_pb2.PackHeader,
        pace: RateLimit | None,
    ) -> bool:
        """Fetches a pack; returns False if it gave way to a staged, streamed or pulled copy.

        An entry can overtake the start of that copy, and the pack would then cross the link twice.
        """
        key = (header.group, header.digest)
        async with self._arriving(header):
            if self._held.has(*key, header.repository_id):
                return True
            try:
                with self._observe("fetch_in"):
                    async with (
                        self._incoming_pack(layout, header, "fetch_in") as incoming,
                        asyncio.timeout(None) as stop,
                    ):
                        self._running_fetches[key] = incoming, stop
                        await self._fetch_from_any(peers, header, incoming, pace)
            except TimeoutError:
                if key in self._running_fetches:
                    raise
                return False
            finally:
                self._running_fetches.pop(key, None)
        return True

    def _interrupt_fetch(self, header: peer_pb2.PackHeader, received_bytes_max: int) -> None:
        """Makes a running fetch of the pack give way, unless it has received more than so much."""
        key = (header.group, header.digest)
        if key in self._running_fetches:
            incoming, stop = self._running_fetches[key]
            if incoming.received_bytes <= received_bytes_max:
                del self._running_fetches[key]
                stop.reschedule(0)

    async def _await_streams(self, key: tuple[int, bytes]) -> None:
        """Waits for the rest of a file that is being streamed here, but not for a slow client."""
        ends = time.monotonic() + _GROWN_WAIT_S
        while not self._held.has(*key) and any(  # noqa: ASYNC110 - three things end the wait
            streamed == key and (stream.is_grown or time.monotonic() < ends)
            for stream, streamed in self._streams.items()
        ):
            await asyncio.sleep(_GROWN_POLL_S)

    async def _fetch_from_any(
        self,
        peers: Sequence[PeerAddress],
        header: peer_pb2.PackHeader,
        incoming: _IncomingPack,
        pace: RateLimit | None,
    ) -> None:
        problem = "no peer is known to have it"
        verdicts: dict[PeerAddress, grpc.StatusCode | None] = {}
        for round_number in range(self._limits.fetch_rounds_max):
            if round_number:
                delay_s = self._limits.retry_interval_s * 2**round_number
                await asyncio.sleep(delay_s * self._rng.uniform(0.5, 1.0))
            for peer in peers:
                whole = not incoming.received_bytes
                try:
                    await self._fetch_from(peer, header, incoming, pace)
                    return
                except aio.AioRpcError as error:
                    problem = str(from_rpc_error(peer, error))
                    verdicts[peer] = error.code()
                except (CorruptPack, InvalidArgument) as error:
                    # Which peer gave the wrong bytes is unknown after a resume: start over.
                    problem = f"peer {peer}: {error}"
                    verdicts[peer] = grpc.StatusCode.DATA_LOSS if whole else None
                    log.warning(
                        "fetched pack is damaged", extra=fields(peer=peer.node, error=problem)
                    )
                    await incoming.restart()
        message = f"{described(header.digest)} could not be fetched: {problem}"
        nowhere = all(v in (*_LACKS_IT, grpc.StatusCode.UNAVAILABLE) for v in verdicts.values())
        if nowhere and peers and verdicts[peers[0]] in _LACKS_IT:
            raise PackLost(message)
        raise Unavailable(message)

    async def _fetch_from(
        self,
        peer: PeerAddress,
        header: peer_pb2.PackHeader,
        incoming: _IncomingPack,
        pace: RateLimit | None,
    ) -> None:
        call = self._stub(peer).FetchPack(
            peer_pb2.FetchPackRequest(pack=header, offset=incoming.received_bytes),
            timeout=TRANSFER_S_MAX,
        )
        try:
            await self._fill(incoming, header, peer.node, call, pace)
        finally:
            call.cancel()

    @contextlib.asynccontextmanager
    async def _arriving(self, header: peer_pb2.PackHeader) -> AsyncIterator[None]:
        """Admits one incoming transfer of a pack at a time. Later ones mostly find it stored."""
        key = (header.group, header.digest)
        while (other := self._arrivals.get(key)) is not None:
            await asyncio.wait([other])
        with self._announced([] if header.growing else [key]):  # nobody waits for a client
            yield

    @contextlib.contextmanager
    def _announced(self, keys: Sequence[tuple[int, bytes]]) -> Iterator[None]:
        done = asyncio.get_running_loop().create_future()
        self._arrivals.update(dict.fromkeys(keys, done))
        try:
            yield
        finally:
            for key in keys:
                del self._arrivals[key]
            done.set_result(None)

    @contextlib.asynccontextmanager
    async def _incoming_pack(
        self, layout: GroupLayout, header: peer_pb2.PackHeader, action: str
    ) -> AsyncIterator[_IncomingPack]:
        size = header.pack_bytes + header.index_bytes
        check_room: Callable[[int], None] = functools.partial(self._check_room, header.group)
        if header.growing:  # no entry waits for the file, so a refusal is not this replica's state
            check_room = self._check_space
        await self._await_room(check_room, size)
        writer = writer_for(layout, header)
        incoming = _IncomingPack(
            writer, self._files.write, self._limits.batch_bytes, size, check_room
        )
        if header.growing:  # a slow client must not keep room from the pushes
            self._streams[incoming] = header.group, header.digest
        else:
            self._coming.add(incoming)
        try:
            yield incoming
            self._held.add(header.group, header.digest)
            self._metrics.pack_bytes.labels(action).inc(size)
        finally:
            self._coming.discard(incoming)
            self._streams.pop(incoming, None)
            incoming.abandon()
            self._files.soon(writer.discard)  # harmless after `finish`

    async def _await_room(self, check_room: Callable[[int], None], size: int) -> None:
        def needed_bytes() -> int:
            # What was promised room before has to fit as well, or both would end half way.
            return size + sum(incoming.missing_bytes for incoming in self._coming)

        try:
            check_room(needed_bytes())
        except StorageFull:
            if self.make_room is None:
                raise
            await self.make_room(needed_bytes())
            check_room(needed_bytes())

    def _check_room(self, group: int, size_bytes: int) -> None:
        self.lacks_room.add(group)
        self._check_space(size_bytes)
        self.lacks_room.discard(group)

    # ---- helpers

    def _layout(self, group: int) -> GroupLayout:
        layout = self._layouts.get(group)
        if layout is None:
            raise NotFound(f"group {group} is not on this node")
        return layout

    def _stub(self, peer: PeerAddress) -> Any:
        return self._clients.stub(peer, bulk=True)

    def _watchdog(self, node: str, silence_s: float, progress: Progress | None = None) -> Watchdog:
        progress = progress or Progress()
        return Watchdog(node, silence_s, self._is_unreached, self._received_at, progress)

    def _silence_s(self, header: peer_pb2.PackHeader) -> float:
        size = header.pack_bytes + header.index_bytes
        return self._limits.silence_s + size / self._limits.checked_bytes_per_s_min

    @contextlib.contextmanager
    def _observe(self, action: str) -> Any:
        outcome = _Outcome()
        started = time.perf_counter()
        try:
            yield outcome
        except QuorepoError as error:
            outcome.word = error.reason.lower()
            raise
        except BaseException:
            outcome.word = "interrupted"
            raise
        finally:
            self._metrics.packs.labels(action, outcome.word).inc()
            self._metrics.pack_seconds.labels(action).observe(time.perf_counter() - started)


@contextlib.contextmanager
def _calling(peer: PeerAddress, call: Any) -> Iterator[Any]:
    """Ends a gRPC call with the block, and turns its failure into a QuorepoError."""
    try:
        yield call
    except aio.AioRpcError as error:
        raise from_rpc_error(peer, error) from error
    finally:
        call.cancel()


@dataclasses.dataclass(slots=True)
class _Outcome:
    word: str = "ok"


class _IncomingPack:
    """Collects a pack's chunks into batches; a thread writes one while the next comes in."""

    def __init__(
        self,
        writer: PackWriter | LfsWriter,
        run: Callable[..., Awaitable[None]],
        batch_bytes: int,
        size_bytes: int,
        check_space: Callable[[int], None],
    ) -> None:
        """`check_space(size)` raises StorageFull if the disk cannot take `size` more bytes."""
        self._writer = writer
        self._run = run
        self._batch_bytes = batch_bytes
        self._size_bytes = size_bytes
        self._check_space = check_space
        self._batch: list[bytes] = []
        self._batch_size = 0
        self._writing: asyncio.Future[None] | None = None
        self.received_bytes = 0
        self.is_grown = False

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that have not arrived yet."""
        return self._size_bytes - self.received_bytes

    async def feed(self, chunk: bytes) -> None:
        """Buffers a chunk, and writes full batches. Raises StorageFull if the disk has filled."""
        self._batch.append(chunk)
        self._batch_size += len(chunk)
        self.received_bytes += len(chunk)
        if self._batch_size >= self._batch_bytes:
            await self._settle()
            self._check_space(self._batch_size)
            self._writing = asyncio.ensure_future(self._run(self._writer.write, self._batch))
            self._batch, self._batch_size = [], 0

    async def finish(self) -> None:
        """Writes the last batch, then checks and syncs the pack, all in one call to a thread."""
        await self._settle()
        await self._run(self._writer.finish, self._batch)

    async def restart(self) -> None:
        with contextlib.suppress(QuorepoError):
            await self._settle()
        self._batch, self._batch_size, self.received_bytes = [], 0, 0
        await self._run(self._writer.restart)

    def abandon(self) -> None:
        """Ignores the outcome of a write that is still running after the transfer has ended."""
        if self._writing is not None:
            self._writing.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _settle(self) -> None:
        writing, self._writing = self._writing, None
        if writing is not None:
            await writing


class FileThreads:
    """Runs the event loop's file operations in threads, and turns OSError into quorepo's errors."""

    def __init__(self, threads: int, on_fatal: Callable[[FatalError], None]) -> None:
        """`on_fatal` is called for a disk error after which this process must not go on."""
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix="packs")
        self._on_fatal = on_fatal

    async def close(self) -> None:
        """Waits for the running file operations; later calls raise Unavailable."""
        await asyncio.get_running_loop().run_in_executor(None, self._executor.shutdown)

    async def read(self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs a read in a thread. An error is not fatal, since another node has the pack too."""
        try:
            return await self._run(function, *arguments)
        except OSError as error:
            log.error("pack not readable", extra=fields(error=str(error)))
            kind = DamagedPack if error.errno == errno.EIO else Unavailable
            raise kind(f"the pack cannot be read here: {error}") from error

    async def write(self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs a write in a thread. Raises StorageFull for a full disk and Unavailable without file
        descriptors; any other OSError ends the process (`on_fatal`)."""
        try:
            return await self._run(function, *arguments)
        except OSError as error:
            if error.errno in NO_ROOM:
                raise StorageFull(f"no room for the pack: {error.strerror}") from error
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise Unavailable(f"no file can be opened now: {error.strerror}") from error
            fatal = FatalError(
                f"writing a pack failed: {error}; check the disk below data_dir",
                exit_code=FatalError.EXIT_IO_ERROR,
            )
            fatal.__cause__ = error  # `on_fatal` tells a failed disk from a permission by this
            self._on_fatal(fatal)
            raise fatal from error

    def soon(self, function: Callable[[], None]) -> None:
        """Runs `function`, which closes files, in a thread. Does not wait, because the caller may
        be in the middle of a cancellation."""
        try:
            self._executor.submit(function)
        except RuntimeError:  # closed meanwhile
            function()

    async def _run(self, function: Callable[..., T], *arguments: Any) -> T:
        loop = asyncio.get_running_loop()
        try:
            future = loop.run_in_executor(self._executor, function, *arguments)
        except RuntimeError as error:
            raise Unavailable("this node is shutting down") from error
        return await future

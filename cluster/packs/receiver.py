"""Receives packs and LFS files into this node's quarantine folder: from local workers, pushed by
peers, or fetched from them.

A pack is held once both files are durable in quarantine under their digest. One class owns all
arrivals, because they share the disk's space, and a fetch gives way to a staged copy of its pack.
"""

import asyncio
import contextlib
import dataclasses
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
from typing import Any

import grpc
from grpc import aio

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.derived_files import IncomingDerived
from quorepo.cluster.packs.durable_packs import DurablePacks, PackLost
from quorepo.cluster.packs.exchange import (
    FETCH_BATCH_BYTES_MAX,
    UNARY_BYTES_PER_S_MIN,
    PackLimits,
    PeerLinks,
    RateLimit,
    layout_of,
    observe,
    reading,
)
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.incoming_pack import IncomingPack
from quorepo.cluster.packs.pack_files import (
    PackWriter,
    check_header,
    is_on_disk,
    stage_small,
    writer_for,
)
from quorepo.cluster.peer.clients import TRANSFER_S_MAX, PeerAddress, from_rpc_error
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import (
    check_content,
    describe_stored_file,
    lfs_name,
    store_lfs_files,
)
from quorepo.storage.errors import (
    CorruptPack,
    InvalidArgument,
    NotFound,
    QuorepoError,
    StorageFull,
    Unavailable,
)
from quorepo.storage.processes.logs import LoggedRequest, fields, set_logged_request

log = logging.getLogger(__name__)

# What a peer answers that does not have the pack, or not as it should be.
_LACKS_IT = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.DATA_LOSS)
_GROWN_WAIT_S = 5.0  # for a stream to say that no client holds it up any more
_GROWN_POLL_S = 0.01
_PULL_REPORT_S = 1.0


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class PackReceiver:
    """Receives and fetches packs, and stores them durably. Runs in the core's event loop."""

    links: PeerLinks
    files: FileThreads
    layouts: Mapping[int, GroupLayout]
    held: DurablePacks
    metrics: ClusterMetrics
    limits: PackLimits
    rng: random.Random = dataclasses.field(default_factory=random.Random)  # for jitter
    # Returns once a staged pack that is to replace others was found right, and raises a
    # QuorepoError otherwise. With None such packs are refused.
    check_replacement: Callable[[peer_pb2.PackHeader], Awaitable[None]] | None
    check_space: Callable[[int], None]  # raises StorageFull when so many bytes may not come in
    # Returns when so many bytes were freed, or cannot be. None if this node frees nothing.
    reclaim_space: Callable[[int], Awaitable[None]] | None

    def __post_init__(self) -> None:
        self.lacks_space: set[int] = set()  # groups whose last pack had no space on this disk
        self._arrivals: dict[tuple[int, bytes], asyncio.Future[None]] = {}
        self._coming: set[IncomingPack] = set()
        self._streams: dict[IncomingPack, tuple[int, bytes]] = {}  # of growing files
        self._fetches: list[tuple[int, bytes]] = []
        self._running_fetches: dict[tuple[int, bytes], tuple[IncomingPack, asyncio.Timeout]] = {}
        self._fetched_at: dict[int, float] = {}  # by group
        # Once glibc has freed a block of this size, it keeps smaller blocks for reuse. Without
        # that, each chunk gets fresh pages, which is a fifth of a transfer's CPU.
        bytes(8 * self.limits.batch_bytes)

    # ---- files that are on this disk or in memory

    async def adopt(self, header: peer_pb2.PackHeader) -> None:
        """Registers a pack that a local worker has already written durably into quarantine.

        Raises NotFound when it is not there with the announced sizes.
        """
        check_header(header, self.limits.pack_bytes_max)
        if self.held.has(header.group, header.digest, header.repository_id):
            return
        async with reading(self.files, self.layouts, header):
            self.held.add(header.group, header.digest)

    async def keep(self, header: peer_pb2.PackHeader, data: bytes) -> None:
        """Writes `data`, a pack followed by its index, durably into this node's quarantine.

        Raises InvalidArgument, CorruptPack, StorageFull, FatalError.
        """
        check_header(header, self.limits.pack_bytes_max)
        layout = layout_of(self.layouts, header.group)
        async with self._arriving(header):
            if not await self._has(layout, header):
                async with self._incoming_pack(layout, header, "keep") as incoming:
                    await incoming.feed(data)
                    await incoming.finish()

    async def keep_lfs_files(
        self, request: peer_pb2.StageLfsFilesRequest, *, from_peer: bool = False
    ) -> None:
        """Stores the request's LFS files durably on this node.

        Verifies those that are `from_peer`; this node's edge has checked its own.

        Raises InvalidArgument, StorageFull, FatalError.
        """
        group, layout = request.group, layout_of(self.layouts, request.group)
        contents = {file.oid: file.content for file in request.files}
        size, action = sum(map(len, contents.values())), "stage_in" if from_peer else "keep"

        def store() -> None:
            for oid, content in contents.items() if from_peer else ():
                check_content(oid, len(content), hashlib.sha256(content).digest(), len(content))
            store_lfs_files(layout, contents)

        with observe(self.metrics, action):
            self._check_group_space(group, size)
            # A fetch for the gate waits for these bytes. These bytes wait for no fetch.
            keys = [(group, lfs_name(oid)) for oid in contents]
            with self._announced([key for key in keys if key not in self._arrivals]):
                await self.files.write(store)
                for key in keys:
                    self.held.add(*key)
        self.metrics.pack_bytes.labels(action).inc(size)

    # ---- packs that a peer stages

    async def receive(
        self,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        enough: Callable[[], Awaitable[Any]],
        sender: str,
    ) -> peer_pb2.StagePackResponse:
        """Handles a StagePack call: receives a pack that a peer pushes, and syncs it.

        `enough()` tells the sender that the rest is not wanted. Raises InvalidArgument,
        CorruptPack, StorageFull, FatalError; nothing of the pack is left then.
        """
        try:
            with observe(self.metrics, "stage_in") as outcome:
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
        with contextlib.ExitStack() as stack:
            begun = None
            if header.growing and not header.digest:
                header.pack_bytes = self.limits.pack_bytes_max
                begun = PackWriter(layout_of(self.layouts, header.group), header)
                stack.callback(self.files.soon, begun.discard)
                header = await self._take_in_unnamed(header.group, begun, requests, sender)
            set_logged_request(LoggedRequest(header.request_id))  # this task ends with the call
            check_header(header, self.limits.pack_bytes_max)
            already_held = await self._take_in(header, requests, sender, begun)
        if header.replacement:
            # It is stored but not yet acknowledged (cluster/DESIGN.md, invariant 7).
            if self.check_replacement is None:
                raise InvalidArgument("this node takes no packs that replace others")
            await self.check_replacement(header)
        log.debug(
            "pack staged",
            extra=fields(pack=header.digest, bytes=header.pack_bytes, already_held=already_held),
        )
        return peer_pb2.StagePackResponse(already_held=already_held)

    async def _take_in_unnamed(
        self,
        group: int,
        writer: PackWriter,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        sender: str,
    ) -> peer_pb2.PackHeader:
        """Writes the start of a pack that the sender has not checked yet, and returns the header
        that follows once it has."""

        def check_space(size: int) -> None:
            # The push may yet be refused, so it gets only half of the space that others leave.
            self.check_space(size + writer.size_bytes + self._promised_bytes())

        check_space(0)
        incoming = IncomingPack(writer, self.files.write, self.limits.batch_bytes, 0, check_space)
        try:
            async for request in self.links.watchdog(sender, math.inf).each(requests):
                if request.HasField("header") and request.header.group == group:
                    await incoming.flush()
                    await self.files.write(writer.name, request.header)
                    return request.header
                await incoming.feed(request.chunk)
        finally:
            incoming.abandon()
        raise InvalidArgument("the pack ended before it had a name")

    async def _take_in(
        self,
        header: peer_pb2.PackHeader,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        sender: str,
        begun: PackWriter | None,
    ) -> bool:
        """Stores a pack that a peer uploads durably; returns True if this node already had it.

        `begun` has the bytes that came before the header.
        """
        layout = layout_of(self.layouts, header.group)
        if not header.growing:
            self._interrupt_fetch(header, header.pack_bytes // 2 if begun else 0)
        async with self._arriving(header):
            if await self._has(layout, header):
                return True
            async with self._incoming_pack(layout, header, "stage_in", begun) as incoming:
                await self._fill(incoming, header, sender, requests)
        return False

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
            if drained_bytes > self.limits.drain_bytes_max:
                return

    # ---- fetching

    async def fetch(
        self,
        peers: Sequence[PeerAddress],
        header: peer_pb2.PackHeader,
        *,
        pace: RateLimit | None = None,
    ) -> None:
        """Downloads a pack into quarantine from the first of `peers` that can serve it; the first
        peer is expected to have it.

        Concurrent fetches of one pack share one transfer, and an interrupted one continues where it
        stopped, at the next peer too. `pace` slows the arrival down. Raises PackLost,
        Unavailable, StorageFull, FatalError.
        """
        check_header(header, self.limits.pack_bytes_max)
        layout = layout_of(self.layouts, header.group)
        key = (header.group, header.digest)
        self._fetches.append(key)
        try:
            await self._await_streams(key)
            while not await self._fetch_unless_staged(layout, peers, header, pace):
                await asyncio.sleep(self.limits.retry_interval_s)  # the other copy gets its turn
                await self._await_streams(key)
        finally:
            self._fetches.remove(key)

    async def fetch_batch(
        self, peer: PeerAddress, request: peer_pb2.FetchPacksRequest, pace: RateLimit
    ) -> set[bytes] | None:
        """Downloads several small packs durably into quarantine with one call, and returns the
        digests received; None if the call failed.

        Raises StorageFull, Unavailable, FatalError.
        """
        group, call = request.group, self.links.stub(peer).FetchPacks(request)
        timeout_s = self.limits.silence_s + FETCH_BATCH_BYTES_MAX / UNARY_BYTES_PER_S_MIN
        try:
            contents = list((await self.links.watchdog(peer.node, timeout_s).wait(call)).contents)
        except aio.AioRpcError as error:
            log.info("fetching packs one by one", extra=fields(why=error.details(), peer=peer.node))
            return None
        finally:
            call.cancel()
        self._fetched_at[group] = self.links.received_at[peer.node] = time.monotonic()
        await pace(size := sum(map(len, contents)))
        await self._await_space(functools.partial(self._check_group_space, group), size)
        packs = zip(request.packs, contents, strict=False)
        staged = await self.files.write(stage_small, layout_of(self.layouts, group), packs)
        self.metrics.packs.labels("fetch_in", "ok").inc(len(staged))
        for digest in staged:
            self.held.add(group, digest)
        self.metrics.pack_bytes.labels("fetch_in").inc(size)
        return staged

    async def serve_pull(
        self,
        request: peer_pb2.PullPackRequest,
        write: Callable[[peer_pb2.PullPackResponse], Awaitable[Any]],
    ) -> None:
        """Handles a PullPack call: fetches a pack from the third node that the caller names.

        Raises as `fetch`.
        """
        header, source = request.pack, PeerAddress(request.source_node, request.source_address)
        set_logged_request(LoggedRequest(header.request_id))  # this task ends with the call
        # If the entry overtook this call, the gate fetches from the leader, perhaps over the link.
        self._interrupt_fetch(header, header.pack_bytes // 2)
        fetch, reported = asyncio.create_task(self.fetch([source], header)), None
        try:
            while not fetch.done():
                if reported != self.fetched_at(header.group):
                    reported = self.fetched_at(header.group)
                    await write(peer_pb2.PullPackResponse())
                await asyncio.wait([fetch], timeout=_PULL_REPORT_S)
            await fetch
        finally:
            fetch.cancel()
        if not await self._has(layout_of(self.layouts, header.group), header):
            raise NotFound(f"{describe_stored_file(header.digest)} was lost here")

    def fetched_at(self, group: int) -> float:
        """Returns the monotonic time at which this node last received bytes of a pack or LFS file
        that it was waiting for.
        """
        return self._fetched_at.get(group, -math.inf)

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
            if self.held.has(*key, header.repository_id):
                return True
            try:
                with observe(self.metrics, "fetch_in"):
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
        """Interrupts a running fetch of the pack, unless it has already received more than the
        given number of bytes.
        """
        key = (header.group, header.digest)
        if key in self._running_fetches:
            incoming, stop = self._running_fetches[key]
            if incoming.received_bytes <= received_bytes_max:
                del self._running_fetches[key]
                stop.reschedule(0)

    async def _await_streams(self, key: tuple[int, bytes]) -> None:
        """Waits for the rest of a file that is being streamed here, but not for a slow client."""
        ends = time.monotonic() + _GROWN_WAIT_S
        while not self.held.has(*key) and any(  # noqa: ASYNC110 - three things end the wait
            streamed == key and (stream.is_grown or time.monotonic() < ends)
            for stream, streamed in self._streams.items()
        ):
            await asyncio.sleep(_GROWN_POLL_S)

    async def _fetch_from_any(
        self,
        peers: Sequence[PeerAddress],
        header: peer_pb2.PackHeader,
        incoming: IncomingPack,
        pace: RateLimit | None,
    ) -> None:
        problem = "no peer is known to have it"
        verdicts: dict[PeerAddress, grpc.StatusCode | None] = {}
        for round_number in range(self.limits.fetch_rounds_max):
            if round_number:
                delay_s = self.limits.retry_interval_s * 2**round_number
                await asyncio.sleep(delay_s * self.rng.uniform(0.5, 1.0))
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
        message = f"{describe_stored_file(header.digest)} could not be fetched: {problem}"
        nowhere = all(v in (*_LACKS_IT, grpc.StatusCode.UNAVAILABLE) for v in verdicts.values())
        if nowhere and peers and verdicts[peers[0]] in _LACKS_IT:
            raise PackLost(message)
        raise Unavailable(message)

    async def _fetch_from(
        self,
        peer: PeerAddress,
        header: peer_pb2.PackHeader,
        incoming: IncomingPack,
        pace: RateLimit | None,
    ) -> None:
        call = self.links.stub(peer).FetchPack(
            peer_pb2.FetchPackRequest(pack=header, offset=incoming.received_bytes),
            timeout=TRANSFER_S_MAX,
        )
        try:
            await self._fill(incoming, header, peer.node, call, pace)
        finally:
            call.cancel()

    # ---- steps of every arrival

    async def _has(self, layout: GroupLayout, header: peer_pb2.PackHeader) -> bool:
        """Returns whether a pack is already durable here, so that it need not be received.

        It also looks at the disk, because the sender will rely on this copy.
        """
        held = self.held.has(header.group, header.digest, header.repository_id)
        return held and await self.files.read(is_on_disk, layout, header)

    async def _fill(
        self,
        incoming: IncomingPack,
        header: peer_pb2.PackHeader,
        sender: str,
        messages: AsyncIterable[peer_pb2.StagePackRequest | peer_pb2.FetchPackResponse],
        pace: RateLimit | None = None,
    ) -> None:
        """Receives the rest of a pack, and its derived files, before apply can move the pack."""
        derived = IncomingDerived(layout_of(self.layouts, header.group))
        watchdog = self.links.watchdog(
            sender, math.inf if header.growing else self.limits.idle_timeout_s_for(header)
        )
        try:
            async for message in watchdog.each(messages):
                if isinstance(message, peer_pb2.StagePackRequest) and message.grown:
                    incoming.is_grown, watchdog.silent_s_max = (
                        True,
                        self.limits.idle_timeout_s_for(header),
                    )
                    # This message queued behind megabytes, so a fetch may have stopped waiting.
                    self._interrupt_fetch(header, header.pack_bytes // 2)
                if (header.group, header.digest) in self._fetches:
                    self._fetched_at[header.group] = time.monotonic()
                chunk = message.chunk  # each access copies it
                if pace is not None:
                    await pace(len(chunk) + len(message.derived.data))
                if message.HasField("derived"):
                    await self.files.write(derived.take, message.derived)
                else:
                    await incoming.feed(chunk)
            await incoming.finish()
            if derived:
                await self.files.write(derived.stage, header.digest)
        finally:
            if derived:
                await self.files.write(derived.discard)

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
        self,
        layout: GroupLayout,
        header: peer_pb2.PackHeader,
        action: str,
        begun: PackWriter | None = None,
    ) -> AsyncIterator[IncomingPack]:
        size = header.pack_bytes + header.index_bytes
        check_space: Callable[[int], None] = functools.partial(
            self._check_group_space, header.group
        )
        if header.growing:  # no entry waits for the file, so a refusal is not this replica's state
            check_space = self.check_space
        missing_bytes = size - (begun.size_bytes if begun else 0)
        await self._await_space(check_space, missing_bytes)
        writer = begun or writer_for(layout, header)
        incoming = IncomingPack(
            writer, self.files.write, self.limits.batch_bytes, missing_bytes, check_space
        )
        if header.growing:  # a slow client must not keep space from the pushes
            self._streams[incoming] = header.group, header.digest
        else:
            self._coming.add(incoming)
        try:
            yield incoming
            self.held.add(header.group, header.digest)
            self.metrics.pack_bytes.labels(action).inc(size)
        finally:
            self._coming.discard(incoming)
            self._streams.pop(incoming, None)
            incoming.abandon()
            self.files.soon(writer.discard)  # harmless after `finish`

    async def _await_space(self, check_space: Callable[[int], None], size: int) -> None:
        def needed_bytes() -> int:
            # What was promised space before has to fit as well, or both would end half way.
            return size + self._promised_bytes()

        try:
            check_space(needed_bytes())
        except StorageFull:
            if self.reclaim_space is None:
                raise
            await self.reclaim_space(needed_bytes())
            check_space(needed_bytes())

    def _promised_bytes(self) -> int:
        return sum(incoming.missing_bytes for incoming in self._coming)

    def _check_group_space(self, group: int, size_bytes: int) -> None:
        self.lacks_space.add(group)
        self.check_space(size_bytes)
        self.lacks_space.discard(group)

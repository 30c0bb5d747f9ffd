"""Sends this node's packs and LFS files to other nodes: pushes them ahead of their log entry, and
serves fetches.

To *stage* a pack is to copy it into a peer's quarantine before a log entry names it. The peer
answers only when it has checked the digests and synced the files, so a copy that is reported as
done is durable. This module only reads the disk.
"""

import asyncio
import contextlib
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
)
from typing import Any

import grpc
from grpc import aio

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.derived_files import derived_chunks
from quorepo.cluster.packs.exchange import (
    DERIVED_INDEX_BYTES_MIN,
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
from quorepo.cluster.packs.pack_files import (
    PackReader,
    check_header,
    read_small,
)
from quorepo.cluster.packs.transfers import Progress
from quorepo.cluster.peer.clients import TRANSFER_S_MAX, PeerAddress, from_rpc_error
from quorepo.cluster.peer.narrow_links import NarrowLinks
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    InvalidArgument,
    Unavailable,
)
from quorepo.storage.processes.logs import LoggedRequest, set_logged_request
from quorepo.storage.verify.uploaded_pack import PACK_HEADER


class PackSender:
    """Sends packs to other nodes. Runs in the core's event loop."""

    def __init__(
        self,
        links: PeerLinks,
        files: FileThreads,
        layouts: Mapping[int, GroupLayout],
        metrics: ClusterMetrics,
        limits: PackLimits,
        pace: RateLimit | None = None,
    ) -> None:
        """`pace(bytes)` is awaited before bytes are sent, to slow background copies down."""
        self._links = links
        self._files = files
        self._layouts = dict(layouts)
        self._metrics = metrics
        self._limits = limits
        self._pace = pace
        self.narrow_links = NarrowLinks()

    async def stage(
        self, peer: PeerAddress, header: peer_pb2.PackHeader, progress: Progress | None = None
    ) -> None:
        """Uploads a pack into the quarantine of `peer`, and returns once it is durable there.

        Raises NotFound (not here), StorageFull or CorruptPack (there), Unavailable (try again).
        """
        check_header(header, self._limits.pack_bytes_max)
        with observe(self._metrics, "stage_out") as outcome:
            async with reading(self._files, self._layouts, header) as reader:
                progress = progress or Progress()
                requests = self._requests(peer, header, self._batches(reader), progress)
                response = await self._stage(peer, requests, progress)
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
        """Uploads a file into the quarantine of `peer` while this node is still receiving it.

        A pack's `header` has only its group at first. It must be complete when `batches` ends, and
        the rest is then read from the checked pack.
        """
        is_unnamed = not header.digest
        growing = peer_pb2.PackHeader(growing=True)
        growing.MergeFrom(header)

        async def requests() -> AsyncGenerator[peer_pb2.StagePackRequest]:
            async for request in self._requests(peer, growing, batches, progress):
                request.grown = not is_unnamed and is_grown()
                yield request
            if not is_unnamed:
                return

            async with reading(self._files, self._layouts, header) as reader:
                first_bytes = await self._files.read(reader.read, PACK_HEADER.size)
            named = peer_pb2.PackHeader(first_bytes=first_bytes)
            named.MergeFrom(header)
            async with reading(self._files, self._layouts, header, progress.sent_bytes) as reader:
                async for request in self._requests(peer, named, self._batches(reader), progress):
                    yield request

        with observe(self._metrics, "stage_out"):
            await self._stage(peer, requests(), progress)

    async def _requests(
        self,
        peer: PeerAddress,
        header: peer_pb2.PackHeader,
        batches: AsyncIterator[bytes],
        progress: Progress,
    ) -> AsyncGenerator[peer_pb2.StagePackRequest]:
        """Yields the messages that stage a file: its header, its bytes and its derived files."""
        yield peer_pb2.StagePackRequest(header=header)
        async for chunk in self._chunks(batches, progress):
            began = time.monotonic()
            yield peer_pb2.StagePackRequest(chunk=chunk)
            self.narrow_links.wrote(peer.node, len(chunk), began, time.monotonic())
            self._metrics.pack_bytes.labels("stage_out").inc(len(chunk))
        async for derived in self._derived(header):
            yield peer_pb2.StagePackRequest(derived=derived)

    async def _stage(
        self,
        peer: PeerAddress,
        requests: AsyncGenerator[peer_pb2.StagePackRequest],
        progress: Progress,
    ) -> peer_pb2.StagePackResponse:
        watchdog = self._links.watchdog(peer.node, self._limits.silence_s, progress)
        wait = watchdog.wait
        with _calling(peer, self._links.stub(peer).StagePack(timeout=TRANSFER_S_MAX)) as call:
            enough = asyncio.ensure_future(call.initial_metadata())  # see `PackReceiver._drain`
            try:
                async with contextlib.aclosing(requests):
                    async for request in requests:
                        if enough.done():
                            break
                        if request.HasField("header"):
                            watchdog.silent_s_max = self._limits.idle_timeout_s_for(request.header)
                        await wait(call.write(request))
                await wait(call.done_writing())
            except asyncio.InvalidStateError:
                pass  # the call ended between two writes; its response says why
            finally:
                enough.cancel()
            response: peer_pb2.StagePackResponse = await wait(call)
            return response

    async def stage_lfs_files(
        self, peer: PeerAddress, progress: Progress, request: peer_pb2.StageLfsFilesRequest
    ) -> None:
        """Sends the LFS files in `request` to `peer`, and returns once they are durable there.

        Raises as `stage`.
        """
        with observe(self._metrics, "stage_out"):
            timeout_s = self._limits.silence_s + request.ByteSize() / UNARY_BYTES_PER_S_MIN
            with _calling(peer, self._links.stub(peer).StageLfsFiles(request)) as call:
                await self._links.watchdog(peer.node, timeout_s, progress).wait(call)
        self._metrics.pack_bytes.labels("stage_out").inc(request.ByteSize())

    async def pull(
        self,
        peer: PeerAddress,
        source: PeerAddress,
        progress: Progress,
        header: peer_pb2.PackHeader,
    ) -> None:
        """Asks `peer` to fetch a pack from `source`, and returns once it is durable there.

        Raises as `stage`.
        """
        request = peer_pb2.PullPackRequest(
            pack=header, source_node=source.node, source_address=source.address
        )
        with _calling(
            peer, self._links.stub(peer).PullPack(request, timeout=TRANSFER_S_MAX)
        ) as call:
            async for _ in self._links.watchdog(
                peer.node, self._limits.idle_timeout_s_for(header), progress
            ).each(call):
                pass
            if await call.code() is not grpc.StatusCode.OK:
                raise Unavailable(f"peer {peer} did not finish pulling the pack")

    async def serve_fetch(
        self,
        request: peer_pb2.FetchPackRequest,
        write: Callable[[peer_pb2.FetchPackResponse], Awaitable[Any]],
    ) -> None:
        """Handles a FetchPack call: streams a pack or LFS file to the peer.

        Raises InvalidArgument, NotFound, Unavailable.
        """
        header = request.pack
        set_logged_request(LoggedRequest(header.request_id))  # this task ends with the call
        check_header(header, self._limits.pack_bytes_max)
        if request.offset > header.pack_bytes + header.index_bytes:
            raise InvalidArgument(f"offset {request.offset} is past the end")
        with observe(self._metrics, "fetch_out"):
            async with reading(self._files, self._layouts, header, request.offset) as reader:
                async for chunk in self._chunks(self._batches(reader), Progress()):
                    await write(peer_pb2.FetchPackResponse(chunk=chunk))
                    self._metrics.pack_bytes.labels("fetch_out").inc(len(chunk))
            async for derived in self._derived(header):
                await write(peer_pb2.FetchPackResponse(derived=derived))

    async def serve_batch(self, request: peer_pb2.FetchPacksRequest) -> list[bytes]:
        """Handles a FetchPacks call: returns several small packs in one response.

        Raises InvalidArgument, NotFound.
        """
        layout, packs = layout_of(self._layouts, request.group), request.packs
        if sum(one.pack_bytes + one.index_bytes for one in packs) > FETCH_BATCH_BYTES_MAX:
            raise InvalidArgument(f"a batch of packs has at most {FETCH_BATCH_BYTES_MAX} bytes")
        contents = await self._files.read(lambda: [read_small(layout, one) for one in packs])
        self._metrics.packs.labels("fetch_out", "ok").inc(sum(map(bool, contents)))
        self._metrics.pack_bytes.labels("fetch_out").inc(sum(map(len, contents)))
        return contents

    async def _derived(self, header: peer_pb2.PackHeader) -> AsyncIterator[peer_pb2.DerivedChunk]:
        if header.index_bytes >= DERIVED_INDEX_BYTES_MIN:
            chunks = derived_chunks(
                layout_of(self._layouts, header.group), header, self._limits.chunk_bytes
            )
            while chunk := await self._files.read(lambda: next(chunks, None)):
                yield chunk

    async def _batches(self, reader: PackReader) -> AsyncIterator[bytes]:
        """Yields the rest of a pack and its index in batches, which a thread reads."""
        while batch := await self._files.read(reader.read, self._limits.batch_bytes):
            yield batch

    async def _chunks(
        self, batches: AsyncIterator[bytes], progress: Progress
    ) -> AsyncIterator[bytes]:
        """Yields the content of each message, and records how long the caller took to send it."""
        async for batch in batches:
            # Whole batches cost a third less CPU, but would show a slow link's progress too rarely.
            size = len(batch) if progress.is_fast else self._limits.chunk_bytes
            if self._pace is not None:
                await self._pace(len(batch))
            for start in range(0, len(batch), size):
                chunk = batch[start : start + size]
                began = progress.write_began_at = time.monotonic()
                yield chunk
                progress.wrote(len(chunk), time.monotonic() - began)


@contextlib.contextmanager
def _calling(peer: PeerAddress, call: Any) -> Iterator[Any]:
    """Ends a gRPC call with the block, and turns its failure into a QuorepoError."""
    try:
        yield call
    except aio.AioRpcError as error:
        raise from_rpc_error(peer, error) from error
    finally:
        call.cancel()

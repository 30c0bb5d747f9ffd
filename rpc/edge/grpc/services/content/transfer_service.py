"""TransferService of quorepo.v1: git's own protocol inside gRPC.

It adapts a stream of messages to `Incoming` and `Reply`. Pushes and fetches then run the same code
as over HTTP, with its limits, slots and outcomes.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.fetch.fetch import Fetches
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.byte_streams import ByteRequest, StreamReply
from quorepo.rpc.edge.grpc.services.common.conversions import revision_of
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.advertisement import (
    RECEIVE_PACK,
    UPLOAD_PACK,
    Advertisement,
    protocol_version,
)
from quorepo.rpc.edge.request.origin import parse_request_id
from quorepo.rpc.edge.request.rights import Action
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.writes.push import Pushes
from quorepo.storage.errors import InvalidArgument, Unavailable
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import normalize_address
from quorepo.storage.names import normalize_path
from quorepo.v1 import transfer_pb2, transfer_pb2_grpc

PB = transfer_pb2
# Serves one request; gives the revision that its trailer tells, if there is one.
_Serve = Callable[[Incoming, StreamReply], Coroutine[Any, Any, log_pb2.Revision | None]]


class TransferService(transfer_pb2_grpc.TransferServiceServicer):
    """Serves git fetches and pushes over gRPC. See protos/quorepo/v1/transfer.proto."""

    def __init__(
        self,
        fetches: Fetches,
        guard: Guard,
        pushes: Pushes,
        metrics: EdgeMetrics,
        limits: StorageLimits,
    ) -> None:
        self._fetches = fetches
        self._guard = guard
        self._pushes = pushes
        self._metrics = metrics
        self._limits = limits
        self._running: set[asyncio.Task[None]] = set()

    async def finish(self, timeout_s: float) -> None:
        """Waits at most `timeout_s` for the running git transfers over gRPC to end."""
        if self._running:
            await asyncio.wait(set(self._running), timeout=timeout_s)

    async def UploadPack(
        self, requests: AsyncIterator[PB.UploadPackRequest], context: Context
    ) -> AsyncIterator[PB.UploadPackResponse]:
        """Serves one git-upload-pack request, a step of a fetch or clone, over gRPC."""
        request = ByteRequest(requests, "UploadPack")
        header = await request.header()
        if header.request_id:
            raise InvalidArgument("a fetch changes nothing and has no request_id")
        path = await self._admit(header, "read")
        version = protocol_version(header.git_protocol)

        async def serve(incoming: Incoming, reply: StreamReply) -> log_pb2.Revision | None:
            if header.advertise:
                return await _send_advertisement(
                    await self._fetches.advertise(path, version), reply
                )
            view = await self._fetches.upload_pack(path, version, incoming, reply)
            return view.revision

        reply = self._reply(UPLOAD_PACK)
        async with contextlib.aclosing(self._run(UPLOAD_PACK, path, request, reply, serve)) as run:
            async for piece in run:
                yield PB.UploadPackResponse(chunk=piece)
        yield PB.UploadPackResponse(trailer=_trailer(reply))

    async def ReceivePack(
        self, requests: AsyncIterator[PB.ReceivePackRequest], context: Context
    ) -> AsyncIterator[PB.ReceivePackResponse]:
        """Serves one push; continues without its client once the transaction is proposed."""
        request = ByteRequest(requests, "ReceivePack")
        header = await request.header()
        path = await self._admit(header, "write")
        identity = caller()
        request_id = parse_request_id(header.request_id).bytes if header.request_id else None

        async def serve(incoming: Incoming, reply: StreamReply) -> log_pb2.Revision | None:
            if header.advertise:
                version = protocol_version(header.git_protocol)
                advertisement = await self._pushes.advertise(path, version, client="git")
                return await _send_advertisement(advertisement, reply)
            return await self._pushes.receive_pack(
                identity, path, incoming, reply, request_id, by_api=True
            )

        reply = self._reply(RECEIVE_PACK)
        async with contextlib.aclosing(self._run(RECEIVE_PACK, path, request, reply, serve)) as run:
            async for piece in run:
                yield PB.ReceivePackResponse(chunk=piece)
        yield PB.ReceivePackResponse(trailer=_trailer(reply))

    # ---- what they share

    async def _admit(self, header: PB.TransferHeader, action: Action) -> str:
        """Authorizes a transfer, and returns its normalized path."""
        path = (normalize_address if action == "read" else normalize_path)(header.repository)
        await self._guard.authorize(action, path)
        return path

    def _reply(self, service: str) -> StreamReply:
        return StreamReply(self._metrics.bytes_sent.labels(service).inc)

    async def _run(
        self, service: str, path: str, request: ByteRequest, reply: StreamReply, serve: _Serve
    ) -> AsyncGenerator[bytes]:
        """Runs `serve` in a task and yields what it writes. Closing this cancels the task."""
        metrics = self._metrics
        idle_s = self._limits.request_idle_s
        incoming = Incoming(request.chunks(), idle_s, metrics.bytes_received.labels(service).inc)

        async def work() -> None:
            try:
                revision = await serve(incoming, reply)
                if revision is not None:
                    reply.revision = revision_of(revision)
            finally:
                reply.end()

        with metrics.in_flight.labels(service).track_inprogress():
            task = asyncio.create_task(work(), name=f"{service} {path}")
            self._running.add(task)
            task.add_done_callback(self._running.discard)
            try:
                async for piece in reply.pieces():
                    yield piece
                await task
            finally:
                task.cancel()  # a client that went away ends the work for it
                try:
                    await asyncio.wait({task})
                finally:
                    del task  # its error refers to this frame; the cycle would keep the buffers
        if reply.aborted:
            raise Unavailable("the answer could not be completed", next_step="fetch again")


async def _send_advertisement(
    advertisement: Advertisement, reply: StreamReply
) -> log_pb2.Revision | None:
    await reply.write(advertisement.body)
    return None if advertisement.view is None else advertisement.view.revision


def _trailer(reply: StreamReply) -> PB.TransferTrailer:
    return PB.TransferTrailer(sha256=reply.sha256, size=reply.size_bytes, revision=reply.revision)

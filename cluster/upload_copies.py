"""Replicates the packs and LFS files that this node's edge receives to a majority of the voters.

Small LFS files travel together in one call. A large file or pack is read while the edge still
writes it, and is streamed to the peers. Afterwards it is copied to the replicas that lack it.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import os
import re
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from quorepo.cluster.packs.copies import Copies
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.packs.gate import lfs_need, pack_header
from quorepo.cluster.packs.receiver import PackReceiver
from quorepo.cluster.packs.sender import PackSender
from quorepo.cluster.packs.transfers import Progress
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.proposals import ProposalDriver
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import InvalidArgument, QuorepoError, Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_LEAD_BYTES_MAX = 16 * 1024 * 1024  # by which an upload may be ahead of a majority's streams
# The end of an upload is not slowed down. It may be in socket buffers, and a client that already
# waits for the answer would hang up before this node has the file.
_TAIL_BYTES = 32 * 1024 * 1024
_POLL_S = 0.01
_SILENT_S = 120.0  # an upload without news for this long has lost its edge
_READ_BYTES = 1024 * 1024
# A slower read of bytes that were just written has waited for a CPU. A stream would then delay the
# other writes, so it pauses if no request waits for it yet.
_IDLE_READ_S = 0.005
_PAUSE_PER_DELAY = 20
_PAUSE_S_MAX = 0.5
_UPLOAD_NAME = re.compile(r"upload-(?:[0-9]+-)?[0-9a-f]{32}\.tmp")


@dataclasses.dataclass(eq=False, repr=False)
class UploadCopies:
    """Replicates uploads to a majority of the voters. Runs in the core's event loop."""

    driver: ProposalDriver
    sender: PackSender
    receiver: PackReceiver
    files: FileThreads
    layouts: Mapping[int, GroupLayout]

    def __post_init__(self) -> None:
        self._uploads: dict[str, _Upload] = {}
        # A client that loses its connection uploads again. That upload joins these copies.
        self._finishing: dict[tuple[int, bytes], Copies] = {}

    async def close(self) -> None:
        """Cancels the streams of all uploads in progress."""
        streams = [c.task for one in self._uploads.values() for c in one.copies.running.values()]
        for name in list(self._uploads):
            self._end(name)
        await asyncio.gather(*streams, return_exceptions=True)

    async def replicate_files(self, request: core_pb2.ReplicateLfsFilesRequest) -> None:
        """Stores small LFS files here and on a majority, concurrently. Raises QuorepoError."""
        files = peer_pb2.StageLfsFilesRequest(group=request.group, files=request.files)
        copy = functools.partial(self.sender.stage_lfs_files, request=files)
        copies = self.driver.copies(request.group, "LFS file", copy)
        elsewhere = asyncio.ensure_future(self.driver.replicate(copies, request.timeout_ms / 1000))
        try:
            await self.receiver.keep_lfs_files(files)
            await elsewhere
        finally:
            elsewhere.cancel()
            await asyncio.gather(elsewhere, return_exceptions=True)

    async def replicate_upload(self, request: core_pb2.ReplicateUploadRequest) -> None:
        """Streams a large LFS file or pack to the peers while it is still being uploaded.

        For an LFS file, returns when a majority is close behind the bytes received so far, or holds
        the complete file. A pack waits for nobody before `replicate_pack`. Raises QuorepoError.
        """
        name, readable = request.upload, request.readable_bytes
        if not _UPLOAD_NAME.fullmatch(name):
            raise InvalidArgument(f"{name!a} is not the name of an upload")
        if request.abandoned:
            self._end(name)
            return
        if not request.HasField("file"):
            self._offer(name, peer_pb2.PackHeader(group=request.group), readable).copies.update()
            return

        timeout_s = request.timeout_ms / 1000
        header = pack_header(request.group, lfs_need("", request.file))
        if readable >= request.file.size:
            await self._finish(name, header, timeout_s)
        elif name in self._uploads or (header.group, header.digest) not in self._finishing:
            await self._offer(name, header, readable).caught_up(time.monotonic() + timeout_s)

    async def replicate_pack(self, header: peer_pb2.PackHeader, timeout_s: float) -> Sequence[str]:
        """Copies a checked pack to a majority, and continues the streams of the upload that it was
        made of. Returns and raises as `ProposalDriver.replicate_pack`."""
        path, _ = self.layouts[header.group].quarantine_paths(header.digest)
        for name, upload in self._uploads.items():
            if upload.has_become(path):
                del self._uploads[name]
                upload.idle_timer.cancel()
                upload.name_pack(header)
                return await self.driver.replicate(upload.copies, timeout_s)
        return await self.driver.replicate(self.driver.copies_of(header, "pack"), timeout_s)

    def _offer(self, name: str, header: peer_pb2.PackHeader, readable: int) -> _Upload:
        upload = self._uploads.get(name) or self._begin(name, header)
        upload.offer(readable)
        upload.idle_timer.cancel()
        upload.idle_timer = asyncio.get_running_loop().call_later(_SILENT_S, self._end, name)
        return upload

    def _begin(self, name: str, header: peer_pb2.PackHeader) -> _Upload:
        is_pack = not header.digest
        idle_timer = asyncio.get_running_loop().call_later(_SILENT_S, self._end, name)
        copies = self.driver.copies_of(header, "pack" if is_pack else "LFS file")
        copies.size_bytes = header.pack_bytes or sys.maxsize
        upload = self._uploads[name] = _Upload(header, self.sender, self.files, copies, idle_timer)
        for replica in copies.status().configuration.replicas:
            is_missing = replica.stores_packs and replica.replica_id not in copies.holders
            if is_missing and (replica.votes or is_pack):
                upload.stream_to(replica, self.layouts[header.group].quarantine / name)
        return upload

    async def _finish(self, name: str, header: peer_pb2.PackHeader, timeout_s: float) -> None:
        """Waits until a majority has the whole file. Slower streams continue in the background."""
        await self.receiver.adopt(header)
        key = header.group, header.digest
        if (upload := self._uploads.get(name)) is None:  # repeated, or this core has just started
            copies = self._finishing.get(key) or self.driver.copies_of(header, "LFS file")
        else:
            upload.check_majority()
            del self._uploads[name]
            upload.idle_timer.cancel()
            upload.offer(header.pack_bytes)
            copies = upload.copies
        self._finishing[key] = copies
        try:
            await self.driver.replicate(copies, timeout_s)
        finally:
            self._finishing.pop(key, None)

    def _end(self, name: str) -> None:
        if (upload := self._uploads.pop(name, None)) is not None:
            upload.idle_timer.cancel()
            for stream in upload.copies.running.values():
                stream.task.cancel()


@dataclasses.dataclass(eq=False, repr=False)
class _Upload:
    """An LFS file or pack that the edge is still writing, and its streams to the peers.

    A pack's header is empty until `name_pack`.
    """

    header: peer_pb2.PackHeader
    sender: PackSender
    files: FileThreads
    copies: Copies
    idle_timer: asyncio.TimerHandle

    def __post_init__(self) -> None:
        self._is_pack = not self.header.digest
        self._identity: os.stat_result | None = None  # of the file, once a stream reads it
        self._readable = 0
        self._grew = asyncio.Event()
        self._named: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def stream_to(self, replica: log_pb2.Replica, path: Path) -> None:
        """Opens the file immediately, because the edge renames it at the end."""
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise Unavailable(f"the upload cannot be read here: {error.strerror}") from error
        self._identity = os.fstat(descriptor)

        def ended(_: object) -> None:
            # The last close of an abandoned upload frees its gigabytes, which takes seconds.
            asyncio.get_running_loop().run_in_executor(None, os.close, descriptor)

        self.copies.start(replica, functools.partial(self._stream, descriptor))
        self.copies.running[replica.replica_id].task.add_done_callback(ended)

    def offer(self, readable: int) -> None:
        """Notifies the streams that the file's first `readable` bytes can be sent."""
        self._readable = max(self._readable, readable)
        self._grew.set()
        self._grew.clear()

    def has_become(self, pack: Path) -> bool:
        """Returns whether the check has renamed this upload to `pack`."""
        with contextlib.suppress(OSError):  # the copy reports it
            if self._is_pack and self._identity is not None:
                return os.path.samestat(self._identity, pack.stat())
        return False

    def name_pack(self, header: peer_pb2.PackHeader) -> None:
        """Makes the streams, and all later copies, continue with the checked pack."""
        self.header.CopyFrom(header)
        self.copies.size_bytes = header.pack_bytes
        self._named.set_result(None)
        self.offer(0)

    async def caught_up(self, deadline: float) -> None:
        """Waits until the streams of a majority, and the leader's, are close behind the upload."""
        copies = self.copies
        while True:
            self.check_majority()
            close = copies.expected_holders(self._is_close)
            leader_lags = copies.status().leader in copies.running.keys() - close
            if (copies.is_majority(close) and not leader_lags) or time.monotonic() >= deadline:
                return
            await asyncio.sleep(_POLL_S)

    def check_majority(self) -> None:
        """Raises Unavailable if too few streams are left, before the client has sent gigabytes."""
        self.copies.update()
        if not self.copies.is_majority(self.copies.expected_holders()):
            causes = self.copies.causes()
            raise Unavailable(f"no majority takes the LFS file ({causes})", unchanged=True)

    def _is_close(self, stream: Progress) -> bool:
        is_tail = self.header.pack_bytes - self._readable < _TAIL_BYTES
        return is_tail or self._readable - stream.sent_bytes <= _LEAD_BYTES_MAX

    def _is_grown(self) -> bool:
        return self._readable == self.header.pack_bytes

    async def _stream(self, descriptor: int, peer: PeerAddress, progress: Progress) -> None:
        batches = self._read(descriptor)
        try:
            await self.sender.stream(peer, self.header, batches, progress, self._is_grown)
        except QuorepoError as error:
            log.info(
                "could not stream an upload to a peer",
                extra=fields(peer=peer.node, error=str(error)),
            )
            raise

    async def _read(self, descriptor: int) -> AsyncIterator[bytes]:
        """Yields all of an LFS file, or the start of a pack until that has a name."""
        sent = 0
        while not self.header.digest if self._is_pack else sent < self.header.pack_bytes:
            if self._readable <= sent:
                await self._grew.wait()
                continue
            size = min(self._readable - sent, _READ_BYTES)
            due_at = time.monotonic() + _IDLE_READ_S
            batch = await self.files.read(os.pread, descriptor, size, sent)
            pause_s = min(_PAUSE_S_MAX, _PAUSE_PER_DELAY * (time.monotonic() - due_at))
            if not batch:
                raise Unavailable("the upload became shorter while it was read")
            yield batch
            sent += len(batch)
            if self._is_pack and pause_s > 0:
                await asyncio.wait([self._named], timeout=pause_s)

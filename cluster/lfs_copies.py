"""Replicates the LFS files that this node's edge receives to a majority of the voters.

Small files travel together in one call. A large file is read while the edge still writes it, and is
streamed to the other voters. Afterwards the file is copied like a pack to the replicas that lack
it. Must not know which repository gets a file.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from pathlib import Path

from quorepo.cluster.packs.exchange import PackExchange
from quorepo.cluster.packs.gate import lfs_need, pack_header
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.proposals import ProposalDriver
from quorepo.internal.v1 import core_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import InvalidArgument, QuorepoError, Unavailable
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_LEAD_BYTES_MAX = 16 * 1024 * 1024  # by which an upload may be ahead of its slowest stream
_STALLED_S = 5.0  # a voter that takes nothing for this long loses its stream, if others suffice
_SILENT_S = 120.0  # an upload without news for this long has lost its edge
_READ_BYTES = 1024 * 1024
_UPLOAD_NAME = re.compile(r"upload-(?:[0-9]+-)?[0-9a-f]{32}\.tmp")


class LfsCopies:
    """Replicates uploaded LFS files to a majority of the voters. Runs in the core's event loop."""

    def __init__(
        self, driver: ProposalDriver, packs: PackExchange, layouts: Mapping[int, GroupLayout]
    ) -> None:
        self._driver = driver
        self._packs = packs
        self._layouts = layouts
        self._uploads: dict[str, _Upload] = {}

    async def close(self) -> None:
        """Ends the streams."""
        streams = [stream for one in self._uploads.values() for stream in one.streams.values()]
        for name in list(self._uploads):
            self._end(name)
        await asyncio.gather(*streams, return_exceptions=True)

    async def replicate_files(self, request: core_pb2.ReplicateLfsFilesRequest) -> None:
        """Stores small files here and on a majority, at the same time. Raises QuorepoError."""
        files = peer_pb2.StageLfsFilesRequest(group=request.group, files=request.files)
        copy = functools.partial(self._packs.stage_lfs_files, request=files)
        elsewhere = asyncio.ensure_future(
            self._driver.replicate(request.group, copy, request.timeout_ms / 1000, what="LFS file")
        )
        try:
            await self._packs.keep_lfs_files(files)
            await elsewhere
        finally:
            elsewhere.cancel()
            await asyncio.gather(elsewhere, return_exceptions=True)

    async def replicate_upload(self, request: core_pb2.ReplicateLfsUploadRequest) -> None:
        """Returns when the streams are close behind the readable bytes. If the whole file is
        readable, returns when a majority holds it. Raises QuorepoError."""
        name, readable = request.upload, request.readable_bytes
        if not _UPLOAD_NAME.fullmatch(name):
            raise InvalidArgument(f"{name!a} is not the name of an upload")
        if request.abandoned:
            self._end(name)
            return
        deadline = time.monotonic() + request.timeout_ms / 1000
        header = pack_header(request.group, lfs_need("", request.file))
        if readable < request.file.size:
            upload = self._uploads.get(name) or self._begin(name, header)
            upload.offer(readable)
            upload.idle_timer.cancel()
            upload.idle_timer = asyncio.get_running_loop().call_later(_SILENT_S, self._end, name)
            await upload.caught_up(readable - _LEAD_BYTES_MAX, deadline)
            upload.check_majority()
            return
        try:
            await self._packs.adopt(header)
            holders = await self._finish(name, readable, deadline)
        finally:
            self._end(name)
        copy = functools.partial(self._packs.stage, header=header)
        left_s = deadline - time.monotonic()
        await self._driver.replicate(request.group, copy, left_s, holders, what="LFS file")

    def _begin(self, name: str, header: peer_pb2.PackHeader) -> _Upload:
        idle_timer = asyncio.get_running_loop().call_later(_SILENT_S, self._end, name)
        path = self._layouts[header.group].quarantine / name
        is_majority = functools.partial(self._driver.is_majority, header.group)
        upload = self._uploads[name] = _Upload(path, self._packs, is_majority, idle_timer)
        for replica, peer in self._driver.other_voters(header.group).items():
            upload.stream_to(replica, peer, header)
        return upload

    async def _finish(self, name: str, size: int, deadline: float) -> list[str]:
        """The replicas whose streams reached the end. Waits for all that move, because a voter
        without the file would hold up its log."""
        upload = self._uploads.get(name)
        if upload is None:  # this core has started since the upload began
            return []
        upload.idle_timer.cancel()
        upload.offer(size)
        await upload.caught_up(size + 1, deadline)
        upload.check_majority()
        return upload.holders

    def _end(self, name: str) -> None:
        if (upload := self._uploads.pop(name, None)) is not None:
            upload.idle_timer.cancel()
            for stream in upload.streams.values():
                stream.cancel()


class _Upload:
    """An LFS file that the edge is still writing, and its streams to the other voters."""

    def __init__(
        self,
        path: Path,
        packs: PackExchange,
        is_majority: Callable[[Iterable[str]], bool],
        idle_timer: asyncio.TimerHandle,
    ) -> None:
        self._path = path
        self._packs = packs
        self._is_majority = is_majority
        self._failures: list[str] = []
        self._readable = 0
        self._sent: dict[str, int] = {}  # of the streams that run, by replica
        self._changed = asyncio.Event()
        self.idle_timer = idle_timer
        self.streams: dict[str, asyncio.Task[None]] = {}
        self.holders: list[str] = []

    def stream_to(self, replica: str, peer: PeerAddress, header: peer_pb2.PackHeader) -> None:
        """Opens the file at once, because the edge renames it at the end."""
        try:
            descriptor = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise Unavailable(f"the upload cannot be read here: {error.strerror}") from error

        def ended(_: object) -> None:
            # The last close of an abandoned upload frees its gigabytes, which takes seconds.
            asyncio.get_running_loop().run_in_executor(None, os.close, descriptor)
            self._sent.pop(replica, None)
            self._tell()

        self._sent[replica] = 0
        self.streams[replica] = asyncio.create_task(self._stream(replica, peer, header, descriptor))
        self.streams[replica].add_done_callback(ended)

    def offer(self, readable: int) -> None:
        """Tells the streams that the file's first `readable` bytes can be sent."""
        self._readable = max(self._readable, readable)
        self._tell()

    async def caught_up(self, position: int, deadline: float) -> None:
        """Waits until each stream has sent so many bytes, has ended, or has stalled."""
        while (left_s := deadline - time.monotonic()) > 0:
            before = dict(self._sent)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, _STALLED_S)):
                    while any(sent < position for sent in self._sent.values()):
                        await self._changed.wait()
                return
            stalled = {one for one, sent in self._sent.items() if sent == before[one] < position}
            if left_s >= _STALLED_S and self._is_majority({*self._sent, *self.holders} - stalled):
                for replica in stalled:
                    log.warning(
                        "stopped streaming an LFS file to a stalled voter",
                        extra=fields(peer=replica),
                    )
                    self.streams[replica].cancel()

    def check_majority(self) -> None:
        """Raises Unavailable if too few streams are left, before the client has sent gigabytes."""
        if not self._is_majority([*self._sent, *self.holders]):
            causes = "; ".join(self._failures)
            raise Unavailable(f"no majority takes the LFS file ({causes}); nothing was changed")

    def _tell(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _stream(
        self, replica: str, peer: PeerAddress, header: peer_pb2.PackHeader, descriptor: int
    ) -> None:
        try:
            await self._packs.stream(peer, header, self._read(replica, descriptor, header))
        except QuorepoError as error:
            log.info(
                "could not stream an LFS file to a peer",
                extra=fields(peer=replica, error=str(error)),
            )
            self._failures.append(f"{peer.node}: {error.message}")
        else:
            self.holders.append(replica)

    async def _read(
        self, replica: str, descriptor: int, header: peer_pb2.PackHeader
    ) -> AsyncIterator[bytes]:
        while (sent := self._sent[replica]) < header.pack_bytes:
            while self._readable <= sent:
                await self._changed.wait()
            size = min(self._readable - sent, _READ_BYTES)
            batch = await self._packs.read_file(os.pread, descriptor, size, sent)
            if not batch:
                raise Unavailable("the upload became shorter while it was read")
            yield batch
            self._sent[replica] = sent + len(batch)
            self._tell()

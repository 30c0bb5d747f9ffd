"""Stores an uploaded LFS file on a majority of the nodes, and then records it in the Raft log.

Small files that arrive together share their copies, their syncs and their entry. A large file goes
to the other voters while it arrives. It does not check who may upload.
"""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import hashlib
import time
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
)
from pathlib import Path
from typing import NamedTuple

from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import LfsWriter, check_content
from quorepo.storage.errors import NO_SPACE, QuorepoError, StorageFull, Unavailable
from quorepo.storage.failpoints import failpoint

_SMALL_BYTES_MAX = 512 * 1024  # such a file waits in memory for its copies
_CALL_BYTES_MAX = 4 * 1024 * 1024  # of small files; half of what a peer accepts in one message
_BATCH_BYTES = 2 * 1024 * 1024  # for each hop to a thread; an upload holds two batches
_BATCH_S_MAX = 5.0  # a slow upload must show the core that it continues
_COPY_TIMEOUT_S = 15.0  # without progress; git-lfs hangs up if it cannot send for 30 s
_ABANDON_TIMEOUT_S = 5.0
_GATHER_S_MAX = 0.05


class _Upload(NamedTuple):
    """A received LFS file that waits for its entry in the Raft log."""

    group: int
    command: log_pb2.Command
    content: core_pb2.LfsContent | None  # None: a large file, which a majority has already
    done: asyncio.Future[None]


class LfsUploads:
    """Copies uploaded LFS files to a majority of nodes, and then records them in the Raft log.

    Lives in the edge's event loop.
    """

    def __init__(
        self, core: Core, disk: DiskReserve, tasks: Tasks, clock: Clock, data_dir: Path
    ) -> None:
        self._core = core
        self._disk = disk
        self._tasks = tasks
        self._clock = clock
        self._data_dir = data_dir
        self._waiting: list[_Upload] = []
        self._rounds: asyncio.Task[None] | None = None
        self._gathered = asyncio.Event()
        self._expected = 0  # uploads in the next round
        self._round_s = 0.0  # that the last round took

    async def add(
        self,
        group: int,
        repository_id: str,
        oid: bytes,
        size: int,
        chunks: AsyncIterable[bytes],
        origin: Origin,
    ) -> None:
        """Copies a file to a majority of the nodes, and adds it to the repository. Repeating is
        harmless.

        Raises:
            WrongContent, StorageFull: no node keeps anything of the file.
            Unavailable, NotFound, Rejected: the repository did not get the file.
            OutcomeUnknown: the repository may have got the file.
        """
        self._disk.check_new(size)
        file = log_pb2.LfsFile(oid=oid, size=size)
        content = None
        if size <= _SMALL_BYTES_MAX:
            content = await _read_whole(file, chunks)
        else:
            await self._stream(group, file, chunks)
        command = self._command(repository_id, [file], origin)
        if (change := current_change()) is not None:
            change.is_proposed = True
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(_Upload(group, command, content, done))
        if len(self._waiting) >= self._expected:
            self._gathered.set()
        if self._rounds is None or self._rounds.done():
            self._rounds = self._tasks.spawn(self._run_rounds(), "add LFS files")
        await done

    async def add_stored(
        self, group: int, repository_id: str, files: Iterable[tuple[bytes, int]], origin: Origin
    ) -> None:
        """Adds files that this node already stores to a repository, by id and size. Raises as
        `add`.
        """
        named = [log_pb2.LfsFile(oid=oid, size=size) for oid, size in files]
        command = self._command(repository_id, named, origin)
        await self._core.propose(group, command, PROPOSE_TIMEOUT_S)

    def _command(
        self, repository_id: str, files: Iterable[log_pb2.LfsFile], origin: Origin
    ) -> log_pb2.Command:
        # Getting the files may take longer than the log remembers requests.
        now = dataclasses.replace(origin.another(), first_seen_ms=self._clock.now_ms())
        command = now.command()
        command.add_lfs_files.repository_id = repository_id
        command.add_lfs_files.files.extend(files)
        return command

    # ---- shared work

    async def _run_rounds(self) -> None:
        """Replicates and proposes the waiting uploads in batches, one round at a time.

        git-lfs keeps a fixed number of uploads under way, so the next files follow the answers at
        once. A round waits for as many as were there the last time, but not longer than it takes.
        """
        while self._waiting:
            if len(self._waiting) < self._expected:
                self._gathered.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(self._round_s, _GATHER_S_MAX)):
                        await self._gathered.wait()
            uploads, self._waiting = self._waiting, []
            began_s = time.monotonic()
            ready = [upload for upload in uploads if upload.content is None]
            for copied in await asyncio.gather(*map(self._copy, _by_call(uploads))):
                ready += copied
            await asyncio.gather(*map(self._propose, _by_entry(ready)))
            self._round_s = time.monotonic() - began_s
            self._expected = len(uploads) + len(self._waiting)

    async def _copy(self, uploads: Sequence[_Upload]) -> Sequence[_Upload]:
        """Replicates small files to a majority, and returns their uploads; empty on failure."""
        files = [upload.content for upload in uploads if upload.content is not None]
        request = core_pb2.ReplicateLfsFilesRequest(group=uploads[0].group, files=files)
        with _failing_together(uploads):
            await self._core.replicate_upload(request, _COPY_TIMEOUT_S)
            return uploads
        return ()

    async def _propose(self, uploads: Sequence[_Upload]) -> None:
        command = log_pb2.Command()
        for upload in uploads:
            command.MergeFrom(upload.command)  # appends the files; the last request id stays
        with _failing_together(uploads):
            failpoint("edge.lfs.before_entry")
            await self._core.propose(uploads[0].group, command, PROPOSE_TIMEOUT_S)
        for upload in uploads:
            if not upload.done.done():  # else it has failed, or its client has left
                upload.done.set_result(None)

    # ---- a large file

    async def _stream(
        self, group: int, file: log_pb2.LfsFile, chunks: AsyncIterable[bytes]
    ) -> None:
        """Writes the file here, and tells the core how far it may read. The core answers when a
        majority is close behind, which so sets the client's pace."""
        writer = LfsWriter(GroupLayout(self._data_dir, group), file.oid, file.size)
        news = functools.partial(
            core_pb2.ReplicateUploadRequest, group=group, upload=writer.temporary.name, file=file
        )
        written = 0

        async def write(batch: list[bytes]) -> None:
            nonlocal written
            await _on_disk(writer.write, batch)
            written += sum(map(len, batch))
            # The last byte waits for the check of the whole, or a peer could keep a refused file.
            readable = min(written, file.size - 1)
            await self._core.replicate_upload(news(readable_bytes=readable), _COPY_TIMEOUT_S)

        try:
            await write([])
            await self._overlapping(_batches(chunks), write)
            await _on_disk(writer.finish, [])
            await self._core.replicate_upload(news(readable_bytes=file.size), _COPY_TIMEOUT_S)
        except BaseException:
            self._tasks.spawn(self._abandon(writer, news(abandoned=True)), "abandon an upload")
            raise

    async def _overlapping(
        self, batches: AsyncIterator[list[bytes]], write: Callable[[list[bytes]], Awaitable[None]]
    ) -> None:
        """Writes one batch while the next arrives."""
        writing: asyncio.Future[None] | None = None
        try:
            async for batch in batches:
                if writing is not None:
                    await writing
                await self._disk.await_space(_BATCH_BYTES)
                writing = asyncio.ensure_future(write(batch))
            if writing is not None:
                await writing
        finally:
            if writing is not None:
                writing.cancel()
                writing.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _abandon(self, writer: LfsWriter, news: core_pb2.ReplicateUploadRequest) -> None:
        await asyncio.to_thread(writer.discard)
        with contextlib.suppress(QuorepoError):  # the core also ends the copies of a silent upload
            await self._core.replicate_upload(news, _ABANDON_TIMEOUT_S)


async def _read_whole(file: log_pb2.LfsFile, chunks: AsyncIterable[bytes]) -> core_pb2.LfsContent:
    content = bytearray()
    async for chunk in chunks:
        content += chunk
        if len(content) > file.size:
            break
    check_content(file.oid, file.size, hashlib.sha256(content).digest(), len(content))
    return core_pb2.LfsContent(oid=file.oid, content=bytes(content))


async def _batches(chunks: AsyncIterable[bytes]) -> AsyncIterator[list[bytes]]:
    batch: list[bytes] = []
    size, due_s = 0, time.monotonic() + _BATCH_S_MAX
    async for chunk in chunks:
        batch.append(chunk)
        size += len(chunk)
        if size >= _BATCH_BYTES or time.monotonic() > due_s:
            yield batch
            batch, size, due_s = [], 0, time.monotonic() + _BATCH_S_MAX
    if batch:
        yield batch


async def _on_disk(work: Callable[[list[bytes]], None], batch: list[bytes]) -> None:
    try:
        await asyncio.to_thread(work, batch)
    except OSError as error:
        if error.errno in NO_SPACE:
            raise StorageFull(f"no disk space for the LFS file: {error.strerror}") from error
        raise Unavailable(f"this node cannot write the LFS file: {error.strerror}") from error


def _by_call(uploads: Sequence[_Upload]) -> list[list[_Upload]]:
    """Splits the uploads of small files into batches that each fit one call to the core."""
    calls: list[list[_Upload]] = []
    size = 0
    for upload in uploads:
        if upload.content is not None:
            size += upload.content.ByteSize()
            if not calls or calls[-1][0].group != upload.group or size > _CALL_BYTES_MAX:
                calls.append([])
                size = upload.content.ByteSize()
            calls[-1].append(upload)
    return calls


def _by_entry(uploads: Sequence[_Upload]) -> Iterable[list[_Upload]]:
    """The uploads by repository and actor."""
    entries = collections.defaultdict(list)
    for upload in uploads:
        command = upload.command
        entries[upload.group, command.add_lfs_files.repository_id, command.actor].append(upload)
    return entries.values()


@contextlib.contextmanager
def _failing_together(uploads: Sequence[_Upload]) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - it belongs to those who wait
        for upload in uploads:
            if not upload.done.done():
                upload.done.set_exception(error)

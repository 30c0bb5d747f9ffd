"""Takes an LFS file in: to a majority of the disks, then into the log, then the answer.

Small files that arrive together share their copies, their syncs and their entry. A large file goes
to the other voters while it arrives. Must not know where the bytes come from, nor who may upload.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import functools
import hashlib
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.shared_rounds import Rounds
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import LfsWriter, check_content
from quorepo.storage.errors import NO_ROOM, OutcomeUnknown, QuorepoError, StorageFull, Unavailable
from quorepo.storage.failpoints import failpoint

SMALL_BYTES_MAX = 512 * 1024  # such a file waits in memory for its copies
_CALL_BYTES_MAX = 4 * 1024 * 1024  # of small files; half of what a peer accepts in one message
_BATCH_BYTES = 2 * 1024 * 1024  # for each hop to a thread; an upload holds two batches
_BATCH_S_MAX = 5.0  # a slow upload must show the core that it goes on
_COPY_TIMEOUT_S = 15.0  # with the entry's timeout, below the 30 s after which git-lfs gives up
_FINISH_TIMEOUT_S = 60.0  # for the streams to end, and for a copy to a leader that had none
_ANSWER_MARGIN_S = 5.0

_Item = TypeVar("_Item")
_Failure = QuorepoError | None
_Small = tuple[int, core_pb2.LfsContent]  # with its group
_Addition = tuple[int, log_pb2.Command]


class LfsUploads:
    """Lives in the edge's event loop."""

    def __init__(
        self, core: Core, disk: DiskReserve, tasks: Tasks, clock: Clock, data_dir: Path
    ) -> None:
        self._core = core
        self._disk = disk
        self._tasks = tasks
        self._clock = clock
        self._data_dir = data_dir
        self._copies: Rounds[_Small, _Failure] = Rounds(self._copy_together)
        self._entries: Rounds[_Addition, _Failure] = Rounds(self._propose_together)

    async def add(
        self,
        group: int,
        repository_id: str,
        oid: bytes,
        size: int,
        chunks: AsyncIterable[bytes],
        origin: Origin,
    ) -> None:
        """Returns once the repository has the file, on a majority. Repeating is harmless.

        Raises:
            WrongContent, StorageFull, MembersTooOld: no node keeps anything of the file.
            Unavailable, NotFound, Rejected: the repository did not get the file.
            OutcomeUnknown: the repository may have got the file.
        """
        self._disk.check_new(size)
        file = log_pb2.LfsFile(oid=oid, size=size)
        if size <= SMALL_BYTES_MAX:
            content = await _read_whole(file, chunks)
            await _take_part(self._copies, (group, content), _COPY_TIMEOUT_S, Unavailable)
        else:
            await self._stream(group, file, chunks)
        failpoint("edge.lfs.before_entry")
        # An upload may take longer than the log remembers requests.
        now = dataclasses.replace(origin.another(), first_seen_ms=self._clock.now_ms())
        command = now.command()
        command.add_lfs_files.repository_id = repository_id
        command.add_lfs_files.files.append(file)
        if (change := current_change()) is not None:
            change.is_proposed = True
        await _take_part(self._entries, (group, command), PROPOSE_TIMEOUT_S, OutcomeUnknown)

    # ---- shared work

    async def _copy_together(self, files: Sequence[_Small], _: float) -> list[_Failure]:
        calls: list[core_pb2.ReplicateLfsFilesRequest] = []
        places, size = [], 0
        for group, file in files:
            size += len(file.content)
            if not calls or calls[-1].group != group or size > _CALL_BYTES_MAX:
                calls.append(core_pb2.ReplicateLfsFilesRequest(group=group))
                size = len(file.content)
            calls[-1].files.append(file)
            places.append(len(calls) - 1)
        failures = await asyncio.gather(
            *(_failure_of(self._core.replicate_lfs(call, _COPY_TIMEOUT_S)) for call in calls)
        )
        return [failures[place] for place in places]

    async def _propose_together(self, additions: Sequence[_Addition], _: float) -> list[_Failure]:
        """Makes one entry for each repository and actor."""
        keys = [(group, one.add_lfs_files.repository_id, one.actor) for group, one in additions]
        commands = collections.defaultdict[tuple[int, str, str], log_pb2.Command](log_pb2.Command)
        for key, (_group, command) in zip(keys, additions, strict=True):
            commands[key].MergeFrom(command)  # appends the files; the last request id stays
        failures = await asyncio.gather(
            *(
                _failure_of(self._core.propose(key[0], command, PROPOSE_TIMEOUT_S))
                for key, command in commands.items()
            )
        )
        by_key = dict(zip(commands, failures, strict=True))
        return [by_key[key] for key in keys]

    # ---- a large file

    async def _stream(
        self, group: int, file: log_pb2.LfsFile, chunks: AsyncIterable[bytes]
    ) -> None:
        """Writes the file here, and tells the core how far it may read. The core answers when the
        voters are close behind, so they set the client's pace."""
        writer = LfsWriter(GroupLayout(self._data_dir, group), file.oid, file.size)
        news = functools.partial(
            core_pb2.ReplicateLfsUploadRequest, group=group, upload=writer.temporary.name, file=file
        )
        written = 0

        async def write(batch: list[bytes]) -> None:
            nonlocal written
            await _on_disk(writer.write, batch)
            written += sum(map(len, batch))
            # The last byte waits for the check of the whole, or a peer could keep a refused file.
            readable = min(written, file.size - 1)
            await self._core.replicate_lfs(news(readable_bytes=readable), _COPY_TIMEOUT_S)

        try:
            await write([])
            await self._overlapping(_batches(chunks), write)
            await _on_disk(writer.finish, [])
            await self._core.replicate_lfs(news(readable_bytes=file.size), _FINISH_TIMEOUT_S)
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
                self._disk.check_new(_BATCH_BYTES)
                writing = asyncio.ensure_future(write(batch))
            if writing is not None:
                await writing
        finally:
            if writing is not None:
                writing.cancel()
                writing.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _abandon(self, writer: LfsWriter, news: core_pb2.ReplicateLfsUploadRequest) -> None:
        await asyncio.to_thread(writer.discard)
        with contextlib.suppress(QuorepoError):  # the core also ends the copies of a silent upload
            await self._core.replicate_lfs(news, _ANSWER_MARGIN_S)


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
        if error.errno in NO_ROOM:
            raise StorageFull(f"no room for the LFS file: {error.strerror}") from error
        raise Unavailable(f"this node cannot write the LFS file: {error.strerror}") from error


async def _take_part(
    rounds: Rounds[_Item, _Failure], item: _Item, timeout_s: float, late: type[QuorepoError]
) -> None:
    """The calls of a round end by their own timeout; the caller may wait for the round before."""
    try:
        failure = await rounds.ask(item, 2 * (timeout_s + _ANSWER_MARGIN_S))
    except TimeoutError:
        failure = late("this node's core did not answer in time", next_step="upload it again")
    if failure is not None:
        raise failure


async def _failure_of(call: Awaitable[object]) -> _Failure:
    try:
        await call
    except QuorepoError as error:
        return error
    return None

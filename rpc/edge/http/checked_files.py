"""Verifies blobs and LFS files before a plain download, because curl and wget check nothing.

A file is hashed before its first byte is sent. That check keeps a CRC-32 of each block, and every
download compares a block with it before sending the block. The checksums describe the content and
not the copy on disk, so later damage, a merge of packs or a load from the tier cannot make them
wrong. What a client has received is therefore always right, and it can resume on any node.
"""

import array
import asyncio
import contextlib
import dataclasses
import hashlib
from collections.abc import AsyncGenerator, Hashable
from concurrent.futures import ThreadPoolExecutor

from quorepo.rpc.edge.lfs.content import OpenFile
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.blob_chunks import BlobChunks
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.phases import Phase
from quorepo.storage.caches import BytesCache
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedPack
from quorepo.storage.history.archives.archive_lfs import damaged_lfs_file
from quorepo.storage.history.diff.charsets import charset_of
from quorepo.storage.objectformat import Hash
from quorepo.storage.packs.fast_zlib import zlib
from quorepo.storage.packs.pack_set import last_repair_ns

_BLOCK_BYTES = 256 * 1024
_BLOCKS_PER_STEP = 4  # in one turn of a thread
_KEPT_BYTES = 8 * 1024 * 1024  # a GiB of content takes 16 KiB
# Not the loop's own threads: pushes need those, however many files are being checked.
_threads = ThreadPoolExecutor(4, "check")


@dataclasses.dataclass(frozen=True, slots=True)
class RawLfsFile:
    """An open LFS file to download, whose content is not yet verified against its id."""

    repository: str  # its path; a check that others shared would tell what they have stored
    layout: GroupLayout
    oid: bytes
    size: int
    file: OpenFile

    @classmethod
    def of(cls, repository: str, file: OpenFile) -> RawLfsFile:
        """Wraps an open LFS file of the repository at a path."""
        return cls(repository, file.layout, file.oid, file.size, file)

    def new_hash(self) -> Hash:
        """Returns a hash object that gives the file's id once it is fed the content."""
        return hashlib.sha256()

    def chunks(self, start: int) -> AsyncGenerator[bytes]:
        """Yields the content from an offset on. Raises DamagedPack."""
        return self.file.pieces(start)

    async def report_damage(self) -> DamagedPack:
        """Reports the file as damaged, so that it is repaired, and returns the error to raise."""
        return damaged_lfs_file(self.layout, self.oid)


@dataclasses.dataclass(frozen=True, slots=True)
class RawObject:
    """A blob or commit to download, whose content is not yet verified against its id.

    Its reader must hold `BlobChunks.slot`.
    """

    view: RepositoryView
    oid: bytes
    size: int
    type_name: bytes
    blob_chunks: BlobChunks
    states: States

    @property
    def repository(self) -> str:
        """The id of the repository that contains the object."""
        return self.view.repository_id

    @property
    def layout(self) -> GroupLayout:
        """The paths of the storage group's files on this node, among which is the object's pack."""
        return self.view.layout

    def new_hash(self) -> Hash:
        """Returns a hash object that gives the object's id once it is fed the content."""
        return self.view.object_format.new_hash(b"%s %d\0" % (self.type_name, self.size))

    async def chunks(self, start: int) -> AsyncGenerator[bytes]:
        """Yields the content from an offset on. Raises DamagedPack."""
        whole = self.blob_chunks.read(self.view, self.oid, self.size)
        async with contextlib.aclosing(whole):
            async for chunk in whole:  # a zlib stream can only be read from its start
                if start < len(chunk):
                    yield chunk[start:]
                start = max(0, start - len(chunk))

    async def report_damage(self) -> DamagedPack:
        """Reports the pack as damaged, so that it is repaired, and returns the error to raise."""
        pack, offset = await self.states.in_thread(lambda: self.view.packs.located(self.oid))
        return pack.damaged(offset, f"the entry is not object {self.oid.hex()}")


RawFile = RawLfsFile | RawObject


class _Check:
    """One pass over a file, which the requests that wait for it advance in turn.

    It keeps its progress when a client leaves. So no work runs without a request and its slots, and
    a client that times out on a huge file gets it after some retries.
    """

    def __init__(self, file: RawFile) -> None:
        self.checksums = array.array("I")  # of the blocks hashed so far
        self.charset: str | None = None
        self.is_complete = False
        self.has_met_damage = False
        self._digest = file.new_hash()
        self._turn = asyncio.Lock()

    async def complete(self, file: RawFile) -> None:
        """Returns once the whole content has matched its id. Raises as `file.chunks` does."""
        async with self._turn:
            if self.is_complete:
                return
            if not self.has_met_damage:
                await self._hash_rest(file)

            self.is_complete = not self.has_met_damage and self._digest.digest() == file.oid
            if not self.is_complete:
                raise await file.report_damage()

    async def _hash_rest(self, file: RawFile) -> None:
        step: list[bytes] = []
        async with contextlib.aclosing(_blocks(file, len(self.checksums))) as blocks:
            async for block in blocks:
                step.append(block)
                if len(step) == _BLOCKS_PER_STEP:
                    await self._add(step)
                    step = []
        if step:
            await self._add(step)

    async def _add(self, blocks: list[bytes]) -> None:
        if not self.checksums:
            self.charset = charset_of(blocks[0], is_whole=False)

        # The thread gets a copy, because it outlives a cancelled request.
        digest, loop = self._digest.copy(), asyncio.get_running_loop()
        self.checksums.extend(await loop.run_in_executor(_threads, _hashed, digest, blocks))
        self._digest = digest


@dataclasses.dataclass(frozen=True, slots=True)
class VerifiedRange:
    """The requested bytes of a verified file, and the charset detected at the file's start."""

    charset: str | None
    pieces: AsyncGenerator[bytes]  # raises DamagedPack in place of a damaged piece


class CheckedFiles:
    """Verifies files against their ids before a download, and caches checksums of their blocks.

    Lives in the event loop.
    """

    def __init__(self, memory: MemoryCaches) -> None:
        self._checks: BytesCache[Hashable, _Check] = BytesCache(memory.limit(_KEPT_BYTES))
        memory.on_erasure(self._checks.clear)

    async def read(self, file: RawFile, part: range) -> VerifiedRange:
        """Verifies the whole file against its id, and then returns the requested byte range.

        Raises as `file.chunks` does.
        """
        if file.size <= _BLOCK_BYTES:  # to hash it costs less than to remember it
            content = await _checked_whole(file)
            return VerifiedRange(
                charset_of(content, is_whole=True), _one(content[part.start : part.stop])
            )

        check = self._check_of(file)
        try:
            with Phase("verify"):
                await check.complete(file)
        except DamagedPack:
            check.has_met_damage = True
            raise
        return VerifiedRange(check.charset, _compared(file, check, part))

    def _check_of(self, file: RawFile) -> _Check:
        # After a repair, an unfinished check may have hashed bytes of the damaged copy.
        key = file.repository, file.oid, file.size, last_repair_ns(file.layout)
        check = self._checks.get(key)
        if check is None or check.has_met_damage:
            check = _Check(file)
            self._checks.keep(key, check, file.size // _BLOCK_BYTES * check.checksums.itemsize)
        return check


async def unchecked_charset(file: RawFile) -> str | None:
    """Detects a file's charset without verifying the file, for a response without a body."""
    async with contextlib.aclosing(_blocks(file, 0)) as blocks:
        start = await anext(blocks, b"")
    return charset_of(start, is_whole=len(start) == file.size)


async def _checked_whole(file: RawFile) -> bytes:
    content = b"".join([chunk async for chunk in file.chunks(0)])
    digest = file.new_hash()
    digest.update(content)
    if digest.digest() != file.oid:
        raise await file.report_damage()
    return content


async def _one(piece: bytes) -> AsyncGenerator[bytes]:
    yield piece


async def _compared(file: RawFile, check: _Check, part: range) -> AsyncGenerator[bytes]:
    """Yields a part of a file, each piece only if its block still has its checksum."""
    number = part.start // _BLOCK_BYTES
    try:
        async with contextlib.aclosing(_blocks(file, number)) as blocks:
            async for block in blocks:
                if zlib.crc32(block) != check.checksums[number]:
                    raise await file.report_damage()

                offset = number * _BLOCK_BYTES
                yield block[max(0, part.start - offset) : part.stop - offset]
                number += 1
                # At the file's end the reader stops by itself, which cancels no worker's job.
                if part.stop <= number * _BLOCK_BYTES < file.size:
                    return
    except DamagedPack:
        check.has_met_damage = True
        raise


async def _blocks(file: RawFile, first: int) -> AsyncGenerator[bytes]:
    """Yields a file's blocks from number `first` on. A chunk that is one block is not copied."""
    held = b""
    async with contextlib.aclosing(file.chunks(first * _BLOCK_BYTES)) as chunks:
        async for chunk in chunks:
            held += chunk
            while len(held) >= _BLOCK_BYTES:
                yield held[:_BLOCK_BYTES]
                held = held[_BLOCK_BYTES:]
    if held:
        yield held


def _hashed(digest: Hash, blocks: list[bytes]) -> list[int]:
    """Feeds the blocks to the digest, and returns the CRC-32 of each."""
    for block in blocks:
        digest.update(block)
    return [zlib.crc32(block) for block in blocks]

"""Identifies an LFS file, and reads it from this node's disk."""

import asyncio
import errno
import os
import re
import threading
from collections.abc import AsyncGenerator, AsyncIterator
from typing import NamedTuple

from quorepo.rpc.edge.reads.used_files import CheckQueue
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import WrongContent, lfs_name
from quorepo.storage.disk.unreadable_packs import note_unreadable
from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.tables.file_check import StoredFile

_OID = re.compile(r"[0-9a-f]{64}")
_SIZE_MAX = 2**63 - 1
_PIECE_BYTES = 256 * 1024
_SENT_BYTES_MAX = 16 * 1024 * 1024  # by one call, which holds a thread


def checked_oid(text: str) -> bytes:
    """Parses and validates an LFS file's hex id. Raises WrongContent."""
    if not _OID.fullmatch(text):
        raise WrongContent(f"{text[:80]!a} is not an LFS id (64 lowercase hex digits)")
    return bytes.fromhex(text)


class LfsFile(NamedTuple):
    """The id and size of an LFS file, as in its pointer."""

    oid: bytes  # the SHA-256 of the content
    size: int

    @classmethod
    def checked(cls, oid: str, size: int) -> LfsFile:
        """Validates the id and size that a client sent, and returns them as an `LfsFile`. Raises
        WrongContent.
        """
        if not 0 <= size <= _SIZE_MAX:
            raise WrongContent("the size of an LFS file must be between 0 and 2^63 - 1")
        return cls(checked_oid(oid), size)

    def wrong_size_error(self, size: int) -> WrongContent:
        """Returns the error for content whose actual `size` differs from this file's."""
        return WrongContent(f"LFS file {self.oid.hex()} has {size} bytes, not {self.size}")


class OpenFile:
    """A stored LFS file that is open for reading.

    It stays readable until `close`, even if a prune removes it meanwhile.
    """

    def __init__(self, layout: GroupLayout, oid: bytes, size: int) -> None:
        """Blocks. Raises DamagedPack if the file is gone or has another size."""
        self.layout, self.oid, self.size = layout, oid, size
        self.held: bytes | None = None  # a small file is read whole, and closed
        # A thread may outlive a cancelled reader, and must not meet a descriptor that was reused.
        self._lock = threading.Lock()
        try:
            self._file = open(layout.lfs_path(oid), "rb", buffering=0)  # noqa: SIM115
        except FileNotFoundError as error:
            raise self._lost() from error
        if os.fstat(self._file.fileno()).st_size != size:
            self._file.close()
            raise self._lost()
        if size <= _PIECE_BYTES:
            with self._file:
                self.held = self._read(0, size)

    def close(self) -> None:
        """Closes the file, after any read that is under way."""
        with self._lock:
            self._file.close()

    def note_use(self, queue: CheckQueue) -> None:
        """Queues a background check of the file's hash, because the server does not hash it during
        a download.
        """
        layout, oid, size = self.layout, self.oid, self.size
        name = lfs_name(oid)
        queue.note(name, layout, size, lambda: [StoredFile(layout.lfs_path(oid), size, oid, name)])

    async def pieces(self, start: int = 0, end: int | None = None) -> AsyncGenerator[bytes]:
        """Yields the bytes from `start` to before `end`. Raises DamagedPack."""
        async for buffer in self.buffers(start, end):
            yield bytes(buffer)

    async def buffers(
        self, start: int = 0, end: int | None = None
    ) -> AsyncIterator[bytes | bytearray]:
        """Yields the LFS file's bytes from `start` to before `end`, without converting bytearrays
        to bytes, which saves a copy. The caller may keep each buffer.
        """
        end = self.size if end is None else min(end, self.size)
        for offset in range(start, end, _PIECE_BYTES):
            count = min(_PIECE_BYTES, end - offset)
            if self.held is not None:
                yield self.held[start:end]
            elif piece := self._read_cached(offset, count):
                yield piece
                await asyncio.sleep(0)  # or a fast client would keep the event loop to itself
            else:
                yield await asyncio.to_thread(self._read, offset, count)

    async def send_to(self, connection: int, start: int, end: int) -> int:
        """Sends as much of the LFS file's bytes from `start` to `end` as the non-blocking socket
        `connection` accepts, and returns their count. Close the file before the socket. Raises
        DamagedPack, ConnectionError.
        """
        return await asyncio.to_thread(self._send, connection, start, end)

    def _read_cached(self, offset: int, count: int) -> bytearray | None:
        """Returns the bytes if all are in the page cache; a thread costs more than their copy."""
        if not hasattr(os, "RWF_NOWAIT"):  # a Python built for an old C library
            return None
        piece = bytearray(count)
        try:
            found = os.preadv(self._file.fileno(), [piece], offset, os.RWF_NOWAIT)
        except OSError:  # not cached, or unsupported by the file system; `_read` reports damage
            return None
        return piece if found == count else None

    def _read(self, offset: int, count: int) -> bytes:
        try:
            with self._lock:
                piece = os.pread(self._file.fileno(), count, offset)
        except OSError as error:
            raise self._lost() from error
        if len(piece) < count:
            raise self._lost()
        return piece

    def _send(self, connection: int, start: int, end: int) -> int:
        with self._lock:
            try:
                count = min(_SENT_BYTES_MAX, end - start)
                sent = os.sendfile(connection, self._file.fileno(), start, count)
            except BlockingIOError:
                return 0
            except OSError as error:
                if error.errno == errno.EIO:
                    raise self._lost() from error
                raise ConnectionResetError(error.strerror) from error
        if not sent:
            raise self._lost()
        return sent

    def _lost(self) -> DamagedPack:
        """Reports the file as unreadable, so that the scrub fetches it from another node, and
        returns the error to raise.
        """
        note_unreadable(self.layout, lfs_name(self.oid))
        return DamagedPack(
            f"this node's copy of LFS file {self.oid.hex()} is lost or damaged",
            next_step="try again in a minute, or use another node",
        )

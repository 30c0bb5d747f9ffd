"""One LFS file: its name, and its bytes on this node's disk. Must not know repositories."""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

from quorepo.storage.errors import DamagedPack, InvalidArgument

_OID = re.compile(r"[0-9a-f]{64}")
_SIZE_MAX = 2**63 - 1
_PIECE_BYTES = 256 * 1024
_SENT_BYTES_MAX = 16 * 1024 * 1024  # by one call, which holds a thread


class WrongContent(InvalidArgument):
    """An id or a size is malformed, or the bytes do not have it."""

    http_status = 422  # git-lfs does not send the file again


def checked_oid(text: str) -> bytes:
    """The id of a file. Raises WrongContent."""
    if not _OID.fullmatch(text):
        raise WrongContent(f"{text[:80]!a} is no LFS id, which has 64 lowercase hex digits")
    return bytes.fromhex(text)


class LfsFile(NamedTuple):
    """A file as its pointer names it."""

    oid: bytes  # the SHA-256 of the content
    size: int

    @classmethod
    def checked(cls, oid: str, size: int) -> LfsFile:
        """The file that a client names. Raises WrongContent."""
        if not 0 <= size <= _SIZE_MAX:
            raise WrongContent("the size of an LFS file is a number from 0 on")
        return cls(checked_oid(oid), size)

    def other_size(self, size: int) -> WrongContent:
        """The error for content of another size."""
        return WrongContent(f"LFS file {self.oid.hex()} has {size} bytes, not {self.size}")


class OpenFile:
    """A stored file. It stays readable until `close`, even if a prune removes it meanwhile."""

    def __init__(self, path: Path, size: int) -> None:
        """Blocks. Raises DamagedPack if the file is gone or has another size."""
        self.size = size
        self.held: bytes | None = None  # a small file is read at once, and closed
        # A thread may outlive a cancelled reader, and must not meet a descriptor that was reused.
        self._lock = threading.Lock()
        try:
            self._file = open(path, "rb", buffering=0)  # noqa: SIM115
        except FileNotFoundError as error:
            raise _lost() from error
        if os.fstat(self._file.fileno()).st_size != size:
            self._file.close()
            raise _lost()
        if size <= _PIECE_BYTES:
            with self._file:
                self.held = self._read(0, size)

    def close(self) -> None:
        """Waits for a read that is under way."""
        with self._lock:
            self._file.close()

    async def pieces(self, start: int = 0, end: int | None = None) -> AsyncIterator[bytes]:
        """The bytes from `start` to before `end`. Raises DamagedPack."""
        end = self.size if end is None else min(end, self.size)
        for offset in range(start, end, _PIECE_BYTES):
            if self.held is not None:
                yield self.held[start:end]
            else:
                yield await asyncio.to_thread(self._read, offset, min(_PIECE_BYTES, end - offset))

    async def send_to(self, connection: int, start: int, end: int) -> int:
        """Sends as many of these bytes as a non-blocking socket takes, and returns their count.
        Close the file before the socket. Raises DamagedPack, OSError."""
        return await asyncio.to_thread(self._send, connection, start, end)

    def _read(self, offset: int, count: int) -> bytes:
        with self._lock:
            piece = os.pread(self._file.fileno(), count, offset)
        if len(piece) < count:
            raise _lost()
        return piece

    def _send(self, connection: int, start: int, end: int) -> int:
        with self._lock:
            try:
                count = min(_SENT_BYTES_MAX, end - start)
                sent = os.sendfile(connection, self._file.fileno(), start, count)
            except BlockingIOError:
                return 0
        if not sent:
            raise _lost()
        return sent


def _lost() -> DamagedPack:
    return DamagedPack(
        "this node has lost its copy of the LFS file",
        next_step="try again in a minute, or use another node",
    )

"""Reads an uploaded pack, also while its client still sends it, and checks its header and trailer.

An upload is incomplete as long as another process holds an exclusive flock(2) on its file. Until
then the file only grows, and its reader neither changes it nor reaches the end of its checks.
"""

import hashlib
import io
import mmap
import os
import struct
import threading
from collections.abc import Iterator
from typing import IO, Final

from quorepo.storage.errors import CorruptPack
from quorepo.storage.git.protocol.pack_end import PackEnd
from quorepo.storage.limits import StorageLimits, exceeded
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.index_tables import Contents

PACK_HEADER: Final = struct.Struct(">4sLL")
_EXTRA_BYTES_MAX: Final = 1024  # ignored after a pack
# The last bytes of an upload may be its trailer and what follows it, which ingest may replace.
TAIL_BYTES: Final = 32 + _EXTRA_BYTES_MAX
_READ_BYTES: Final = 1024 * 1024
_POLL_S: Final = 0.02


class UploadedPack:
    """The bytes of a pack that have arrived so far.

    contents   those bytes; `wait_for` replaces the object
    is_whole   whether all have arrived, and match the trailer
    """

    def __init__(self, file: IO[bytes], object_format: ObjectFormat, limits: StorageLimits) -> None:
        self.contents: Contents = b""
        self.is_whole = False
        self._file = file
        self._format = object_format
        self._limits = limits
        self._end = PackEnd(object_format, _EXTRA_BYTES_MAX)
        self._size = 0  # that `_end` has seen
        self._sha256 = hashlib.sha256()
        self._sha256_bytes = 0

    def open(self) -> int:
        """Checks the header, and returns its count of objects. Raises as `wait_for`."""
        self._file.seek(0)
        header = self._file.read(PACK_HEADER.size)
        if len(header) < PACK_HEADER.size or not header.startswith(b"PACK"):
            raise CorruptPack("pack signature mismatch")
        version, count = map(int, PACK_HEADER.unpack(header)[1:])
        if version not in (2, 3):
            raise CorruptPack(f"pack version {version} unsupported")
        if count > self._limits.push_objects_max:
            raise exceeded(self._limits, "push_objects_max", f"pack has {count} objects")
        self.wait_for(0)
        return count

    def wait_for(self, size: float) -> None:
        """Waits until `contents` has `size` bytes, or is whole.

        Raises CorruptPack and LimitExceeded.
        """
        while self._is_growing():  # asked first, so that no later byte is missed
            self._hash_new_bytes()
            self._advance_sha256(self._size - TAIL_BYTES)
            if self._size >= size:
                break
            threading.Event().wait(_POLL_S)
        else:
            self._hash_new_bytes()
            self._truncate_after_trailer()
            self.is_whole = True

        self.close()
        if isinstance(self._file, io.BytesIO):
            self.contents = self._file.getvalue()
        else:
            self.contents = mmap.mmap(self._file.fileno(), self._size, access=mmap.ACCESS_READ)

    def sha256(self, file: IO[bytes], *, is_rewritten: bool) -> tuple[bytes, int]:
        """Returns the SHA-256 and the size of `file`, which holds this pack now."""
        if is_rewritten:
            self._sha256 = hashlib.sha256()
            self._sha256_bytes = 0
        self._file = file
        size = file.seek(0, os.SEEK_END)
        self._advance_sha256(size)
        return self._sha256.digest(), size

    def close(self) -> None:
        """Unmaps `contents`."""
        if isinstance(self.contents, mmap.mmap):
            self.contents.close()

    def _is_growing(self) -> bool:
        if isinstance(self._file, io.BytesIO):
            return False

        import fcntl  # Windows lacks it, and the command verifies packs in memory there

        try:
            fcntl.flock(self._file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False

    def _hash_new_bytes(self) -> None:
        size = self._file.seek(0, os.SEEK_END)
        if size > self._limits.push_bytes_max:
            raise exceeded(self._limits, "push_bytes_max", f"pack has {size} bytes")
        for chunk in file_chunks(self._file, self._size, size):
            self._end.feed(chunk)
        self._size = size

    def _advance_sha256(self, size: int) -> None:
        for chunk in file_chunks(self._file, self._sha256_bytes, size):
            self._sha256.update(chunk)
            self._sha256_bytes += len(chunk)

    def _truncate_after_trailer(self) -> None:
        """Checks the pack's trailing hash, and drops any bytes that follow it."""
        if self._size < PACK_HEADER.size + self._format.hash_bytes:
            raise CorruptPack("early EOF: pack is shorter than a header and a trailer")
        extra_bytes = self._end.extra_bytes()
        if extra_bytes is None:
            raise CorruptPack(f"pack is corrupted ({self._format.value.upper()} mismatch)")
        if extra_bytes:
            self._size -= extra_bytes
            self._file.truncate(self._size)


def file_chunks(file: IO[bytes], start: int, stop: int) -> Iterator[bytes]:
    """Yields a range of an upload in pieces. Raises CorruptPack if the file ends before it."""
    file.seek(start)
    while start < stop:
        chunk = file.read(min(stop - start, _READ_BYTES))
        if not chunk:
            raise CorruptPack("early EOF: the uploaded file became shorter")
        start += len(chunk)
        yield chunk

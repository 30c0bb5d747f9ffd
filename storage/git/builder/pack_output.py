"""Buffers and hashes the bytes of a pack, and writes them to a file or lists them as parts.

A part can refer to a stored pack instead of copying it. Must not know objects.
"""

from __future__ import annotations

from typing import BinaryIO

from quorepo.storage.git.builder.pack_result import PackResult, Part
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import PackFile

HEADER_BYTES = 12
_BUFFER_BYTES = 1 << 20
_HASHED_BYTES_MAX = 1 << 20  # a larger pack is hashed while it is sent


class PackOutput:
    """Buffers, hashes and writes an outgoing pack. `position` is the offset of its next byte."""

    def __init__(self, file: BinaryIO, object_format: ObjectFormat) -> None:
        self._file = file
        self._hash_bytes = object_format.hash_bytes
        self._hash = object_format.new_hash()
        self._is_hashed = True  # all that was written or named, but for `_named`
        self._named: Part | None = None  # the last one, if nothing was written since
        self._buffer: list[bytes] = []
        self._buffered = 0
        self.position = 0
        # What lies in the file is one part up to `_filed`, and another one from there on.
        self._parts: list[Part] = []
        self._file_position = 0
        self._filed = 0

    def emit(self, data: bytes) -> None:
        """Appends bytes to the pack."""
        self.position += len(data)
        self._buffered += len(data)
        self._buffer.append(data)
        if self._buffered >= _BUFFER_BYTES:
            self._flush()

    def name(self, pack: PackFile, start: int, end: int) -> None:
        """Appends a byte range of a stored pack by reference, without copying it."""
        self._flush()
        self._end_part()
        self._hash_named()
        self._named = Part(pack, start, end)
        self._parts.append(self._named)
        self.position += end - start

    def finish(self, objects: int, reused: int) -> PackResult:
        """Ends the pack and returns its parts, with the trailing hash if that is known."""
        pack_bytes = self.position + self._hash_bytes
        pack = self._named and self._named.pack
        is_all = self._named == (pack, HEADER_BYTES, self.position)
        if pack and is_all and pack.pack_bytes == pack_bytes:
            # A header and one whole pack: that pack, as it is stored.
            parts = (Part(pack, 0, pack_bytes),)
            return PackResult(pack_bytes, objects, reused, parts, is_sealed=True)
        self._flush()
        self._hash_named()
        if self._is_hashed:
            self.emit(self._hash.digest())
            self._flush()
        self._end_part()
        return PackResult(pack_bytes, objects, reused, tuple(self._parts), self._is_hashed)

    def _end_part(self) -> None:
        if self._file_position > self._filed:
            self._parts.append(Part(None, self._filed, self._file_position))
            self._filed = self._file_position

    def _flush(self) -> None:
        data = b"".join(self._buffer)
        if data:
            self._hash_named()
        self._hash.update(data)
        view = memoryview(data)
        while view:
            # An unbuffered file may write less than it was given.
            view = view[self._file.write(view) :]
        self._file_position += len(data)
        self._buffer.clear()
        self._buffered = 0

    def _hash_named(self) -> None:
        part, self._named = self._named, None
        if part is None or part.pack is None:
            return
        self._is_hashed &= part.pack.pack_bytes <= _HASHED_BYTES_MAX
        if self._is_hashed:
            self._hash.update(part.pack.slice(part.start, part.end))

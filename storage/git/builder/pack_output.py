"""Buffers and hashes an outgoing pack, and writes its bytes to a file or refers to byte ranges of
stored packs.

A part can refer to a stored pack instead of copying it.
"""

from collections.abc import Callable
from typing import BinaryIO, NamedTuple

from quorepo.storage.git.builder.pack_result import ByteRange, PackResult
from quorepo.storage.git.objects.pack_entries import encode_distance
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.fast_zlib import zlib
from quorepo.storage.packs.packfile import OFS_DELTA, REF_DELTA, PackFile

HEADER_BYTES = 12
# The position of a delta base that is not sent. No entry has it, because the header lies there.
AT_CLIENT = 0
_BUFFER_BYTES = 1 << 20
_HASHED_BYTES_MAX = 1 << 20  # a larger pack is hashed while it is sent
_REFERENCE_BYTES_MIN = 1 << 18  # fewer are copied, because each part has a cost when it is sent


class PackOptions(NamedTuple):
    """The options of an outgoing pack, such as whether its receiver accepts thin packs and
    OFS_DELTAs.
    """

    is_thin: bool = False  # a delta's base may be at the client
    ofs_delta: bool = True
    by_reference: bool = False  # the result may name byte ranges of stored packs
    checks_all: bool = False  # with `by_reference`: no pack is left for the sender to check


class PackOutput:
    """Buffers, hashes and writes an outgoing pack. `position` is the offset of its next byte."""

    def __init__(
        self,
        file: BinaryIO,
        object_format: ObjectFormat,
        form: PackOptions,
        total: int,
        written: Callable[[int, int], None],
    ) -> None:
        """Starts a pack of `total` entries. `written` gets `passed` and `total` after writes."""
        self.form = form
        self.total = total
        self.passed = 0  # the entries of the runs that are finished
        self.depths: dict[int, int] = {}  # of the deltas from `reference`, by position
        self._written = written
        self._file = file
        self._hash_bytes = object_format.hash_bytes
        self._hash = object_format.new_hash()
        self._is_hashed = True  # all that was written or named, but for `_named`
        self._named: ByteRange | None = None  # the last one, if nothing was written since
        self._buffer: list[bytes] = []
        self._buffered = 0
        self.position = 0
        # The file's content is one part up to `_filed`, and another one from there on.
        self._parts: list[ByteRange] = []
        self._file_position = 0
        self._filed = 0
        self._file_crc32 = 0

    def emit(self, data: bytes) -> None:
        """Appends bytes to the pack."""
        self.position += len(data)
        self._buffered += len(data)
        self._buffer.append(data)
        if self._buffered >= _BUFFER_BYTES:
            self._flush()

    def reference(self, base: bytes, position: int) -> tuple[int, bytes]:
        """Encodes how the next delta in the outgoing pack refers to its base, and returns
        (OFS_DELTA or REF_DELTA, the encoded offset or id). `position` is the base's offset in this
        pack, or AT_CLIENT.
        """
        self.depths[self.position] = self.depths.get(position, 0) + 1
        if position != AT_CLIENT and self.form.ofs_delta:
            return OFS_DELTA, encode_distance(self.position - position)
        return REF_DELTA, base

    def copy(self, pack: PackFile, start: int, end: int, *, may_refer: bool) -> None:
        """Appends a byte range of a stored pack. With `may_refer`, a long one is referenced instead
        of copied.
        """
        if not (end - start > _REFERENCE_BYTES_MIN and may_refer and self.form.by_reference):
            while end - start > _BUFFER_BYTES:
                self.emit(pack.slice(start, start + _BUFFER_BYTES))
                start += _BUFFER_BYTES
            self.emit(pack.slice(start, end))
            return
        self._flush()
        self._end_part()
        self._hash_named()
        self._named = ByteRange(pack, start, end)
        self._parts.append(self._named)
        self.position += end - start

    def finish(self, encoded: int, unchecked: tuple[PackFile, ...]) -> PackResult:
        """Ends the outgoing pack and returns the byte ranges to send, with the trailing hash if
        that is known.
        """
        if self.passed != self.total:
            raise AssertionError(f"wrote {self.passed} objects of {self.total}")
        objects, reused = self.total, self.total - encoded
        pack_bytes = self.position + self._hash_bytes
        pack = self._named and self._named.pack
        is_all = self._named == (pack, HEADER_BYTES, self.position)
        if pack and is_all and pack.pack_bytes == pack_bytes:
            # A header and one whole pack: that pack, as it is stored.
            parts = (ByteRange(pack, 0, pack_bytes),)
            return PackResult(
                pack_bytes, objects, reused, parts, is_sealed=True, unchecked=unchecked
            )
        self._flush()
        self._hash_named()
        if self._is_hashed:
            self.emit(self._hash.digest())
            self._flush()
        self._end_part()
        return PackResult(
            pack_bytes,
            objects,
            reused,
            tuple(self._parts),
            self._is_hashed,
            file_crc32=self._file_crc32,
            unchecked=unchecked,
        )

    def _end_part(self) -> None:
        if self._file_position > self._filed:
            self._parts.append(ByteRange(None, self._filed, self._file_position))
            self._filed = self._file_position

    def _flush(self) -> None:
        data = b"".join(self._buffer)
        if data:
            self._hash_named()
        if self._is_hashed:
            self._hash.update(data)
        self._file_crc32 = zlib.crc32(data, self._file_crc32)
        view = memoryview(data)
        while view:
            # An unbuffered file may write less than it was given.
            view = view[self._file.write(view) :]
        self._file_position += len(data)
        self._buffer.clear()
        self._buffered = 0
        self._written(self.passed, self.total)

    def _hash_named(self) -> None:
        part, self._named = self._named, None
        if part is None or part.pack is None:
            return
        self._is_hashed &= part.pack.pack_bytes <= _HASHED_BYTES_MAX
        if self._is_hashed:
            self._hash.update(part.pack.slice(part.start, part.end))

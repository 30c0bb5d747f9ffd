"""Stores audit entries as JSON lines in rotating files that only their owner can read. Blocks; has
one writer.

Each file is in order of time, so a reader finds its start by bisection. A line *begins* with its
newline: a line that a crash or a full disk tore never swallows the next. Its last member is the
CRC-32 of the bytes before, except in lines of releases before 0.12.0. Nothing is synced.
"""

import bisect
import contextlib
import heapq
import os
import threading
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from quorepo.rpc.edge.audit.audit_entries import Entry, Key, Query, Scan, Step, scan
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import BAD_BLOCK

_FILES = 8  # of a full set
_FILES_MAX = 64  # a clock that goes back begins a new file
_TAIL_BYTES = 256 * 1024  # longer than two lines
_OFFSET_BITS = 36
_BLOCK_BYTES = 4096
_CHECKSUM = b',"crc32":'
_decode = msgspec.json.Decoder(Entry).decode


class FileScan(NamedTuple):
    """One page of entries from a set of audit files, with the files that could not be read
    completely.
    """

    page: Scan
    oldest_ms: int | None  # the time of the oldest entry that is kept
    unreadable: list[str]  # the names of the files in which the scan has missed entries


class FileSet:
    """Rotating audit files, `NAME-NUMBER.jsonl`, with a limit on their total size.

    Its methods raise OSError.
    """

    def __init__(self, folder: Path, name: str, bytes_max: int) -> None:
        self._folder = folder
        self._name = name
        self._bytes_max = bytes_max
        self._newest_ms: int | None = None
        self._changing = threading.Lock()  # a scan must not take a running write for damage

    def append(self, entries: Iterable[Entry]) -> None:
        """Appends entries to the audit files, and deletes the oldest files to stay within the size
        limit.
        """
        with self._changing:
            self._append(entries)

    def _append(self, entries: Iterable[Entry]) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        sizes = {number: self._path(number).stat().st_size for number in self._numbers()}
        number = max(sizes, default=1)

        newest_ms = self._last_time_ms(number) if self._newest_ms is None else self._newest_ms
        if newest_ms is None:  # an append to an unreadable block would fail
            number += 1
            newest_ms = 0
        self._newest_ms = None  # unknown, if a write fails

        # A new file begins when one is full, or when time goes back: each must stay in order.
        added: dict[int, list[bytes]] = {}
        for entry in entries:
            line = b"\n" + _encode_line(entry)
            if entry.time_ms < newest_ms or sizes.get(number, 0) > self._bytes_max // _FILES:
                number += 1
            newest_ms = entry.time_ms
            sizes[number] = sizes.get(number, 0) + len(line)
            added.setdefault(number, []).append(line)

        # Delete before writing, so that the files never exceed their limit.
        total = sum(sizes.values())
        for oldest in list(sizes):
            if total > self._bytes_max or len(sizes) > _FILES_MAX:
                total -= sizes.pop(oldest)
                added.pop(oldest, None)
                self._path(oldest).unlink(missing_ok=True)

        for number, lines in added.items():
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
            with open(os.open(self._path(number), flags, 0o600), "ab") as file:
                file.write(b"".join(lines))
        self._newest_ms = newest_ms

    def scan(self, node: str, query: Query) -> FileScan:
        """Reads one page of the audit entries that match `query` from these audit files."""
        with contextlib.ExitStack() as stack:
            with self._changing:
                files = {
                    number: _Reader(stack.enter_context(self._path(number).open("rb")))
                    for number in self._numbers()
                }
            firsts = [next(file.entries(0), None) for file in files.values()]
            source = f"{node}/{self._name}"
            steps = [_steps(file, source, number, query) for number, file in files.items()]
            oldest_ms = min((first[1].time_ms for first in firsts if first), default=None)
            page = scan(heapq.merge(*steps), query.size)

        damaged = {number for number, file in files.items() if file.has_skipped}
        missing = {number + 1 for number in list(files)[:-1]} - files.keys()
        return FileScan(
            page, oldest_ms, [self._path(one).name for one in sorted(damaged | missing)]
        )

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._name}-{number:08}.jsonl"

    def _numbers(self) -> list[int]:
        paths = matching(self._folder, f"{self._name}-{'[0-9]' * 8}.jsonl")
        return sorted(int(path.stem[-8:]) for path in paths)

    def _last_time_ms(self, number: int) -> int | None:
        """Returns the time of a file's last entry, or 0; None if its end has a bad block."""
        with contextlib.suppress(FileNotFoundError), self._path(number).open("rb") as file:
            reader = _Reader(file)
            tail = reader.entries(max(0, reader.size - _TAIL_BYTES))
            time_ms = max((entry.time_ms for _offset, entry in tail), default=0)
            return None if reader.has_bad_block else time_ms
        return 0


class _Reader:
    """Reads the entries that a file had when it was opened, and notes what it must skip."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.size = file.seek(0, os.SEEK_END)
        self.has_skipped = False
        self.has_bad_block = False

    def entries(self, start: int) -> Iterator[tuple[int, Entry]]:
        """Yields the sound lines that begin after an offset, with their offsets."""
        for offset, line in self._lines(start):
            if offset == start:
                self.has_skipped |= start == 0 and line != b"\n"
            elif entry := _decode_line(line):
                yield offset, entry
            else:
                self.has_skipped = True

    def _lines(self, offset: int) -> Iterator[tuple[int, bytes]]:
        self._file.seek(offset)
        while offset < self.size:
            try:
                line = self._file.readline()
            except OSError as error:
                if error.errno not in BAD_BLOCK:
                    raise
                self.has_skipped = self.has_bad_block = True
                offset = self._file.seek((offset // _BLOCK_BYTES + 1) * _BLOCK_BYTES)
                continue
            if not line:
                return
            yield offset, line
            offset += len(line)


def _encode_line(entry: Entry) -> bytes:
    members = msgspec.json.encode(entry).removesuffix(b"}")
    return b"%b%b%d}" % (members, _CHECKSUM, zlib.crc32(members))


def _decode_line(line: bytes) -> Entry | None:
    """Returns a line's entry; None if it is torn or damaged."""
    members, has_checksum, end = line.rpartition(_CHECKSUM)
    if has_checksum and end.rstrip() != b"%d}" % zlib.crc32(members):
        return None
    try:
        return _decode(line)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def _steps(file: _Reader, source: str, number: int, query: Query) -> Iterator[Step]:
    def keyed(start: int) -> Iterator[tuple[Key, Entry]]:
        for offset, entry in file.entries(start):
            yield Key(entry.time_ms, source, (number << _OFFSET_BITS) + offset), entry

    def is_later(offset: int) -> bool:
        return next((key > query.after for key, _entry in keyed(offset)), True)

    start = bisect.bisect(range(file.size), False, key=is_later)
    file.has_skipped = False  # damage before the start is not part of this page
    for key, entry in keyed(start):
        matches = query.wants(entry, entry.repository_id)
        if key > query.after:  # a damaged line without a checksum may be out of order
            yield key, entry if matches else None

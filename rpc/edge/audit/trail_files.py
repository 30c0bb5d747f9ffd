"""Stores audit entries in rotating private files, one on each line. Blocks; has one writer.

Each file is in order of time, so a reader finds its start by bisection. A line *begins* with its
newline: a line that a crash or a full disk tore never swallows the next. Nothing is synced. Must
not know what an entry means.
"""

from __future__ import annotations

import bisect
import contextlib
import heapq
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from quorepo.rpc.edge.audit.audit_entries import Entry, Key, Query, Scan, Step, scan

_FILES = 8  # of a full set
_FILES_MAX = 64  # a clock that goes back begins a new file
_TAIL_BYTES = 256 * 1024  # longer than two lines
_OFFSET_BITS = 36
_decode = msgspec.json.Decoder(Entry).decode


class FileSet:
    """Rotating audit files, `NAME-NUMBER.jsonl`, with a limit on their total size.

    Its methods raise OSError.
    """

    def __init__(self, folder: Path, name: str, bytes_max: int) -> None:
        self._folder = folder
        self._name = name
        self._bytes_max = bytes_max
        self._newest_ms: int | None = None

    def append(self, entries: Iterable[Entry]) -> None:
        """Adds entries, and removes the oldest files to stay within the bound."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        sizes = {number: self._path(number).stat().st_size for number in self._numbers()}
        number = max(sizes, default=1)
        newest_ms = self._last_time_ms(number) if self._newest_ms is None else self._newest_ms
        self._newest_ms = None  # unknown, if a write fails
        added: dict[int, list[bytes]] = {}
        for entry in entries:
            line = b"\n" + msgspec.json.encode(entry)
            if entry.time_ms < newest_ms or sizes.get(number, 0) > self._bytes_max // _FILES:
                number += 1
            newest_ms = entry.time_ms
            sizes[number] = sizes.get(number, 0) + len(line)
            added.setdefault(number, []).append(line)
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

    def scan(self, node: str, query: Query) -> tuple[Scan, int | None]:
        """Returns a page of matching entries, and the time of the oldest entry that is kept."""
        with contextlib.ExitStack() as stack:
            files = {}
            for number in self._numbers():
                with contextlib.suppress(FileNotFoundError):  # the writer has just removed it
                    files[number] = stack.enter_context(self._path(number).open("rb"))
            firsts = [next(_entries(file, 0), None) for file in files.values()]
            source = f"{node}/{self._name}"
            steps = [_steps(file, source, number, query) for number, file in files.items()]
            oldest_ms = min((first[1].time_ms for first in firsts if first), default=None)
            return scan(heapq.merge(*steps), query.size), oldest_ms

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._name}-{number:08}.jsonl"

    def _numbers(self) -> list[int]:
        paths = self._folder.glob(f"{self._name}-{'[0-9]' * 8}.jsonl")
        return sorted(int(path.stem[-8:]) for path in paths)

    def _last_time_ms(self, number: int) -> int:
        with contextlib.suppress(FileNotFoundError), self._path(number).open("rb") as file:
            tail = _entries(file, max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            return max((entry.time_ms for _offset, entry in tail), default=0)
        return 0


def _entries(file: BinaryIO, offset: int) -> Iterator[tuple[int, Entry]]:
    """The whole lines that begin after an offset, with their offsets."""
    offset = file.seek(offset) + len(file.readline())
    for line in file:
        try:
            entry = _decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError):
            pass  # torn, or being written
        else:
            yield offset, entry
        offset += len(line)


def _steps(file: BinaryIO, source: str, number: int, query: Query) -> Iterator[Step]:
    def keyed(start: int) -> Iterator[tuple[Key, Entry]]:
        for offset, entry in _entries(file, start):
            yield Key(entry.time_ms, source, (number << _OFFSET_BITS) + offset), entry

    def is_later(offset: int) -> bool:
        return next((key > query.after for key, _entry in keyed(offset)), True)

    for key, entry in keyed(bisect.bisect(range(file.seek(0, os.SEEK_END)), False, key=is_later)):
        matches = query.wants_user(entry.user) and query.wants_repository(
            entry.path, entry.repository_id
        )
        if key > query.after:  # the file may have grown since the bisection
            yield key, entry if matches else None

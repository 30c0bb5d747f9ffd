"""Caches an archive's log segments locally, for work that reads the log many times."""

import contextlib
import os
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from google.protobuf.message import Message

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import Stamp
from quorepo.cluster.backup.archive.maintenance.base_intervals import all_logs, base_intervals
from quorepo.cluster.backup.archive.replay import EMPTY, starts
from quorepo.internal.v1 import archive_pb2


class ReadOnce(Archive):
    """An archive that downloads each log segment only once, and caches it in a scratch file.

    The segments that it returns keep only the first byte of each embedded pack, so they must never
    be written back to the store.
    """

    def __init__(self, whole: Archive, scratch: Path, file: IO[bytes]) -> None:
        super().__init__(whole.bucket, whole.sealer)
        self.whole, self._scratch, self._file = whole, scratch, file
        self._places: dict[str, tuple[int, int]] = {}  # the size and the offset of each segment
        self._seeking = threading.Lock()
        self._held: set[tuple[str, bytes]] = set()
        self._base_faults: dict[str, None] = {}
        self._resume_at: dict[str, Stamp] = {}  # the newest intact base of each log

    def record[M: Message](self, name: str, kind: type[M]) -> M | None:
        """Reads an archived object as a protobuf message, and caches a log segment in the scratch
        file, without the contents of its packs.
        """
        if place := self._places.get(name):
            size, offset = place
            with self._seeking:  # Windows has no pread
                self._file.seek(offset)
                data = self._file.read(size)
            return kind.FromString(data)
        found = super().record(name, kind)
        if isinstance(found, archive_pb2.Segment):
            for one in found.packs:
                one.pack.pack, one.pack.index = one.pack.pack[:1], b""
            data = found.SerializeToString()
            with self._seeking:
                offset = self._file.seek(0, os.SEEK_END)
                self._file.write(data)
                self._file.flush()
                self._places[name] = len(data), offset
        return found

    def holdings(self) -> tuple[set[tuple[str, bytes]], list[str]]:
        """Returns every (repository id, pack) that ever existed in the archive, and the errors of
        damaged snapshots.

        The first call replays every log, because a fork may have lived between two bases. A later
        call continues at the newest base.
        """
        for log in all_logs(self):
            due = [one for one in starts(log) if one >= self._resume_at.get(log.folder, EMPTY)]
            for interval in base_intervals(log, due, self._scratch, compare_rows=False):
                self._held |= interval.held
                if interval.base_fault:
                    self._base_faults[interval.base_fault] = None
                else:
                    self._resume_at[log.folder] = interval.start
        return set(self._held), list(self._base_faults)


@contextlib.contextmanager
def read_once(archive: Archive, scratch: Path) -> Iterator[ReadOnce]:
    """Yields a wrapper of `archive` that downloads each log segment only once, and caches it in
    `scratch`; an archive that is already wrapped is yielded unchanged.
    """
    if isinstance(archive, ReadOnce):
        yield archive
        return
    with tempfile.TemporaryFile(dir=scratch) as file:
        yield ReadOnce(archive, scratch, file)

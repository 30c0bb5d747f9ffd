"""Writes a journal's current segment: one batch is one write and one fdatasync.

Owns: the descriptor, the queue, and where the next record will stand. Must not know of groups'
logs, nor when a segment is full.

A file that grows has a new length with every sync, which costs the file system a transaction of its
own: twice the time of the data. So a batch that reaches the end writes zeros behind itself, and
those after it go over them. `trim` cuts what is left of them before anything depends on the length.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from quorepo.cluster.raft.durable import fatal_on_os_error, write_fully
from quorepo.cluster.raft.log_index import Place
from quorepo.cluster.raft.recovery import Segment
from quorepo.cluster.raft.segment import BATCH_BYTES, Kind, encode_batch, encode_record
from quorepo.storage.failpoints import failpoint

__all__ = ["SegmentWriter"]

_AHEAD_BYTES_MAX = 256 * 1024


class SegmentWriter:
    """Appends to one segment at a time."""

    def __init__(
        self,
        segment_bytes_max: int,
        on_sync: Callable[[float], None] | None,
        clock_s: Callable[[], float],
    ) -> None:
        """Then `open`.

        Args:
            segment_bytes_max: when its user begins another segment.
            on_sync: gets the seconds of each fdatasync, measured with `clock_s`.
        """
        # Of zeros behind a batch that makes the file longer.
        self._ahead_bytes = min(_AHEAD_BYTES_MAX, segment_bytes_max // 4)
        self._on_sync = on_sync
        self._clock_s = clock_s
        self._descriptor: int | None = None
        self._queue: list[bytes] = []
        self.queued_bytes = 0

    def open(self, segment: Segment, written_bytes: int, batch: int) -> None:
        """Goes on with `segment`, which has `written_bytes` and ends with batch number `batch`.

        Nothing may be queued. Raises FatalError when the file cannot be opened.
        """
        assert not self._queue, "a queued record has a place in the segment before"
        self.close()
        with fatal_on_os_error("open", segment.path):
            self._descriptor = os.open(segment.path, os.O_WRONLY)
        self.segment = segment
        self._number = segment.header.number
        self._seed = segment.header.seed
        self.written_bytes = written_bytes  # without the queue and the zeros at the end
        self._file_bytes = written_bytes
        self._batch = batch

    def trim(self) -> int:
        """Makes the file as long as what is written in it, durably; returns that length.

        Raises FatalError (EXIT_IO_ERROR); the writer must not be used after that.
        """
        assert self._descriptor is not None, "open comes first"
        if self._file_bytes > self.written_bytes:
            with fatal_on_os_error("trim", self.segment.path):
                failpoint("journal.trim.before_truncate")
                os.ftruncate(self._descriptor, self.written_bytes)
                failpoint("journal.trim.before_fsync")
                os.fsync(self._descriptor)
                failpoint("journal.trim.done")
            self._file_bytes = self.written_bytes
        return self.written_bytes

    def close(self) -> None:
        """Closes the file without writing. May be called again."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def queue(self, kind: Kind, group: int, index: int, term: int, data: bytes) -> Place:
        """Queues a record; returns where it stands after the next `write_batch`."""
        offset = self.written_bytes + BATCH_BYTES + self.queued_bytes
        record = encode_record(self._seed, kind, group, index, term, data)
        self._queue.append(record)
        self.queued_bytes += len(record)
        return Place(self._number, offset, len(data))

    def write_batch(self) -> None:
        """Writes what is queued, maybe nothing, as one batch and waits until the disk has it.

        Raises FatalError (EXIT_IO_ERROR); the writer must not be used after that.
        """
        assert self._descriptor is not None, "open comes first"
        path = self.segment.path
        begin = encode_batch(
            self.segment.header, self._batch + 1, self.written_bytes, self.queued_bytes
        )
        data = b"".join((begin, *self._queue))
        written_bytes = self.written_bytes + len(data)
        if written_bytes > self._file_bytes:
            # Large batches are few, and would take twice their time to write.
            data += bytes(self._ahead_bytes if 2 * len(data) <= self._ahead_bytes else 0)
            self._file_bytes = self.written_bytes + len(data)
        with fatal_on_os_error("write", path):
            failpoint("journal.sync.before_write")
            write_fully(self._descriptor, data, self.written_bytes)
        with fatal_on_os_error("sync", path):
            failpoint("journal.sync.before_fsync")
            started_s = self._clock_s()
            os.fdatasync(self._descriptor)
            took_s = self._clock_s() - started_s
            failpoint("journal.sync.done")
        self._batch += 1
        self.written_bytes = written_bytes  # without the queue and the zeros at the end
        self._queue.clear()
        self.queued_bytes = 0
        if self._on_sync is not None:
            self._on_sync(took_s)

"""The journal: one append-only, checksummed log on disk for all Raft groups of a node.

Owns: appending, syncing, truncating, dropping prefixes and reading back, and when a segment begins
or goes. The format is segment.py's, opening is recovery.py's.

Rules that everything here follows:

- Written records are never overwritten: conflicts and compaction are records of their own.
- `sync` is one write and one fdatasync for all groups. Only `durable_index` may be acknowledged.
- After any I/O error the process has to end. The journal refuses every further call.
- Only the Raft thread uses a journal. Other threads may read `first_index`, `last_index` and
  `durable_index`.
"""

import contextlib
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from quorepo.cluster.raft.durable import (
    DirectoryLock,
    fatal_on_os_error,
    sync_directory,
    write_fully,
)
from quorepo.cluster.raft.log_index import EntryLocation, LogIndex
from quorepo.cluster.raft.recovery import ROLL, Recovered, Segment, create_segment, damaged, recover
from quorepo.cluster.raft.segment import (
    BATCH_BYTES,
    RECORD_BYTES_MAX,
    RECORD_HEADER_BYTES,
    Kind,
    decode_record,
    encode_batch,
    encode_record,
)
from quorepo.storage.disk.presence import is_dir
from quorepo.storage.errors import FatalError
from quorepo.storage.failpoints import failpoint

# (data, index, term): the order that pysyncobj uses. Unpack it, or use `index_of` and `term_of`.
# It is no NamedTuple, because every read builds one for each entry, at several times the cost.
LogEntry = tuple[bytes, int, int]

_LOCK_NAME = "LOCK"
# A short log keeps no old segments: up to this much, and an eighth of a segment, is copied instead.
_MOVED_BYTES_MAX = 1024 * 1024
_QUEUED_BYTES_MAX = 32 * 1024 * 1024
_EMPTY = LogIndex()  # what a group without entries looks like; never changed

_AHEAD_BYTES_MAX = 256 * 1024  # zeros that SegmentWriter adds at the end of a segment

_OPEN_SEGMENTS_MAX = 8  # files that SegmentReader keeps open
_RUN_BYTES_MAX = 1024 * 1024  # per read call
_RUN_GAP_BYTES_MAX = 4096  # of other groups' records between two entries that are read together


def index_of(entry: LogEntry) -> int:
    """Returns the log index of a (data, index, term) tuple."""
    _, index, _ = entry
    return index


def term_of(entry: LogEntry) -> int:
    """Returns the term of a (data, index, term) tuple."""
    _, _, term = entry
    return term


class Journal:
    """The write-ahead log on disk that holds the entries of all Raft groups of a node.

    Make one with `Journal.open`.

    Group ids are in 0..2^32-1, indexes start at 1, terms never fall within a group's log.
    """

    def __init__(
        self,
        directory: Path,
        lock: DirectoryLock,
        recovered: Recovered,
        *,
        segment_bytes_max: int,
        cache_bytes_max: int,
        on_sync: Callable[[float], None] | None,
        clock_s: Callable[[], float],
    ) -> None:
        """Builds the journal from its recovered segments. Callers use `open`."""
        self._directory = directory
        self._lock = lock
        self._segment_bytes_max = segment_bytes_max
        self._moved_bytes_max = min(_MOVED_BYTES_MAX, segment_bytes_max // 8)
        self._cache_bytes_max = cache_bytes_max
        self._logs = recovered.logs
        self._segments = recovered.segments
        self._needed = 0  # durably, no log has anything in the segments before this one
        self._unsynced: dict[int, LogIndex] = {}  # groups that something is queued for
        self._end: tuple[str, int] | None = None  # why nothing is done any more, and the exit code
        self._ended_by: BaseException | None = None
        self._reader = SegmentReader(self._segments)
        self._writer = SegmentWriter(segment_bytes_max, on_sync, clock_s)
        last = self._segments[max(self._segments)]
        self._writer.open(last, recovered.last_bytes, recovered.last_batch)

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        segment_bytes_max: int = 64 * 1024 * 1024,
        cache_bytes_max: int = 8 * 1024 * 1024,
        lock_wait_s: float = 0.0,
        on_sync: Callable[[float], None] | None = None,
        clock_s: Callable[[], float] = time.perf_counter,
    ) -> Journal:
        """Opens the journal in `directory`, creating both when they are not there.

        Everything found is durable on return: the last segment is rewritten and synced
        (recovery.py).

        Args:
            segment_bytes_max: a segment that has reached this size is closed by the next sync.
            cache_bytes_max: newest data of each group kept in memory.
            lock_wait_s: how long to wait for another process that uses the directory.
            on_sync: called with the seconds that each fdatasync took.
            clock_s: seconds, for `on_sync` only.

        Raises:
            Unavailable: another process (or another Journal of this one) has it open.
            FatalError: damaged, unreadable (EXIT_IO_ERROR) or of a newer format (EXIT_CONFIG).
        """
        with fatal_on_os_error("create", directory):
            if not is_dir(directory):
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
                sync_directory(directory.parent)
        lock = DirectoryLock(directory / _LOCK_NAME, lock_wait_s)
        with contextlib.ExitStack() as undo:
            undo.callback(lock.release)
            journal = cls(
                directory,
                lock,
                recover(directory),
                segment_bytes_max=segment_bytes_max,
                cache_bytes_max=cache_bytes_max,
                on_sync=on_sync,
                clock_s=clock_s,
            )
            undo.callback(journal._release)
            journal._finish_moves()
            while journal.free_segment():  # a crash may have kept some that nothing needs
                pass
            undo.pop_all()
        return journal

    def close(self) -> None:
        """Syncs the journal to disk, and closes its files. May be called again; after an I/O error
        it only releases things.
        """
        try:
            if self._end is None:
                self.sync()
                # An empty batch, so that damage to the batch before it cannot be taken for a tear.
                with self._ends_journal():
                    self._writer.write_batch()
                    self._writer.trim()
        finally:
            self._release()

    def __enter__(self) -> Journal:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # What there is: these may be called from any thread.

    @property
    def is_open(self) -> bool:
        """Whether the journal is usable: it is not closed, and has had no fatal error."""
        return self._end is None

    def groups(self) -> list[int]:
        """Returns the groups that have entries, ascending."""
        return sorted(group for group, log in list(self._logs.items()) if log.last_index)

    def first_index(self, group: int) -> int:
        """Returns the first entry's index; 0 when the group has no entries."""
        return self._logs.get(group, _EMPTY).first_index

    def last_index(self, group: int) -> int:
        """Returns the last entry's index, synced or not; 0 when the group has no entries."""
        return self._logs.get(group, _EMPTY).last_index

    def durable_index(self, group: int) -> int:
        """Returns the index of the last synced entry; a replica may acknowledge or count no later
        one.
        """
        return self._logs.get(group, _EMPTY).durable_index

    # The rest is for the Raft thread.

    def term_at(self, group: int, index: int) -> int | None:
        """Returns the term of an entry; None if it was compacted or is not in the log yet."""
        log = self._logs.get(group, _EMPTY)
        return log.term_at(index) if index in log else None

    def read(self, group: int, start: int, stop: int, bytes_max: int) -> list[LogEntry]:
        """Returns the entries from index `start` up to, not including, `stop`, in order.

        Args:
            bytes_max: of data in all; the first entry comes however large it is.

        Returns:
            (data, index, term) of each; empty when `start` is past the last entry or `stop`.

        Raises:
            LookupError: `start` was dropped (it is below `first_index`).
            FatalError: an I/O error, or a record that is damaged now.
        """
        self._check_usable()
        log = self._logs.get(group, _EMPTY)
        stop = min(stop, log.last_index + 1)
        if start >= stop:
            return []
        if start not in log:
            raise LookupError(f"entry {start} of group {group} is gone; first {log.first_index}")

        # An uncached entry gets a placeholder, so that one call can read them all afterwards.
        found: list[bytes] = []
        uncached: list[tuple[int, EntryLocation]] = []  # position in `found`
        total_bytes = 0
        for index in range(start, stop):
            data = log.cached(index)
            if data is None:
                location = log.location_of(index)
                total_bytes += location.data_bytes
                uncached.append((index - start, location))
            else:
                total_bytes += len(data)
            if total_bytes > bytes_max and index > start:
                break
            found.append(data or b"")
        if uncached and uncached[-1][0] == len(found):
            uncached.pop()  # the entry that exceeded `bytes_max`

        if uncached:
            with self._ends_journal():
                read = self._reader.read([location for _, location in uncached])
            for (position, _), data in zip(uncached, read, strict=True):
                found[position] = data
        return [(data, index, log.term_at(index)) for index, data in enumerate(found, start)]

    def append(self, group: int, index: int, term: int, data: bytes) -> None:
        """Appends an entry, which is durable after the next `sync`; 32 MiB of unsynced data trigger
        a sync.

        In a group without entries any index >= 1 may be the first.

        Raises:
            FatalError: EXIT_BUG for an index that does not follow, a falling term, or too much
            data.
        """
        self._check_usable()
        log = self._log(group)
        if not log.accepts(index) or term < log.last_term or len(data) > RECORD_BYTES_MAX:
            raise FatalError(
                f"entry {index} of term {term} with {len(data)} bytes cannot follow entry "
                f"{log.last_index} of term {log.last_term} in group {group}"
            )
        log.append(index, term, self._add(Kind.ENTRY, group, index, term, data, log))
        log.remember(index, data)
        if self._writer.queued_bytes >= _QUEUED_BYTES_MAX:
            self.sync()

    def truncate_from(self, group: int, index: int) -> None:
        """Removes a group's log entries from `index` on, or all of them if `index` is at or below
        the first.

        Recorded before anything that is appended later, so that no crash keeps the later one only;
        durable with the next `sync`, before which nothing that depends on it may be acknowledged.
        """
        self._check_usable()
        log = self._log(group)
        if index > log.last_index:
            return
        index = max(index, log.first_index)
        term_before = log.term_at(index - 1) if index > log.first_index else 0
        self._add(Kind.TRUNCATE, group, index, term_before, b"", log)
        log.truncate_from(index, term_before)

    def drop_prefix(self, group: int, index: int) -> None:
        """Removes the entries before `index`, which must be in the log; durable on return.

        Syncs everything pending too, and removes one segment if it can (`free_segment`).
        """
        self._check_usable()
        log = self._log(group)
        if index <= log.first_index:
            return
        if index > log.last_index:
            raise FatalError(
                f"cannot drop what is before {index} in group {group}: its last is {log.last_index}"
            )
        self._add(Kind.DROP, group, index, 0, b"", log)
        log.drop_prefix(index)
        self.sync()
        self.free_segment()

    def restart_at(self, group: int, index: int, term: int, data: bytes) -> None:
        """Replaces all log entries of `group` with the single given entry; durable on return.

        A crash leaves the old log, an empty log, or the new log. The caller must keep its own
        record, so that it can retry the call.
        """
        self._check_usable()
        log = self._log(group)
        if log.last_index:
            self.truncate_from(group, log.first_index)
        self.append(group, index, term, data)
        with self._ends_journal(), fatal_on_os_error("restart", self._directory):
            failpoint("journal.restart.before_sync")
        self.sync()
        with self._ends_journal(), fatal_on_os_error("restart", self._directory):
            failpoint("journal.restart.before_free")
        self.free_segment()

    def record_bytes(self, group: int) -> int:
        """Returns the total size of a group's log entries in the journal files."""
        return self._logs.get(group, _EMPTY).record_bytes

    def first_within(self, group: int, bytes_max: int) -> int:
        """Returns the first index of the longest log suffix that fits in `bytes_max`."""
        return self._logs.get(group, _EMPTY).first_within(bytes_max)

    def exceeds(self, group: int, start: int, bytes_max: int) -> bool:
        """Returns whether the group's entries from `start` on take more than `bytes_max`."""
        return self._logs.get(group, _EMPTY).exceeds(start, bytes_max)

    def index_freeing_oldest_segment(self, group: int) -> int:
        """Returns the index at which to compact a group's non-empty log so that it no longer needs
        the oldest journal file.
        """
        log, oldest = self._logs[group], min(self._segments)
        is_old = log.segment_of(log.first_index) == oldest != self._writer.segment.header.number
        return self._moved_from(log) if is_old else log.first_index

    def extent(self) -> tuple[int, int]:
        """Returns the total size in bytes and the number of the journal files, as of
        the last sync.
        """
        closed = [segment.header.previous_bytes for segment in self._segments.values()][1:]
        return sum(closed) + self._writer.written_bytes, len(self._segments)

    def sync(self) -> None:
        """Makes all earlier changes durable, with at most one write and one fdatasync.

        Raises:
            FatalError: EXIT_IO_ERROR; nothing since the last sync may be acknowledged, ever.
        """
        self._check_usable()
        if not self._writer.queued_bytes:
            return
        with self._ends_journal():
            self._writer.write_batch()
        for log in self._unsynced.values():
            log.durable_index = log.last_index
            log.trim_cache(self._cache_bytes_max)
        self._unsynced.clear()
        if self._writer.written_bytes >= self._segment_bytes_max:
            self._begin_segment()

    # Writing.

    def _log(self, group: int) -> LogIndex:
        log = self._logs.get(group)
        if log is None:
            log = self._logs[group] = LogIndex()
        return log

    def _add(
        self, kind: Kind, group: int, index: int, term: int, data: bytes, log: LogIndex
    ) -> EntryLocation:
        """Queues a record for the next sync; returns the location that it will have."""
        location = self._writer.queue(kind, group, index, term, data)
        self._unsynced[group] = log
        return location

    def _begin_segment(self) -> None:
        """Leaves the current segment, all of which is synced, and begins the next."""
        number = self._writer.segment.header.number + 1
        with self._ends_journal():
            length = self._writer.trim()  # the next header records it
            segment, size = create_segment(self._directory, number, length, self._logs, ROLL)
            self._segments[number] = segment
            self._writer.open(segment, size, 0)

    # Removing segments.

    def free_segment(self) -> bool:
        """Durably deletes the oldest journal file if no group needs it; returns whether it did.

        One at a time, because the Raft thread waits for it. What a crash leaves begins with a later
        segment; the next start removes the others.
        """
        self._check_usable()
        oldest = min(self._segments)
        if oldest >= self._needed and len(self._segments) > 1:
            self._needed = self._leave(oldest)
        if oldest < self._needed:
            self._remove_segment(oldest)
        return oldest < self._needed

    def wipe(self, group: int, index: int) -> dict[int, int]:
        """Prepares to physically erase a group's already compacted entries before `index`, by
        making the journal files that contain them removable.

        It copies the live entries out of the segments that may hold those, so that `free_segment`
        removes the segments. Does nothing while the log still has such entries.

        Returns the logs that are too long to be copied out, each with the index to compact it at.
        """
        self._check_usable()

        def is_clean(number: int) -> bool:
            began = self._segments[number].header.logs.get(group)
            return began is not None and began.first_index >= index

        oldest = max(self._needed, min(self._segments))
        if self.first_index(group) < index or is_clean(oldest):
            return {}
        self.sync()
        if not is_clean(max(self._segments)):
            self._begin_segment()
        self._needed = self._leave(oldest, gain_min=0)
        return {
            number: min(log.first_within(self._moved_bytes_max // 2), log.last_index)
            for number, log in self._logs.items()
            if log.last_index and not is_clean(log.oldest_segment)
        }

    def _leave(self, oldest: int, gain_min: int = 2) -> int:
        """Copies short logs out of old segments, and returns the first segment still needed. Does
        nothing unless that frees over `gain_min` times the copied bytes: copies fill segments too.
        """
        logs = {group: log for group, log in self._logs.items() if log.last_index}
        short = {g: log for g, log in logs.items() if self._moved_from(log) == log.first_index}
        current = self._writer.segment.header.number
        needed = min([current, *(logs[g].oldest_segment for g in logs.keys() - short.keys())])
        moved = {group: log for group, log in short.items() if log.oldest_segment < needed}
        freed = [self._segments[n].header.previous_bytes for n in range(oldest + 1, needed + 1)]
        if sum(freed) <= gain_min * sum(log.record_bytes for log in moved.values()):
            return oldest
        for group, log in moved.items():
            self._move(group, log)
        self.sync()  # the copies, and the records of what was removed
        return needed

    def _moved_from(self, log: LogIndex) -> int:
        """Returns the index from which a log is short enough to copy; at most its last index."""
        return min(log.first_within(self._moved_bytes_max), log.last_index)

    def _finish_moves(self) -> None:
        """Copies again each log that a crash left half copied. Once the old segments are gone,
        recovery finds a log only if all of it was copied."""
        for group, log in self._logs.items():
            if log.last_index:
                first, last = log.location_of(log.first_index), log.location_of(log.last_index)
                if (first.segment, first.offset) > (last.segment, last.offset):
                    self._move(group, log)
        self.sync()

    def _move(self, group: int, log: LogIndex) -> None:
        """Queues copies of all entries of a group."""
        first, last = log.first_index, log.last_index
        for data, index, term in self.read(group, first, last + 1, log.record_bytes):
            log.move(index, term, self._add(Kind.MOVED, group, index, term, data, log))

    def _remove_segment(self, number: int) -> None:
        """Removes one segment, durably: after a crash there must be no gap in the numbers."""
        path = self._segments[number].path
        with self._ends_journal(), fatal_on_os_error("remove", path):
            self._reader.forget(number)
            failpoint("journal.free.before_unlink")
            os.unlink(path)
            failpoint("journal.free.before_dir_fsync")
            sync_directory(self._directory)
            failpoint("journal.free.done")
        del self._segments[number]

    # Ending.

    def _check_usable(self) -> None:
        if self._end is not None:
            reason, exit_code = self._end
            raise FatalError(reason, exit_code=exit_code) from self._ended_by

    @contextlib.contextmanager
    def _ends_journal(self) -> Iterator[None]:
        """Makes the journal unusable if the block raises, because memory and disk may differ."""
        try:
            yield
        except BaseException as error:
            exit_code = error.exit_code if isinstance(error, FatalError) else FatalError.EXIT_BUG
            self._ended_by = error
            self._end = (f"the journal ended at an earlier error: {error}", exit_code)
            raise

    def _release(self) -> None:
        """Closes files and lock without writing anything."""
        if self._end is None:
            self._end = ("the journal is closed", FatalError.EXIT_BUG)
        self._reader.close()
        self._writer.close()
        self._lock.release()


class SegmentWriter:
    """Appends records to the journal's current file, with one write and one fdatasync per batch.

    Syncing a file that has grown costs the file system an extra transaction, which takes twice
    as long as the data. So a batch that reaches the end of the file adds zeros, and later batches
    overwrite them. `trim` removes the remaining zeros before anything depends on the length.
    """

    def __init__(
        self,
        segment_bytes_max: int,
        on_sync: Callable[[float], None] | None,
        clock_s: Callable[[], float],
    ) -> None:
        """Creates a writer without a file; call `open` next.

        Args:
            segment_bytes_max: when its user begins another segment.
            on_sync: gets the seconds of each fdatasync, measured with `clock_s`.
        """
        # The number of zeros written after a batch that makes the file longer.
        self._ahead_bytes = min(_AHEAD_BYTES_MAX, segment_bytes_max // 4)
        self._on_sync = on_sync
        self._clock_s = clock_s
        self._descriptor: int | None = None
        self._queue: list[bytes] = []
        self.queued_bytes = 0

    def open(self, segment: Segment, written_bytes: int, batch: int) -> None:
        """Opens a journal file for appending. `written_bytes` is the length of its content, and
        `batch` the number of its last write.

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
        """Durably truncates the file's preallocated tail, and returns the new length.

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
        """Closes the current journal file without writing the buffered records. May be called
        again.
        """
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def queue(self, kind: Kind, group: int, index: int, term: int, data: bytes) -> EntryLocation:
        """Buffers a journal record for the next write, and returns the file and offset that it will
        have.
        """
        offset = self.written_bytes + BATCH_BYTES + self.queued_bytes
        record = encode_record(self._seed, kind, group, index, term, data)
        self._queue.append(record)
        self.queued_bytes += len(record)
        return EntryLocation(self._number, offset, len(data))

    def write_batch(self) -> None:
        """Writes the buffered records, possibly none, as one batch, and syncs the file.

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


class SegmentReader:
    """Reads records back from the journal files, and verifies each record again."""

    def __init__(self, segments: dict[int, Segment]) -> None:
        """`segments` is the journal's own table; this class sees its changes."""
        self._segments = segments
        self._open: OrderedDict[int, int] = OrderedDict()  # segment number -> descriptor

    def read(self, locations: Sequence[EntryLocation]) -> list[bytes]:
        """Reads the data of the journal records at `locations`, in that order.

        Raises:
            FatalError: an I/O error, or a record that does not pass any more.
        """
        found: list[bytes] = []
        while len(found) < len(locations):
            found.extend(self._read_run(_run(locations, len(found))))
        return found

    def forget(self, number: int) -> None:
        """Closes the descriptor of a journal file that is about to be deleted."""
        descriptor = self._open.pop(number, None)
        if descriptor is not None:
            os.close(descriptor)

    def close(self) -> None:
        """Closes all journal files that are open for reading."""
        for number in list(self._open):
            self.forget(number)

    def _read_run(self, run: Sequence[EntryLocation]) -> list[bytes]:
        segment = self._segments[run[0].segment]
        begin = run[0].offset
        length = _end(run[-1]) - begin
        with fatal_on_os_error("read", segment.path):
            data = os.pread(self._descriptor(segment), length, begin)
        found = []
        seed = segment.header.seed
        for location in run:
            record = decode_record(data, location.offset - begin, seed)
            if record is None or record.data_bytes != location.data_bytes:
                raise damaged(
                    segment.path, location.offset, "a record that was valid now fails its check"
                )
            found.append(data[record.data_offset : record.end])
        return found

    def _descriptor(self, segment: Segment) -> int:
        number = segment.header.number
        descriptor = self._open.get(number)
        if descriptor is None:
            descriptor = self._open[number] = os.open(segment.path, os.O_RDONLY)
            if len(self._open) > _OPEN_SEGMENTS_MAX:
                self.forget(next(iter(self._open)))
        self._open.move_to_end(number)
        return descriptor


def _end(location: EntryLocation) -> int:
    return location.offset + RECORD_HEADER_BYTES + location.data_bytes


def _run(locations: Sequence[EntryLocation], start: int) -> Sequence[EntryLocation]:
    """Returns the locations from `start` on that lie close enough together for one read."""
    first = before = locations[start]
    stop = start + 1
    while stop < len(locations):
        location = locations[stop]
        if (
            location.segment != first.segment
            or not 0 <= location.offset - _end(before) <= _RUN_GAP_BYTES_MAX
            or _end(location) - first.offset > _RUN_BYTES_MAX
        ):
            break
        before = location
        stop += 1
    return locations[start:stop]

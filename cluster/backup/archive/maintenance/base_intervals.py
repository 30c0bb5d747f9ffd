"""Replays an archived log from each state snapshot (base) to the next, and lists the packs needed
in each interval.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp
from quorepo.cluster.backup.archive.catalog import Catalog, Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveUnusable, BaseOfDamagedNode
from quorepo.cluster.backup.archive.needed_files import holdings, lfs_addition, needed_files
from quorepo.cluster.backup.archive.replay import EMPTY, fetch_base
from quorepo.cluster.backup.archive.timelines import groups_of, timeline_numbers
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.database import check_format, connect_writer
from quorepo.cluster.state.machine.apply import apply_entry
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.machine.effects import Applied
from quorepo.cluster.state.machine.export import export_lines
from quorepo.cluster.state.machine.lookups.lfs import live_lfs_rows
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.errors import FatalError

# Raises StorageFull if the scratch folder may not take this many more bytes.
SpaceCheck = Callable[[int], None]


class Use(NamedTuple):
    """An archived pack, the repositories that need it, and the log time when it is first needed."""

    source: Source
    from_ms: int
    repository_ids: set[str]


@dataclasses.dataclass(slots=True)
class BaseInterval:
    """The result of replaying the archived log from one base (a state snapshot) to the next.

    It lists the packs that a restore within this interval needs, and any damage that was found.
    """

    start: Stamp
    end: Stamp | None  # None: the end of the log
    reached_ms: int  # the log time until which the replay came
    base_fault: str = ""
    is_bridged: bool = False  # the log before stands in for the damaged base
    holes: list[Hole] = dataclasses.field(default_factory=list)
    is_node_at_fault: bool = False  # for `base_fault`
    rows_differ: bool = False  # the log before does not give the rows of `start`
    differing: set[str] = dataclasses.field(default_factory=set)  # see `Applied.differs`
    uses: dict[tuple[bytes, int, int], Use] = dataclasses.field(default_factory=dict)
    held: set[tuple[str, bytes]] = dataclasses.field(default_factory=set)  # merged packs too


def logs_of(archive: Archive, timeline: int) -> list[ArchivedLog]:
    """Returns the archived log of each Raft group in a timeline."""
    return [ArchivedLog(archive, timeline, group) for group in groups_of(archive, timeline)]


def all_logs(archive: Archive) -> list[ArchivedLog]:
    """Returns the logs of all groups in all timelines, the oldest timeline first."""
    return [log for number in timeline_numbers(archive) for log in logs_of(archive, number)]


def segments_between(
    log: ArchivedLog, listed: list[int], start: Stamp, end: Stamp | None, hint: int = 0
) -> Iterator[archive_pb2.Segment | Hole]:
    """Yields the archived log segments from the snapshot `start` to `end`, or to the end of the
    log, and a `Hole` for each missing range.

    A log that ends before `end`, or before its last receipt, ends with a hole.
    """
    reached, is_in_hole = start.log_index, False
    # The receipts come first, because the log may grow meanwhile.
    goal = (end or max(log.receipts(reached), default=start)).log_index
    if end and reached >= goal:
        return
    with contextlib.closing(log.walk(reached, hint, listed)) as segments:
        for segment in segments:
            if end and segment.first_index > goal:
                break
            yield segment
            is_in_hole = isinstance(segment, Hole)
            if not isinstance(segment, Hole):
                reached = segment.last_index
    if reached < goal and not is_in_hole:
        first = reached + 1
        yield Hole(first, f"{log.folder} lacks the entries {first} to {goal}", first)


def base_intervals(
    log: ArchivedLog,
    starts: Sequence[Stamp],
    scratch: Path,
    check_space: SpaceCheck = lambda size_bytes: None,
    *,
    compare_rows: bool = True,
) -> Iterator[BaseInterval]:
    """Replays the log from each state snapshot (base) to the next, and yields the result of each
    interval.

    The scratch folder holds at most two states at a time.
    """
    with contextlib.closing(_Replayer(log, scratch, check_space, compare_rows)) as replayer:
        for start, end in itertools.zip_longest(starts, starts[1:]):
            interval = BaseInterval(start, end, start.time_ms)
            try:
                replayer.run(interval)
            except FatalError as error:
                raise ArchiveUnusable(
                    f"{log.folder} cannot be applied: {error}",
                    next_step="use the quorepo that wrote the archive, or a newer one",
                ) from error
            yield interval


class _Replayer:
    def __init__(
        self, log: ArchivedLog, scratch: Path, check_space: SpaceCheck, compare_rows: bool
    ) -> None:
        self._log, self._scratch, self._check_space = log, scratch, check_space
        self._compare_rows = compare_rows
        self._listed = log.segment_indexes()
        self._files = contextlib.ExitStack()
        self._open: tuple[sqlite3.Connection, Catalog] | None = None  # None behind a hole

    def close(self) -> None:
        self._open = None
        self._files.close()

    def run(self, interval: BaseInterval) -> None:
        hint = 0
        try:
            hint = self._install(interval)
        except ArchiveDamaged as fault:
            interval.base_fault, interval.is_bridged = str(fault), self._open is not None
            interval.is_node_at_fault = isinstance(fault, BaseOfDamagedNode)
        if self._open:
            state, catalog = self._open
            packs = {pack.digest: pack for _, pack in needed_files(state)}
            for repository_id, digest in holdings(state):
                _use(interval, catalog, repository_id, digest, packs.get(digest))
        for segment in segments_between(
            self._log, self._listed, interval.start, interval.end, hint
        ):
            if isinstance(segment, Hole):
                interval.holes.append(segment)
                self.close()
            elif self._open:
                self._apply(interval, segment, *self._open)

    def _install(self, interval: BaseInterval) -> int:
        """Replaces the state by the interval's base. Returns the base's first segment."""
        log, start = self._log, interval.start
        if start != EMPTY:
            record = log.base(start)
            self._check_space(record.state.size_bytes + record.catalog.size_bytes)
        paths = [self._scratch / f"{start}.{kind}" for kind in ("state", "catalog")]
        with contextlib.ExitStack() as files:
            for path in paths:
                files.callback(path.unlink, missing_ok=True)
            base = fetch_base(log, start, *paths)
            state = files.enter_context(contextlib.closing(connect_writer(paths[0])))
            catalog = files.enter_context(contextlib.closing(Catalog(paths[1])))
            check_format(state, paths[0], log.group)
            state.execute("BEGIN")
            if self._open and self._compare_rows:
                interval.rows_differ = _rows_digest(self._open[0]) != _rows_digest(state)
            self.close()
            self._open, self._files = (state, catalog), files.pop_all()
        return base.segment

    def _apply(
        self,
        interval: BaseInterval,
        segment: archive_pb2.Segment,
        state: sqlite3.Connection,
        catalog: Catalog,
    ) -> None:
        self._check_space(0)
        last = interval.end.log_index if interval.end else segment.last_index
        entries = [entry for entry in self._log.entries(segment) if entry.index <= last]
        catalog.add_segment(self._log.timeline, segment)
        packs = {one.pack.digest: one.pack for one in segment.packs}
        for entry in entries:
            applied = apply_entry(state, entry)
            interval.reached_ms = max(interval.reached_ms, entry.time_ms)
            if applied.differs:
                interval.differing.add(applied.differs)
            for repository_id, digest, _ in applied.promote:
                _use(interval, catalog, repository_id, digest, packs.get(digest))
            for repository_id, file in _lfs_files_given(state, entry, applied):
                _use(interval, catalog, repository_id, file.digest, file)


def _lfs_files_given(
    state: sqlite3.Connection, entry: Entry, applied: Applied
) -> Iterator[tuple[str, log_pb2.PackAddition]]:
    """The LFS files that the last applied entry gave to a repository, by an upload or a fork."""
    if applied.lfs_oids:
        added = decode_command(entry.data).add_lfs_files
        yield from ((added.repository_id, lfs_addition(f.oid, f.size)) for f in added.files)
    elif applied.source:
        fork_id = decode_command(entry.data).fork_repository.repository_id
        rows = live_lfs_rows(state, fork_id)
        yield from ((fork_id, lfs_addition(row.oid, row.size)) for _, row in rows)


def _use(
    interval: BaseInterval,
    catalog: Catalog,
    repository_id: str,
    digest: bytes,
    pack: log_pb2.PackAddition | None,
) -> None:
    interval.held.add((repository_id, digest))
    for source in catalog.sources(digest) or ([Source(pack)] if pack else []):
        key = source.pack.digest, source.timeline, source.segment
        use = interval.uses.setdefault(key, Use(source, interval.reached_ms, set()))
        use.repository_ids.add(repository_id)
        interval.held.add((repository_id, source.pack.digest))


def _rows_digest(state: sqlite3.Connection) -> bytes:
    digest = hashlib.sha256()
    for line in export_lines(state):
        digest.update(line)
    return digest.digest()

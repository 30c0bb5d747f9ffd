"""Rebuilds a group's state at a point in time: loads the newest archived snapshot before it, and
replays the log with the nodes' state machine.

It fetches no pack; unpacking.py does that for the state that comes out.
"""

import contextlib
import dataclasses
import itertools
import sqlite3
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp, corrected_ms
from quorepo.cluster.backup.archive.blob_copies import Blob, download
from quorepo.cluster.backup.archive.catalog import Catalog
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveTooNew,
    ArchiveUnusable,
    BaseOfDamagedNode,
)
from quorepo.cluster.backup.archive.timelines import groups_of, read_timeline, timeline_numbers
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.database import (
    add_missing_tables,
    check_format,
    connect_writer,
    create_schema,
    finding_damage,
)
from quorepo.cluster.state.failing_entry import FailingEntry, replay_entries
from quorepo.cluster.state.levels import LEVEL, cluster_level
from quorepo.cluster.state.machine.apply import Position, load_position
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.machine.shared_entries import share_entry
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.state.sums.head import read_head
from quorepo.internal.v1 import archive_pb2
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import DamagedState, FatalError, NotFound
from quorepo.storage.moments import wrong_clock_message

_NEVER = 1 << 62
_SKEW_MS_MAX = 3_600_000  # between the cluster's clocks and this machine's
_LIST = "quorepo backup list shows the moments and timelines that can be restored"
EMPTY = Stamp(0, 0, 0)  # a log that begins at index 1 needs no base


@dataclasses.dataclass(frozen=True, slots=True)
class Moment:
    """A restore point: the last log time and the last index that a restore includes."""

    time_ms: int = _NEVER
    index: int = _NEVER
    rewinds: tuple[Stamp, ...] = ()  # of the log that is replayed

    @classmethod
    def at(cls, time: datetime) -> Moment:
        """Returns the restore point that includes all log entries up to `time`.

        Rounds down, so that no later entry is included.
        """
        return cls((time - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1))

    def includes(self, index: int, time_ms: int) -> bool:
        """Returns whether the entry with this index and time is within the restore point."""
        return index <= self.index and corrected_ms(self.rewinds, index, time_ms) <= self.time_ms


LATEST = Moment()


@dataclasses.dataclass(slots=True)
class RebuiltState:
    """A group's state, rebuilt from the backup archive into a scratch file.

    The caller may change it, and must close it.
    """

    log: ArchivedLog
    path: Path
    state: sqlite3.Connection
    catalog: Catalog
    missing: str = ""  # why entries up to the moment may be lacking; empty: none are known to be
    # The archive cannot know what was acknowledged after this time. None: it went past the moment.
    known_until_ms: int | None = None
    passed_over: list[str] = dataclasses.field(default_factory=list)  # damage that cost nothing
    time_warning: str = ""  # why changes from before the moment may be dated after it

    @property
    def position(self) -> Position:
        """The last log entry that the rebuilt state has applied."""
        return load_position(self.state)

    def close(self) -> None:
        """Closes the rebuilt SQLite state, and the index of its packs' locations."""
        self.catalog.close()
        self.state.close()


def time_text(time_ms: int) -> str:
    """Formats a time as ISO 8601 in UTC, as `--at` accepts it."""
    text = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def starts(log: ArchivedLog) -> list[Stamp]:
    """Returns the starting points for a replay, oldest first: the empty state if the log is
    complete, then each snapshot.
    """
    try:
        first = None if log.archive.bucket.exists(log.truncation_marker) else log.segment(1)
    except ArchiveDamaged:
        first = None  # the bases remain
    return [EMPTY, *log.bases()] if first and first.entries else log.bases()


def start_ms(log: ArchivedLog, start: Stamp) -> int:
    """Returns the earliest log time that can be restored by replaying the log from the snapshot
    `start`; 0 if the log has only the entry that created the cluster.
    """
    if start == EMPTY and (segment := log.segment(1)):
        return next(filter(None, (entry.time_ms for entry in segment.entries)), 0)
    return start.time_ms


def oldest_moment(archive: Archive, from_timeline: int = 0) -> tuple[int, int] | None:
    """Returns the timeline and log time of the oldest moment that all groups can restore."""
    for number in (one for one in timeline_numbers(archive) if one >= from_timeline):
        times = [_first_ms(ArchivedLog(archive, number, g)) for g in groups_of(archive, number)]
        if times and all(times):
            return number, max(times)
    return None


def _first_ms(log: ArchivedLog) -> int:
    rewinds = log.rewinds()
    times = (corrected_ms(rewinds, one.log_index, start_ms(log, one)) for one in starts(log))
    return min(filter(None, times), default=0)


def refuse_too_old(archive: Archive, timeline: int, moment: Moment) -> None:
    """Raises NotFound if `moment` is earlier than the oldest time that the archive can restore.

    Otherwise a log that begins at its first entry would give an empty state.
    """
    oldest = oldest_moment(archive, timeline) if moment.time_ms != _NEVER else None
    if oldest and moment.time_ms < oldest[1]:
        when = time_text(oldest[1])
        raise NotFound(
            f"that is too early: the oldest moment is {when}, in timeline {oldest[0]}",
            next_step=f"give --at {when} or later; {_LIST}",
        )


def timeline_at(archive: Archive, moment: Moment = LATEST) -> int:
    """Returns the number of the archive's timeline that was current at the restore point `moment`.

    Raises NotFound for an empty archive.
    """
    numbers = timeline_numbers(archive)
    if not numbers:
        raise NotFound(
            f"{archive.bucket.url.location} holds no archive",
            next_step="give the backup.url of the cluster; a folder must be mounted here",
        )
    begun = (n for n in reversed(numbers[1:]) if _begun_ms(archive, n) <= moment.time_ms)
    return next(begun, numbers[0])


def _begun_ms(archive: Archive, number: int) -> int:
    with contextlib.suppress(ArchiveDamaged):  # the bases give nearly the same time
        if record := read_timeline(archive, number):
            rewinds = ArchivedLog(archive, number, GROUP_DIRECTORY).rewinds()
            return corrected_ms(rewinds, 0, record.begun_ms)
    logs = (ArchivedLog(archive, number, group) for group in groups_of(archive, number))
    return min((stamp.time_ms for log in logs for stamp in log.bases()), default=_NEVER)


def rebuild(log: ArchivedLog, folder: Path, moment: Moment = LATEST) -> RebuiltState:
    """Rebuilds a group's state at a point in time, in files in `folder`.

    It stops at a hole, and says so in `missing`.

    Raises:
        NotFound: the archive does not reach back to the moment, or cannot date it.
        ArchiveDamaged: no base before the moment is intact.
        ArchiveTooNew: the moment needs a newer release.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    state, catalog = (folder / f"{kind}-{log.group}.sqlite3" for kind in ("state", "catalog"))
    moment = dataclasses.replace(moment, rewinds=tuple(log.rewinds()))
    _refuse_undated(log, moment)
    known, faults = starts(log), []
    for stamp in reversed([one for one in known if moment.includes(one.log_index, one.time_ms)]):
        try:
            base = fetch_base(log, stamp, state, catalog)
        except ArchiveDamaged as fault:
            faults.append(str(fault))
            continue
        rebuilt = RebuiltState(
            log, state, connect_writer(state), Catalog(catalog), passed_over=faults
        )
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(rebuilt.close)
            _check_base(rebuilt, stamp.log_index)
            _replay(rebuilt, moment, base.segment)
            on_failure.pop_all()
        return rebuilt
    if faults:
        raise ArchiveDamaged(f"{log.folder} has no intact base: {'; '.join(faults)}")
    oldest = oldest_moment(log.archive, log.timeline)
    reach = f"begins at {time_text(known[0].time_ms)}" if known else "has no base"
    raise NotFound(
        f"group {log.group} in timeline {log.timeline} of the archive {reach}",
        next_step=f"the oldest moment is {time_text(oldest[1])}; {_LIST}" if oldest else _LIST,
    )


def _refuse_undated(log: ArchivedLog, moment: Moment) -> None:
    """Raises NotFound if changes with a wrong date may lie on either side of the moment."""
    for _, trusted_ms, to_ms in moment.rewinds:
        if trusted_ms < moment.time_ms < to_ms:
            # Receipts show how long the log was quiet after its last change before the jump.
            made = (one.made_ms for one in log.receipts() if one.time_ms <= trusted_ms)
            quiet_ms = max([trusted_ms, *(made_ms for made_ms in made if made_ms < to_ms)])
            if quiet_ms < moment.time_ms:
                cause, advice = wrong_clock_message(quiet_ms, to_ms)
                raise NotFound(cause, next_step=advice)


def receipt_times(rewinds: Sequence[Stamp], receipts: Iterable[Stamp], index: int) -> list[int]:
    """Returns the times of the receipts which show that `index` was then the log's last entry,
    ignoring those written while a clock was ahead.
    """
    latest_ms = corrected_ms(rewinds, index + 1, _latest_ms())
    return [one.made_ms for one in receipts if one.log_index == index and one.made_ms <= latest_ms]


def _latest_ms() -> int:
    return time.time_ns() // 1_000_000 + _SKEW_MS_MAX


def fetch_base(log: ArchivedLog, stamp: Stamp, state: Path, catalog: Path) -> archive_pb2.Base:
    """Downloads an archived state snapshot (a base): its database to `state`, and the index of its
    packs' locations to `catalog`.

    Raises ArchiveDamaged.
    """
    for leftover in (catalog, *matching(state.parent, f"{state.name}*")):
        leftover.unlink(missing_ok=True)
    if stamp == EMPTY:
        create_schema(state, log.group)
        return archive_pb2.Base()
    base = log.base(stamp)
    download(log.archive, Blob.of_base(base.state), [state])
    download(log.archive, Blob.of_base(base.catalog), [catalog])

    try:
        with finding_damage(), contextlib.closing(connect_writer(state)) as connection:
            # Older releases wrote no sums and checked nothing. All their bases may share a flaw,
            # and must still restore.
            if read_head(connection) is not None:
                check_everything(connection)
            add_missing_tables(connection)
    except DamagedState as damage:
        message = f"{log.base_name(stamp)} has a damaged state from a node: {damage.finding}"
        raise BaseOfDamagedNode(message) from damage
    return base


def _check_base(rebuilt: RebuiltState, index: int) -> None:
    try:
        check_format(rebuilt.state, rebuilt.path, rebuilt.log.group)
    except FatalError as error:
        raise ArchiveTooNew(rebuilt.log.folder, str(error), index) from error
    _check_level(rebuilt.log, cluster_level(rebuilt.state), index)


def _check_level(log: ArchivedLog, level: int, index: int) -> None:
    if level > LEVEL:
        why = f"its cluster has level {level}, and this program knows {LEVEL}"
        raise ArchiveTooNew(log.folder, why, index)


def _replay(rebuilt: RebuiltState, moment: Moment, hint: int) -> None:
    try:
        rebuilt.state.execute("BEGIN")
        if not _apply_log(rebuilt, moment, hint):
            _verify_end(rebuilt, moment)
        rebuilt.state.execute("COMMIT")
    except FatalError as error:  # fatal for a replica, but this state is only a scratch file
        raise ArchiveUnusable(
            f"{rebuilt.log.folder} cannot be applied: {error}",
            next_step="use the quorepo that wrote the archive, or a newer one",
        ) from error


def _apply_log(rebuilt: RebuiltState, moment: Moment, hint: int) -> bool:
    """Replays the log up to the moment; returns whether the log was seen to go past it."""
    log = rebuilt.log
    with contextlib.closing(log.walk(rebuilt.position.applied_index, hint)) as segments:
        for segment in segments:
            if isinstance(segment, Hole):
                rebuilt.missing = segment.why
                return False
            entries = log.entries(segment)
            due = list(itertools.takewhile(lambda e: moment.includes(e.index, e.time_ms), entries))
            for entry in due if log.group == GROUP_DIRECTORY else ():
                if entry.kind == "command":
                    _check_level(log, decode_command(entry.data).raise_level.level, entry.index)
            _apply(rebuilt, due)
            rebuilt.catalog.add_segment(log.timeline, segment)
            if len(due) < len(entries):
                left_out = entries[len(due)]
                if corrected_ms(moment.rewinds, left_out.index, left_out.time_ms) > _latest_ms():
                    rebuilt.time_warning = (
                        f"changes after {time_text(rebuilt.position.log_time_ms)} are left out, "
                        f"because group {log.group} dates them in the future; a restore without "
                        "--at has them"
                    )
                return True
    return False


def _apply(rebuilt: RebuiltState, entries: Sequence[Entry]) -> None:
    """Applies archived entries. Raises ArchiveTooNew for one that fails: the node that archived it
    had applied it, so another release can."""
    try:
        replay_entries(rebuilt.state, entries)
    except FailingEntry as error:
        time_ms = next(entry.time_ms for entry in entries if entry.index == error.index)
        why = f"its entry {error.index} ({error.kind}) fails with {error.cause}"
        earlier = f"restore a moment before {time_text(time_ms)} with --at"
        raise ArchiveTooNew(rebuilt.log.folder, why, error.index, earlier) from error


def apply_members(rebuilt: RebuiltState, is_reached: Callable[[], bool]) -> None:
    """Applies the transactions of the next log entry, a shared entry, one at a time until
    `is_reached` returns True, to restore a revision in the middle of that entry.

    The state then belongs to no index of the log, so it serves only to read a repository.
    """
    log, index = rebuilt.log, rebuilt.position.applied_index + 1
    with contextlib.closing(log.walk(index - 1)) as segments:
        segment = next(segments, None)
    if not isinstance(segment, archive_pb2.Segment):
        raise ArchiveDamaged(f"{log.folder} lacks the entry {index}")
    entry = log.entries(segment)[index - segment.first_index]
    shared = decode_command(entry.data).shared_entry
    with rebuilt.state:
        rebuilt.state.execute("BEGIN")
        for at, member in enumerate(shared.members, index):
            if is_reached():
                return
            packs = shared.packs_added if member.in_packs else ()
            data = share_entry([(member.command, member.in_packs)], packs).SerializeToString()
            _apply(rebuilt, [dataclasses.replace(entry, index=at, data=data)])


def _verify_end(rebuilt: RebuiltState, moment: Moment) -> None:
    """Checks against receipts and bases whether the log really ends where the replay did, and
    records the result in `rebuilt`."""
    log, reached = rebuilt.log, rebuilt.position.applied_index
    receipts = log.receipts(reached)
    furthest = max((*receipts, *log.bases()), default=EMPTY)
    # A running cluster may have added segments since the replay ended.
    if furthest.log_index > reached and not rebuilt.missing and _apply_log(rebuilt, moment, 0):
        return
    position = rebuilt.position
    reached = position.applied_index
    confirmed_ms = max(receipt_times(moment.rewinds, receipts, reached), default=0)
    if confirmed_ms > moment.time_ms or reached >= moment.index:
        rebuilt.passed_over += filter(None, [rebuilt.missing])
        rebuilt.missing = ""
        return
    rebuilt.known_until_ms = max(confirmed_ms, position.log_time_ms)
    if furthest.log_index > reached and not rebuilt.missing:
        rebuilt.missing = (
            f"{log.folder} lacks the entries {reached + 1} to {furthest.log_index}, "
            f"which go until {time_text(furthest.time_ms)}"
        )

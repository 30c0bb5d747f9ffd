"""The core's part of the backup: it hands applied entries to the archiver, keeps the journal for
it, and measures how far the archive is behind.

The core measures, so the figure stays true while the archiver is dead. This module must not import
the object store, and never waits for the archiver.
"""

import asyncio
import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.saved_progress import GroupProgress, SavedProgress
from quorepo.cluster.raft.entries import decode_entry
from quorepo.cluster.raft.group import RaftGroup
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import LogExtent
from quorepo.cluster.raft.journal import LogEntry
from quorepo.internal.v1 import archiver_pb2, core_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.presence import exists

BASES = "backup-bases"  # in the data directory; has a group's folder while its base is written

_SEGMENT_BYTES = 8 * 1024**2
_READ_BYTES = 128 * 1024  # per errand on the Raft thread
_FREE_BYTES_MIN = 128 * 1024**2  # above the reserve: exceeds journal growth between compactions
_CACHE_PATIENCE_MS = 60_000  # for an archiver that is behind, on a disk that evictions keep full
_POLL_INTERVAL_S = 1.0
_SWEEP_PATIENCE_S = 3600.0  # then health says that a base holds the sweep back
_STALLED_MS = 10_000  # a backlog of this age may be the start of an outage
_FIRST_REPORT_MS = 30_000  # a new leader's archiver has read a working store by then
_REQUEST_TTL_S = 5.0  # after its caller last repeated it


def now_ms() -> int:
    """Returns the wall-clock time in Unix ms."""
    return time.time_ns() // 1_000_000


def writes_base(data_dir: Path, group: int) -> bool:
    """Returns whether this node's archiver is writing a base (a snapshot for the backup).

    Blocks.

    It checks the archiver's scratch folder. The archiver's reports are not enough: they come late,
    and stop when the node loses its leadership, although the base continues.
    """
    return exists(data_dir / BASES / str(group), on_error=True)


@dataclasses.dataclass(frozen=True, slots=True)
class FeedSettings:
    """The [backup] settings that the core process needs."""

    url: str
    journal_bytes_max: int
    had_archive: bool = False  # this node has seen its cluster's archive at `url`


@dataclasses.dataclass(slots=True)
class _Backlog:
    """Tracks the age of a group's log entries that are not archived yet."""

    oldest_ms: int  # none of them is older
    measured_after: int = -1  # the archived index for which `oldest_ms` is exact
    fills_segment: bool = False
    unknown_since: float | None = None  # while the group has a leader that reports no progress


class ArchiveFeed:
    """Hands applied log entries to the archiver process, and measures the backup's lag.

    It runs in the core's event loop.
    """

    def __init__(
        self,
        settings: FeedSettings,
        host: RaftHost,
        groups: Sequence[int],
        space: DiskReserve,
        cluster_id: str,
        *,
        has_tier: bool,
        sweep_held_s: Callable[[], float],
    ) -> None:
        self._has_tier = has_tier
        self._sweep_held_s = sweep_held_s  # see `Sweeper.held_by_base_s`
        self._settings, self._host, self._space = settings, host, space
        self._known = archiver_pb2.CoreBackup(url=settings.url, cluster_id=cluster_id)
        self._backlogs = {group: _Backlog(now_ms()) for group in groups}
        self._file: SavedProgress | None = None
        self._saved: dict[int, GroupProgress] = {}
        self._saving = asyncio.Lock()
        self._requests: dict[bytes, tuple[archiver_pb2.BackupWish, float]] = {}
        self._news = asyncio.Event()
        self._called_at = time.monotonic()

    async def run(self, data_dir: Path) -> None:
        """Measures each group's backlog of unarchived entries at intervals, until cancelled."""
        file = SavedProgress(data_dir, self._known.url, self._known.cluster_id)
        self._saved = await asyncio.to_thread(file.read)
        self._file = file
        while True:
            await self._measure()
            async with self._saving:
                await self._save(file)
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _save(self, file: SavedProgress) -> None:
        """Saves the progress of the groups whose saved one could mislead after a restart."""
        changes = {}
        for group, backlog in self._backlogs.items():
            known, saved = self._known.groups[group].progress, self._saved.get(group)
            current = GroupProgress(known.index, known.gap, known.gap_ms, known.broken_ms)
            if not known.index or current == saved:
                continue

            # A backup that keeps up causes one write for each compaction of the log.
            if (
                saved is None
                or saved._replace(log_index=known.index) != current
                or saved.log_index < self._host.status(group).first_index
                or now_ms() - backlog.oldest_ms > _STALLED_MS
            ):
                changes[group] = current

        if changes:
            groups = self._saved | changes
            is_written = await asyncio.to_thread(file.write, groups)
            self._saved = groups if is_written else self._saved

    async def _measure(self) -> None:
        for group, backlog in self._backlogs.items():
            archived = self._known.groups[group].progress.index
            status = self._host.status(group)
            since = backlog.unknown_since or time.monotonic()
            backlog.unknown_since = since if status.leader and not archived else None
            if status.commit_index <= archived:
                backlog.oldest_ms, backlog.fills_segment = now_ms(), False
                continue
            errand = self._host.run_on(group, functools.partial(_backlog_after, archived))
            oldest, backlog.fills_segment = await asyncio.wrap_future(errand)
            if oldest and backlog.measured_after != archived:  # compaction must not hide its age
                data, index, term = oldest[0]
                backlog.oldest_ms = decode_entry(group, index, term, data).time_ms
                backlog.measured_after = archived

    def describe(self) -> archiver_pb2.CoreBackup:
        """Returns this node's view of the backup: open requests, and each group's progress and
        lag."""
        now = time.monotonic()
        self._requests = {key: kept for key, kept in self._requests.items() if kept[1] > now}
        view = archiver_pb2.CoreBackup(
            silent_ms=int((now - self._called_at) * 1000),
            requests=[request for request, _ in self._requests.values()],
            had_archive=self._settings.had_archive or bool(self._saved),
        )
        view.MergeFrom(self._known)
        if (held_s := self._sweep_held_s()) and (held_s > _SWEEP_PATIENCE_S or self._space.low()):
            view.sweep_held_ms = int(1000 * held_s)
        for number, backlog in self._backlogs.items():
            status, group = self._host.status(number), view.groups[number]
            group.leading_term = status.term if status.role == "leader" else 0
            group.applied_index, group.segment_full = status.applied_index, backlog.fills_segment
            group.behind_entries = max(0, status.commit_index - group.progress.index)
            is_behind = group.behind_entries or not group.progress.index
            since = (backlog.oldest_ms if is_behind else 0, group.progress.broken_ms)
            group.behind_ms = max((max(1, now_ms() - ms) for ms in since if ms), default=0)
            group.unknown_ms = int((now - (backlog.unknown_since or now)) * 1000)
            group.first_index = status.first_index
            is_stuck = view.problems or group.unknown_ms > _FIRST_REPORT_MS
            if is_stuck and not group.progress.index and number in self._saved:
                saved = group.saved_progress
                saved.index, saved.gap, saved.gap_ms, saved.broken_ms = self._saved[number]
        return view

    def pinned_index(self, group: int, extent: LogExtent) -> int | None:
        """Returns the first entry that the journal must keep because it is not archived yet.

        Returns None if the journal is too large or the disk is low on space. The backup may then
        get a gap, which the next base closes.
        """
        bytes_max = self._settings.journal_bytes_max
        self._known.journal_used = extent.journal_bytes / max(1, bytes_max)
        usable_bytes = self._space.free_bytes() - self._space.reserve_bytes
        is_disk_low = usable_bytes < _FREE_BYTES_MIN or self._space.low()
        if self._has_tier and now_ms() - self._backlogs[group].oldest_ms < _CACHE_PATIENCE_MS:
            is_disk_low = False  # with a tier, low space is normal and must not cause a gap
        if extent.journal_bytes > bytes_max or is_disk_low:
            return None
        archived = self._known.groups[group].progress.index
        if 0 < archived < extent.first_index:
            return None  # unarchived entries are already gone, so keeping the rest is useless
        # The next leader compares the last archived entry with its own.
        return max(1, archived - 1)

    def archived_index(self, group: int) -> int:
        """Returns the log index up to which the backup no longer needs local packs, so that packs
        removed up to that entry may be deleted from disk.
        """
        progress = self._known.groups[group].progress
        gap_index = self._host.status(group).first_index - 1  # no segment can get these entries
        return 0 if progress.writes_base else max(progress.index, gap_index)

    def add_request(self, request: archiver_pb2.BackupWish) -> None:
        """Passes a caller's backup request on to the archiver."""
        if request.id not in self._requests:
            self._news.set()
        self._requests[request.id] = request, time.monotonic() + _REQUEST_TTL_S

    def update_from_peers(self, peers: Iterable[core_pb2.CoreStatus]) -> None:
        """Updates the backup's progress from the status of each group's leader, or of any peer if
        none is known.
        """
        known = self._known
        for reported in (peer.backup for peer in peers):
            if (reported.url, reported.cluster_id) != (known.url, known.cluster_id):
                continue
            for number in self._backlogs.keys() & reported.groups.keys():
                theirs, own = reported.groups[number], known.groups[number]
                leads = theirs.leading_term >= max(1, self._host.status(number).term)
                if theirs.HasField("progress") and (leads or not own.HasField("progress")):
                    own.progress.CopyFrom(theirs.progress)
                    if number == min(self._backlogs):
                        known.survey.CopyFrom(reported.survey)

    # ---- the archiver's calls

    async def wait(self, timeout_s: float) -> archiver_pb2.CoreBackup:
        """Returns the backup's status after `timeout_s`, or as soon as a new request arrives."""
        self._called_at = time.monotonic()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._news.wait()
        self._news.clear()
        return self.describe()

    async def report(self, report: archiver_pb2.ArchiverReport) -> None:
        """Stores the archiver's report on its progress and problems, and updates the lag."""
        known = self._known
        known.has_report, known.written_bytes = True, report.written_bytes
        known.key_id = report.key_id
        known.probe.CopyFrom(report.probe)
        del known.problems[:]
        known.problems.extend(report.problems)
        for group, progress in report.groups.items():
            known.groups[group].progress.CopyFrom(progress)
        if report.HasField("survey"):
            known.survey.CopyFrom(report.survey)
        await self._measure()

        # The archiver waits for this, so a node remembers a new archive before any backup succeeds.
        if self._file and not self._saved:
            async with self._saving:
                await self._save(self._file)

    async def read(
        self, request: archiver_pb2.ReadAppliedRequest
    ) -> archiver_pb2.ReadAppliedResponse:
        """Reads applied entries for one segment, in small steps that do not block Raft."""
        answer, size_bytes = archiver_pb2.ReadAppliedResponse(), 0
        start = request.first_index
        while start <= request.last_index and size_bytes < _SEGMENT_BYTES:
            errand = functools.partial(_applied, start, request.last_index)
            found = await asyncio.wrap_future(self._host.run_on(request.group, errand))
            if not found:
                answer.gone = found is None and not answer.entries
                break
            for data, index, term in found:
                entry = decode_entry(request.group, index, term, data)
                answer.entries.add(
                    term=term, time_ms=entry.time_ms, kind=entry.kind, data=entry.data
                )
                size_bytes += len(data)
            start += len(found)
        return answer


def _applied(first: int, last: int, raft: RaftGroup) -> list[LogEntry] | None:
    # After a snapshot, the log's first entry is only a placeholder.
    if first <= raft.log.first_index and (first, raft.log.first_index) != (1, 1):
        return None
    return raft.log.read(first, min(last, raft.engine.applied_index) + 1, _READ_BYTES)


def _backlog_after(archived: int, raft: RaftGroup) -> tuple[list[LogEntry], bool]:
    oldest = max(archived, raft.log.first_index) + 1
    return raft.log.read(oldest, oldest + 1, 1), raft.log.exceeds(oldest, _SEGMENT_BYTES)

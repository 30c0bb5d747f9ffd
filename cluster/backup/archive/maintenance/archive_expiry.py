"""Expires old backup data: one run marks the objects that no retained moment needs, and a later run
checks again and deletes them.

Bases go before the objects that they name, so every moment that `starts` offers stays whole, also
after a kill. A segment or copy that is needed again keeps its mark, because another run may be
deleting it; the next base writes its packs again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from pathlib import Path

from quorepo.cluster.backup.archive.archive import MARKS, Archive, parallel_map
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp
from quorepo.cluster.backup.archive.blob_copies import (
    LFS,
    PACKS,
    STATES,
    Blob,
    download,
    stored_copies,
)
from quorepo.cluster.backup.archive.bucket import INCOMING, Listed
from quorepo.cluster.backup.archive.catalog import Catalog, Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.maintenance.base_intervals import all_logs, segments_between
from quorepo.cluster.backup.archive.maintenance.marked_objects import (
    COPY,
    delete_pieces,
    listed_copies,
)
from quorepo.cluster.backup.archive.maintenance.trial_report import verification_times
from quorepo.cluster.backup.archive.needed_files import holdings
from quorepo.cluster.backup.archive.replay import EMPTY, Moment, fetch_base, starts, timeline_at
from quorepo.cluster.backup.archive.rivals import refuse_rivals
from quorepo.cluster.state.database import connect_writer
from quorepo.storage.disk.lfs_files import described

WAIT_MS = 86_400_000


@dataclasses.dataclass(slots=True)
class Expiry:
    """The plan of one `backup expire` run: which objects to mark as unneeded, and which to delete.

    The plan lists bases (state snapshots), log segments and pack copies by their archive names.
    """

    horizon_ms: int
    objects: dict[str, list[Listed]]  # of each name
    to_mark: list[str] = dataclasses.field(default_factory=list)
    waiting: list[str] = dataclasses.field(default_factory=list)
    ended: list[tuple[ArchivedLog, Stamp]] = dataclasses.field(default_factory=list)
    cuts: set[str] = dataclasses.field(default_factory=set)  # of logs that lose their beginning
    floors: list[str] = dataclasses.field(default_factory=list)
    to_delete: list[str] = dataclasses.field(default_factory=list)
    records: list[str] = dataclasses.field(default_factory=list)  # deleted without a mark

    def size_bytes(self, names: list[str]) -> int:
        return sum(one.size_bytes for name in names for one in self.objects.get(name, ()))


def plan_expiry(
    archive: Archive, scratch: Path, *, now_ms: int, keep_ms: int, wait_ms: int = WAIT_MS
) -> Expiry:
    """Plans what an expiry marks and deletes; changes nothing. Raises ArchiveDamaged if it cannot
    read what the kept moments need."""
    archive.refuse_tier()
    old_signs = refuse_rivals(archive)
    planner = _Planner(archive, scratch, now_ms - keep_ms, now_ms - wait_ms)
    try:
        plan = planner.run()
    except ArchiveDamaged as fault:
        raise ArchiveDamaged(
            f"nothing expires, because the period to keep is not fully restorable: {fault.message}",
            next_step="run quorepo backup verify --all and quorepo backup now --base; if old "
            "moments stay lost, choose a --keep that begins after them",
        ) from fault
    before_ms = plan.horizon_ms - wait_ms
    for log in planner.logs:
        old = (stamp for stamp in log.receipts()[:-1] if stamp.made_ms < before_ms)
        plan.records += map(log.receipt_name, old)
    verified = verification_times(archive)
    last = verified[-1:] + [one for one in verified if one[1].endswith("passed")][-1:]
    plan.records += [one[1] for one in verified if one[0] < before_ms and one not in last]
    plan.records += [f"{MARKS}/{name}" for name in plan.records if name in planner.marks]
    plan.records += old_signs
    left = archive.bucket.listing(INCOMING)
    plan.records += [one.name for one in left if one.modified_ms < now_ms - WAIT_MS]
    return plan


def expire(archive: Archive, plan: Expiry) -> None:
    """Marks and deletes the objects that the plan names. May be interrupted at any point."""

    def delete(name: str) -> None:
        # Another run may have deleted it since the plan, and a writer may have made it again.
        if archive.is_marked(name):
            if COPY.fullmatch(name):
                delete_pieces(archive, name, plan.objects[name])
            else:
                archive.bucket.delete(name)
            archive.bucket.delete(f"{MARKS}/{name}")

    for name in plan.floors:
        archive.create(name)
    for log, stamp in plan.ended:
        archive.bucket.delete(log.base_name(stamp))
    for name in plan.cuts:
        archive.create(name)
    list(parallel_map(delete, plan.to_delete))
    list(parallel_map(lambda name: archive.mark(name, "expired"), plan.to_mark))
    list(parallel_map(archive.bucket.delete, plan.records))


class _Planner:
    def __init__(self, archive: Archive, scratch: Path, horizon_ms: int, ripe_ms: int) -> None:
        self._archive, self._ripe_ms = archive, ripe_ms
        self._files = scratch / "state.sqlite3", scratch / "catalog.sqlite3"
        self.marks, self.logs = archive.marks(), all_logs(archive)
        # The candidates are listed before the needs are read, so a newer object is no candidate.
        objects = listed_copies(archive, PACKS, LFS, STATES)
        for log in self.logs:
            for one in archive.bucket.listing(f"{log.folder}/segments"):
                if one.name.rpartition("/")[2].isdecimal():
                    objects[one.name] = [one]
        folders = tuple(f"{log.folder}/segments/" for log in self.logs)
        for name in self.marks:
            if COPY.fullmatch(name) or name.startswith(folders):
                objects.setdefault(name, [])
        self._plan = Expiry(horizon_ms, objects)
        self._unneeded = set(map(_subject, objects))  # by the kept moments
        self._unoffered = set(self._unneeded)  # also by the moments that wait for their end

    def run(self) -> Expiry:
        """Finds what each log still needs, and then plans the removal of the other objects.

        A *start* is where a replay can begin: a base, or EMPTY while the log has its beginning.
        """
        plan = self._plan
        starts_by_log = {log: starts(log) for log in self.logs}
        at_horizon = timeline_at(self._archive, Moment(plan.horizon_ms))
        restorable = _restorable_timelines(starts_by_log)
        if not restorable:
            raise ArchiveDamaged("no timeline has a base of each group")

        newest = max(restorable)
        active = self._active_timelines(restorable, at_horizon)
        for log, stamps in starts_by_log.items():
            kept = self._kept(log, stamps) if log.timeline in active else []
            old = [stamp for stamp in stamps if stamp not in kept]
            self._plan_log(log, old, kept)
            if log.timeline == newest:
                self._check_packs(log, kept[-1])
            elif log.timeline > newest and not kept:  # its first base is under way
                self._need_log(log, EMPTY, 0, is_kept=True)

        # Logs share packs and segments, so only now is it known which objects are unneeded.
        self._plan_unneeded_objects()
        # The cut marker tells `starts` and a verification that segment 1 expired, and is not lost.
        plan.cuts.update(log.cut_name for log in self.logs if log.segment_name(1) in plan.to_delete)
        return plan

    def _active_timelines(self, restorable: set[int], at_horizon: int) -> set[int]:
        """Returns the timelines that a restore to the horizon or to a later moment may need."""
        horizon_ms = self._plan.horizon_ms
        oldest = max((number for number in restorable if number <= at_horizon), default=0)

        # The cluster of a superseded timeline may have continued to write.
        return {
            log.timeline
            for log in self.logs
            if log.timeline >= oldest or any(one.time_ms > horizon_ms for one in log.receipts())
        }

    def _plan_unneeded_objects(self) -> None:
        """Plans the next step for each object that no kept moment needs: mark, wait or delete."""
        plan = self._plan
        for name, pieces in sorted(plan.objects.items()):
            if _subject(name) not in self._unneeded:
                continue

            # An expired base stays restorable until it is deleted, so its objects wait for it.
            if self._is_ripe(name) and _subject(name) in self._unoffered:
                plan.to_delete.append(name)
            elif name in self.marks:
                plan.waiting.append(name)
            # A young object gets no mark: the record that names it may be unwritten or unlisted.
            elif all(one.modified_ms <= plan.horizon_ms for one in pieces):
                plan.to_mark.append(name)

    def _kept(self, log: ArchivedLog, stamps: list[Stamp]) -> list[Stamp]:
        """The last sound start before the horizon, and all starts after the horizon."""
        # From the end, because an older base may be dated by a clock that was ahead.
        horizon_ms = self._plan.horizon_ms
        young = [*itertools.takewhile(lambda one: one.time_ms > horizon_ms, reversed(stamps))][::-1]
        for stamp in reversed(stamps[: len(stamps) - len(young)]):
            with contextlib.suppress(ArchiveDamaged):  # the start before stands in
                fetch_base(log, stamp, *self._files)
                return [stamp, *young]
        return stamps

    def _plan_log(self, log: ArchivedLog, old: list[Stamp], kept: list[Stamp]) -> None:
        plan = self._plan
        ended = list(itertools.takewhile(lambda one: self._is_ripe(log.base_name(one)), old))
        plan.ended += [(log, stamp) for stamp in ended]
        plan.records += [f"{MARKS}/{log.base_name(stamp)}" for stamp in ended]
        if ended and EMPTY not in kept:
            plan.cuts.add(log.cut_name)
        offered = old[len(ended) :]
        floor = min([*offered, *kept], default=EMPTY)
        if floor.time_ms <= plan.horizon_ms:  # else a kept moment may be lost, which must show
            plan.floors += [] if floor == EMPTY else [log.floor_name(floor)]
            plan.records += [log.floor_name(stamp) for stamp in log.floors() if stamp != floor]
        for stamp in offered:
            name = log.base_name(stamp)
            (plan.waiting if name in self.marks else plan.to_mark).append(name)
            with contextlib.suppress(ArchiveDamaged):  # then it offers nothing
                self._need_base(log, stamp, is_kept=False)
        if offered:
            self._need_log(log, offered[0], 0, is_kept=False, end=kept[0] if kept else None)
        if hints := [self._need_base(log, stamp, is_kept=True) for stamp in kept]:
            self._need_log(log, kept[0], hints[0], is_kept=True)
        for last in log.segment_indexes()[-1:]:
            self._need(log.segment_name(last), is_kept=True)
        # No writer reads the mark of a base, so a base that is kept again may lose it.
        marked = {name for name in self.marks if name.startswith(f"{log.folder}/bases/")}
        plan.records += [f"{MARKS}/{name}" for name in marked - set(map(log.base_name, old))]

    def _need_base(self, log: ArchivedLog, stamp: Stamp, *, is_kept: bool) -> int:
        """Records a base's files and packs as needed. Returns the base's first segment."""
        if stamp == EMPTY:
            return 1
        base, path = log.base(stamp), self._files[1]
        for file in (base.state, base.catalog):
            self._need(Blob.of_base(file).name, is_kept=is_kept)
        download(self._archive, Blob.of_base(base.catalog), [path])
        with contextlib.closing(Catalog(path)) as catalog:
            for source in catalog:
                # A small pack is a blob too if a later base healed its segment.
                self._need(Blob.of_pack(source.pack).name, is_kept=is_kept)
                if source.segment:
                    self._need(_segment_name(log, source), is_kept=is_kept)
        return base.segment

    def _need_log(
        self, log: ArchivedLog, start: Stamp, hint: int, *, is_kept: bool, end: Stamp | None = None
    ) -> None:
        listed = log.segment_indexes()
        first = max((index for index in listed if index <= start.log_index + 1), default=0)
        for index in listed:  # gaps too
            if index >= first:
                self._need(log.segment_name(index), is_kept=is_kept)
        for segment in segments_between(log, listed, start, end, hint):
            if not isinstance(segment, Hole):
                self._need(log.segment_name(segment.first_index), is_kept=is_kept)
                for archived in segment.packs:
                    self._need(Blob.of_pack(archived.pack).name, is_kept=is_kept)
            elif segment.segment and is_kept:
                raise ArchiveDamaged(segment.why)

    def _check_packs(self, log: ArchivedLog, stamp: Stamp) -> None:
        """Raises ArchiveDamaged if the archive lacks a pack of this base, the newest. An old moment
        may then be the last that has the pack's objects."""
        purged = self._archive.purged()
        fetch_base(log, stamp, *self._files)
        with (
            contextlib.closing(connect_writer(self._files[0])) as state,
            contextlib.closing(Catalog(self._files[1])) as catalog,
        ):
            for digest in {digest for holder, digest in holdings(state) if holder not in purged}:
                if not all(self._exists(log, source) for source in catalog.sources(digest)):
                    raise ArchiveDamaged(f"{log.base_name(stamp)} lacks the {described(digest)}")

    def _exists(self, log: ArchivedLog, source: Source) -> bool:
        def has(name: str, pieces: list[str]) -> bool:
            if name in self.marks and self._archive.read(f"{MARKS}/{name}") == b"damaged":
                return False
            listed = {one.name for one in self._plan.objects.get(name, ())}
            return all(piece in listed or self._archive.bucket.exists(piece) for piece in pieces)

        if source.segment and has(segment := _segment_name(log, source), [segment]):
            return True
        blob = Blob.of_pack(source.pack)
        return any(has(copy, blob.pieces(copy)) for copy in stored_copies(self._archive, blob))

    def _need(self, name: str, *, is_kept: bool) -> None:
        self._unoffered.discard(name)
        if is_kept:
            self._unneeded.discard(name)

    def _is_ripe(self, name: str) -> bool:
        """Whether the object has been marked for long enough to be deleted."""
        return name in self.marks and self.marks[name] <= self._ripe_ms


def _restorable_timelines(starts_by_log: dict[ArchivedLog, list[Stamp]]) -> set[int]:
    """Returns the timelines in which the log of every group has a start for a replay."""
    incomplete = {log.timeline for log, stamps in starts_by_log.items() if not stamps}
    return {log.timeline for log in starts_by_log} - incomplete


def _subject(name: str) -> str:
    """Returns a copy's blob name, or a segment's own name. A needed blob keeps all its copies."""
    return name.partition(".")[0]


def _segment_name(log: ArchivedLog, source: Source) -> str:
    return dataclasses.replace(log, timeline=source.timeline).segment_name(source.segment)

"""Deletes the backup data that no restore within the retention period needs (`backup expire`).

A restore loads a *base* (a snapshot of a group's state), replays the log *segments* after it, and
fetches the packs that both reference. To restore any time since `keep_from_ms`, the archive must
therefore retain the last intact base before that time, all later bases, the log from there on, and
their packs. All else has expired. For example, with bases on days 1, 8 and 15 and a period that
begins on day 10, the base of day 8 is retained, and that of day 1 expires with the log up to day 8.

Uploads and restores may run meanwhile, so deletion has two phases:

1. One run *marks* each expired object. Writers then no longer rely on it; restores still read it.
2. A run at least `wait_ms` later checks again, and deletes the marked objects that are still
   expired.

`backup verify` and the archiver also mark objects, as damaged. Writers avoid those in the same way,
so the wait counts from either kind of mark. Small records, such as old receipts, need no mark.

Invariant: a base is deleted before the objects that it references. So an interrupted run leaves no
base that a restore can choose but not complete.

A deletion may be retried, or reach the store late. A writer could upload a pack under the same name
once its mark is gone, so the mark is renewed before the deletion, and stays for another day.

A segment or pack that is needed again keeps its mark, because another run may be deleting it. The
next base uploads such packs again. cluster/backup/DESIGN.md lists the archive's objects.
"""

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
from quorepo.storage.disk.lfs_files import describe_stored_file

WAIT_MS = 86_400_000  # the default time between marking an object and deleting it
_RECEIPT_AGE_MS_MAX = 2 * 3_600_000  # an idle cluster writes a receipt every hour


@dataclasses.dataclass(slots=True)
class ExpiryPlan:
    """What one `backup expire` run marks, deletes and writes, by the objects' names.

    A *copy* is one upload of a pack, an LFS file or a base's file. It is stored in pieces.
    """

    keep_from_ms: int  # the start of the retention period
    objects: dict[str, list[Listed]]  # all segments and copies, each with its stored pieces

    # Expired bases, segments and copies without a mark, and the marked ones that must wait.
    to_mark: list[str] = dataclasses.field(default_factory=list)
    waiting: list[str] = dataclasses.field(default_factory=list)

    # Expired and marked long enough ago: the bases, and the segments and copies. EMPTY, the start
    # of a log, counts as a base here, although it has no object.
    bases_to_delete: list[tuple[ArchivedLog, Stamp]] = dataclasses.field(default_factory=list)
    to_delete: list[str] = dataclasses.field(default_factory=list)

    # Small objects that no restore needs, such as old receipts. They are deleted without a mark.
    records_to_delete: list[str] = dataclasses.field(default_factory=list)

    # Markers are no marks: they are empty objects by which `backup verify` tells expired data from
    # lost data. One kind says that a log's beginning has expired, and one names its oldest base.
    truncation_markers: set[str] = dataclasses.field(default_factory=set)
    oldest_base_markers: list[str] = dataclasses.field(default_factory=list)

    def size_bytes(self, names: list[str]) -> int:
        """Returns the bytes that the named log segments and file copies take in the archive."""
        return sum(one.size_bytes for name in names for one in self.objects.get(name, ()))


def silence_ms(archive: Archive, now_ms: int) -> int:
    """Returns for how long the backup has recorded no progress, beyond the normal interval between
    receipts.

    That time must not count toward the retention period. Either the caller's clock is ahead, or
    the cluster or its backup is down, and the archive is all that is left.
    """
    made_ms = (stamp.made_ms for log in all_logs(archive) for stamp in log.receipts())
    return max(0, now_ms - _RECEIPT_AGE_MS_MAX - max(made_ms, default=now_ms))


def plan_expiry(
    archive: Archive, scratch: Path, *, now_ms: int, keep_ms: int, wait_ms: int = WAIT_MS
) -> ExpiryPlan:
    """Lists what `backup expire` would delete while it keeps the last `keep_ms` restorable.

    Changes nothing in the archive.

    Raises:
        ArchiveDamaged: it cannot read what a restore within that period needs.
        ArchiveUnusable: the store holds a tier, or two clusters with one id write to it.
    """
    archive.refuse_tier()
    outdated_rival_records = refuse_rivals(archive)  # a rival is a second cluster with this id

    planner = _Planner(archive, scratch, now_ms, keep_ms, wait_ms)
    try:
        plan = planner.run()
    except ArchiveDamaged as fault:
        raise ArchiveDamaged(
            f"nothing expires, because the period to keep is not fully restorable: {fault.message}",
            next_step="run quorepo backup verify --all and quorepo backup now --base; if old "
            "moments stay lost, choose a --keep that begins after them",
        ) from fault

    # Receipts say how far a log was archived at some time. Each log keeps its last one.
    records = plan.records_to_delete
    before_ms = plan.keep_from_ms - wait_ms
    for log in planner.logs:
        old = (stamp for stamp in log.receipts()[:-1] if stamp.made_ms < before_ms)
        records += map(log.receipt_name, old)

    # Of the old reports of `backup verify`, the last one and the last successful one stay.
    reports = verification_times(archive)
    last = reports[-1:] + [one for one in reports if one[1].endswith("passed")][-1:]
    records += [one[1] for one in reports if one[0] < before_ms and one not in last]

    # A deleted record's mark goes with it.
    records += [f"{MARKS}/{name}" for name in records if name in planner.marks]
    records += outdated_rival_records

    # These always get a day, because a shorter `wait_ms` could delete an upload that still runs.
    unfinished_uploads = archive.bucket.listing(INCOMING)
    records += [one.name for one in unfinished_uploads if one.modified_ms < now_ms - WAIT_MS]
    return plan


def expire(archive: Archive, plan: ExpiryPlan) -> None:
    """Carries out a `backup expire` run: deletes the objects that an earlier run marked as expired,
    and marks those that are no longer needed.

    May be interrupted at any point.
    """

    def delete(name: str) -> None:
        # If the mark is gone, another run has deleted the object since the plan was made. A writer
        # may then have uploaded a new one under the same name, which must stay.
        if not archive.is_marked(name):
            return
        if COPY.fullmatch(name):
            archive.renew_mark(name, "expired")
            delete_pieces(archive, name, plan.objects[name])
        else:  # a log only grows, so no writer reuses a segment's name
            archive.bucket.delete(name)
            archive.bucket.delete(f"{MARKS}/{name}")

    # Each marker is written before the deletion that it explains, and bases go before their data.
    for name in plan.oldest_base_markers:
        archive.create(name)
    for log, stamp in plan.bases_to_delete:
        archive.bucket.delete(log.base_name(stamp))
    for name in plan.truncation_markers:
        archive.create(name)
    list(parallel_map(delete, plan.to_delete))

    list(parallel_map(lambda name: archive.mark(name, "expired"), plan.to_mark))
    list(parallel_map(archive.bucket.delete, plan.records_to_delete))


class _Planner:
    """Finds the expired objects: it begins with all of them, and takes out those that are needed.

    Each Raft group has one log in each *timeline*; a restored cluster begins a new timeline.
    A *start* is where the replay of a log can begin: a base, or EMPTY while the log still has its
    first segment. A start is either retained or expired.
    """

    def __init__(
        self, archive: Archive, scratch: Path, now_ms: int, keep_ms: int, wait_ms: int
    ) -> None:
        self._archive = archive
        self._marked_before_ms = now_ms - wait_ms
        self._deleted_before_ms = now_ms - WAIT_MS  # no request of such a deletion is under way
        self._state_file = scratch / "state.sqlite3"
        self._catalog_file = scratch / "catalog.sqlite3"
        self.logs = all_logs(archive)

        # Objects are listed before the references to them are read. In the other order, an object
        # that is uploaded in between would look unreferenced.
        objects = listed_copies(archive, PACKS, LFS, STATES)
        for log in self.logs:
            for one in archive.bucket.listing(f"{log.folder}/segments"):
                if one.name.rpartition("/")[2].isdecimal():
                    objects[one.name] = [one]

        # Marks outlast their objects. They are listed last, so that a copy that another run has
        # just deleted does not appear with its old mark.
        self.marks = archive.marks()
        folders = tuple(f"{log.folder}/segments/" for log in self.logs)
        for name in self.marks:
            if COPY.fullmatch(name) or name.startswith(folders):
                objects.setdefault(name, [])
        self._plan = ExpiryPlan(now_ms - keep_ms, objects)

        # What no retained start needs. It may be marked.
        self._expired = set(map(_without_copy_number, objects))
        # What no start needs at all, not even an expired one that remains. It may be deleted.
        self._unreferenced = set(self._expired)

    def run(self) -> ExpiryPlan:
        """Finds what each log still needs, and then plans the removal of the other objects."""
        plan = self._plan
        starts_by_log = {log: starts(log) for log in self.logs}
        timeline_at_keep_from = timeline_at(self._archive, Moment(plan.keep_from_ms))
        restorable = _restorable_timelines(starts_by_log)
        if not restorable:
            raise ArchiveDamaged("no timeline has a base of each group")

        newest = max(restorable)
        timelines = self._retained_timelines(restorable, timeline_at_keep_from)
        for log, stamps in starts_by_log.items():
            retained = self._retained_starts(log, stamps) if log.timeline in timelines else []
            expired = [stamp for stamp in stamps if stamp not in retained]
            self._plan_log(log, expired, retained)
            if log.timeline == newest:
                self._check_packs(log, retained[-1])
            elif log.timeline > newest and not retained:  # its first base is being written
                self._reference_log(log, EMPTY, 0, is_retained=True)

        # Logs share packs and segments, so only now is it known which objects have expired.
        self._plan_expired_objects()

        # Without the marker, `backup verify` would report the deleted first segment as lost.
        plan.truncation_markers.update(
            log.truncation_marker for log in self.logs if log.segment_name(1) in plan.to_delete
        )
        return plan

    def _retained_timelines(self, restorable: set[int], timeline_at_keep_from: int) -> set[int]:
        """Returns the timelines that a restore within the retention period may need."""
        keep_from_ms = self._plan.keep_from_ms
        oldest = max((one for one in restorable if one <= timeline_at_keep_from), default=0)

        # The cluster of a superseded timeline may have continued to write.
        return {
            log.timeline
            for log in self.logs
            if log.timeline >= oldest or any(one.time_ms > keep_from_ms for one in log.receipts())
        }

    def _plan_expired_objects(self) -> None:
        """Plans the next step for each expired segment and copy: mark, wait or delete."""
        plan = self._plan
        for name, pieces in sorted(plan.objects.items()):
            file = _without_copy_number(name)
            if file not in self._expired:
                continue

            if not pieces and COPY.fullmatch(name):  # only its mark is left
                if self.marks[name] <= self._deleted_before_ms and file in self._unreferenced:
                    plan.records_to_delete.append(f"{MARKS}/{name}")
            # An expired base stays restorable until it is deleted, so its objects wait for it.
            elif self._is_marked_long_enough(name) and file in self._unreferenced:
                plan.to_delete.append(name)
            elif name in self.marks:
                plan.waiting.append(name)
            # An object that was written within the retention period gets no mark. The base or
            # segment that references it may not be written yet, or be missing from a listing.
            elif all(one.modified_ms <= plan.keep_from_ms for one in pieces):
                plan.to_mark.append(name)

    def _retained_starts(self, log: ArchivedLog, stamps: list[Stamp]) -> list[Stamp]:
        """Returns the last intact start before the retention period, and all starts within it.

        If no earlier start is intact, it returns all.
        """
        # Search from the newest, because a clock that was ahead can make an old base look recent.
        keep_from_ms = self._plan.keep_from_ms
        newest_first = itertools.takewhile(lambda one: one.time_ms > keep_from_ms, reversed(stamps))
        recent = [*newest_first][::-1]

        for stamp in reversed(stamps[: len(stamps) - len(recent)]):
            with contextlib.suppress(ArchiveDamaged):  # then try the start before it
                fetch_base(log, stamp, self._state_file, self._catalog_file)
                return [stamp, *recent]
        return stamps

    def _plan_log(self, log: ArchivedLog, expired: list[Stamp], retained: list[Stamp]) -> None:
        """Plans what happens to a log's expired starts, and records what the others reference."""
        plan = self._plan

        # Delete expired bases from the oldest on, up to the first that must still wait.
        deleted = list(
            itertools.takewhile(
                lambda one: self._is_marked_long_enough(log.base_name(one)), expired
            )
        )
        plan.bases_to_delete += [(log, stamp) for stamp in deleted]
        plan.records_to_delete += [f"{MARKS}/{log.base_name(stamp)}" for stamp in deleted]
        if deleted and EMPTY not in retained:
            plan.truncation_markers.add(log.truncation_marker)

        remaining = expired[len(deleted) :]
        self._plan_oldest_base_marker(log, min([*remaining, *retained], default=EMPTY))

        # A restore can still choose the remaining expired starts, so their data must stay too.
        for stamp in remaining:
            name = log.base_name(stamp)
            (plan.waiting if name in self.marks else plan.to_mark).append(name)
            with contextlib.suppress(ArchiveDamaged):  # no restore can use a damaged base
                self._reference_base(log, stamp, is_retained=False)
        if remaining:
            end = retained[0] if retained else None
            self._reference_log(log, remaining[0], 0, is_retained=False, end=end)

        first_segments = [self._reference_base(log, one, is_retained=True) for one in retained]
        if first_segments:
            self._reference_log(log, retained[0], first_segments[0], is_retained=True)

        # The last segment always stays, because it shows where the log ends.
        for last in log.segment_indexes()[-1:]:
            self._reference(log.segment_name(last), is_retained=True)

        # A marked base can be retained again, for example by a longer --keep. No writer reads the
        # mark of a base, so that mark is safe to remove.
        marked = {name for name in self.marks if name.startswith(f"{log.folder}/bases/")}
        no_longer_expired = marked - set(map(log.base_name, expired))
        plan.records_to_delete += [f"{MARKS}/{name}" for name in no_longer_expired]

    def _plan_oldest_base_marker(self, log: ArchivedLog, oldest: Stamp) -> None:
        """Plans to replace the log's markers by one that names `oldest`, its oldest start.

        If that start is within the retention period, an older base that is still needed may have
        been lost. The present marker then stays, so that `backup verify` reports the loss.
        """
        plan = self._plan
        if oldest.time_ms <= plan.keep_from_ms:
            plan.oldest_base_markers += [] if oldest == EMPTY else [log.oldest_base_marker(oldest)]
            outdated = [stamp for stamp in log.recorded_oldest_bases() if stamp != oldest]
            plan.records_to_delete += map(log.oldest_base_marker, outdated)

    def _reference_base(self, log: ArchivedLog, stamp: Stamp, *, is_retained: bool) -> int:
        """Records that a start needs its base's files, and the packs that the base's catalog lists.

        A catalog says for each pack of the base's state where the archive stores it.
        Returns the index of the segment with which the replay begins.
        """
        if stamp == EMPTY:
            return 1

        base = log.base(stamp)
        for file in (base.state, base.catalog):
            self._reference(Blob.of_base(file).name, is_retained=is_retained)

        download(self._archive, Blob.of_base(base.catalog), [self._catalog_file])
        with contextlib.closing(Catalog(self._catalog_file)) as catalog:
            for source in catalog:
                # A small pack is stored inside a segment. If that was damaged, a later base has
                # also uploaded the pack by itself, so both places count.
                self._reference(Blob.of_pack(source.pack).name, is_retained=is_retained)
                if source.segment:
                    self._reference(_segment_name(log, source), is_retained=is_retained)
        return base.segment

    def _reference_log(
        self,
        log: ArchivedLog,
        start: Stamp,
        first_segment: int,
        *,
        is_retained: bool,
        end: Stamp | None = None,
    ) -> None:
        """Records that a start needs all later segments, and their packs up to `end`.

        `first_segment` is 0 if it is unknown. Raises ArchiveDamaged if a segment after a retained
        start is missing or unreadable, because it is then unknown which packs are needed.
        """
        # First by the listing alone, which also covers the segments that the walk below skips.
        listed = log.segment_indexes()
        first = max((index for index in listed if index <= start.log_index + 1), default=0)
        for index in listed:
            if index >= first:
                self._reference(log.segment_name(index), is_retained=is_retained)

        for segment in segments_between(log, listed, start, end, first_segment):
            if not isinstance(segment, Hole):
                self._reference(log.segment_name(segment.first_index), is_retained=is_retained)
                for archived in segment.packs:
                    self._reference(Blob.of_pack(archived.pack).name, is_retained=is_retained)
            # A hole without a segment's index is no damage, but a gap that the archiver recorded.
            elif segment.segment and is_retained:
                raise ArchiveDamaged(segment.why)

    def _check_packs(self, log: ArchivedLog, stamp: Stamp) -> None:
        """Raises ArchiveDamaged if the archive lacks a pack of this base, which is the newest.

        Expired data may then hold the only copy of that pack's objects.
        """
        purged = self._archive.purged()
        fetch_base(log, stamp, self._state_file, self._catalog_file)
        with (
            contextlib.closing(connect_writer(self._state_file)) as state,
            contextlib.closing(Catalog(self._catalog_file)) as catalog,
        ):
            for digest in {digest for holder, digest in holdings(state) if holder not in purged}:
                if not all(self._exists(log, source) for source in catalog.sources(digest)):
                    raise ArchiveDamaged(
                        f"{log.base_name(stamp)} lacks the {describe_stored_file(digest)}"
                    )

    def _exists(self, log: ArchivedLog, source: Source) -> bool:
        """Whether a pack's segment or one of its copies is complete, and not marked as damaged."""

        def has(name: str, pieces: list[str]) -> bool:
            if name in self.marks and self._archive.read(f"{MARKS}/{name}") == b"damaged":
                return False
            listed = {one.name for one in self._plan.objects.get(name, ())}
            return all(piece in listed or self._archive.bucket.exists(piece) for piece in pieces)

        if source.segment and has(segment := _segment_name(log, source), [segment]):
            return True
        blob = Blob.of_pack(source.pack)
        return any(has(copy, blob.pieces(copy)) for copy in stored_copies(self._archive, blob))

    def _reference(self, name: str, *, is_retained: bool) -> None:
        """Records that a start needs an object. Any start prevents the object's deletion, and a
        retained start also prevents its mark."""
        self._unreferenced.discard(name)
        if is_retained:
            self._expired.discard(name)

    def _is_marked_long_enough(self, name: str) -> bool:
        """Whether the object was marked at least `wait_ms` ago, so that it may be deleted."""
        return name in self.marks and self.marks[name] <= self._marked_before_ms


def _restorable_timelines(starts_by_log: dict[ArchivedLog, list[Stamp]]) -> set[int]:
    """Returns the timelines in which the log of every group has a start for a replay."""
    incomplete = {log.timeline for log, stamps in starts_by_log.items() if not stamps}
    return {log.timeline for log in starts_by_log} - incomplete


def _without_copy_number(name: str) -> str:
    """Returns the name that all copies of a file share, because a needed file keeps them all.

    A segment's name is returned as it is.
    """
    return name.partition(".")[0]


def _segment_name(log: ArchivedLog, source: Source) -> str:
    """Returns the name of the segment that holds a small pack. It may be in an earlier timeline."""
    return dataclasses.replace(log, timeline=source.timeline).segment_name(source.segment)

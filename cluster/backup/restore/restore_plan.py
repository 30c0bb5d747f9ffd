"""Plans a whole-cluster restore: the states to install, and the packs that they need.

It only reads the archive, and writes only into a scratch folder.
"""

import contextlib
import dataclasses
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from sqlite3 import Connection

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.catalog import Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveTooNew
from quorepo.cluster.backup.archive.needed_files import holdings, needed_files
from quorepo.cluster.backup.archive.replay import (
    LATEST,
    Moment,
    RebuiltState,
    rebuild,
    refuse_too_old,
    starts,
    time_text,
    timeline_at,
)
from quorepo.cluster.backup.archive.timelines import groups_of, owner_of, timeline_numbers
from quorepo.cluster.backup.archive.unpacking import plan_packs
from quorepo.cluster.backup.restore.cut_operations import (
    RepairedOperation,
    repair_half_done_operations,
)
from quorepo.cluster.backup.restore.draft import Draft
from quorepo.cluster.backup.restore.former_safeguards import archived_safeguards
from quorepo.cluster.backup.restore.revocations import Narrowing, reapply_revocations
from quorepo.cluster.backup.restore.unread_changes import unread_changes
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.levels import cluster_level
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.cluster.state.machine.lookups.lfs import live_lfs_rows
from quorepo.cluster.state.machine.lookups.tier import stored_among, tier_of
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.errors import NotFound

CAUSE = "restore"


@dataclasses.dataclass(frozen=True, slots=True)
class RestoreSource:
    """The source of a whole-cluster restore: the archive, the timeline and the point in time."""

    archive: Archive
    groups: tuple[int, ...]  # that a node needs; the archive may have more
    narrowing: Narrowing
    moment: Moment = LATEST
    timeline: int | None = None  # None: the timeline that was in force at the moment
    keeps_stored: bool = False  # the node has a tier, so stored files need not come to its disk


class RestorePlan:
    """The group states that a whole-cluster restore will install, and the packs that they need.

    Create a plan with the function `planned`.
    """

    def __init__(
        self, wanted: RestoreSource, number: int, folder: Path, stack: contextlib.ExitStack
    ):
        self._wanted = wanted
        self._number = number  # of the new timeline
        self._folder = folder
        self._stack = stack
        self.notes: list[str] = []
        self.missing: list[str] = []  # why entries up to the moment are lacking
        self.unread: list[str] = []  # later changes of access that need a newer release

        self.timeline = wanted.timeline or self._choose_timeline()
        refuse_too_old(wanted.archive, self.timeline, wanted.moment)

        # The directory comes last: in a growing archive it then knows every repository's path.
        self.groups = {
            log.group: self._rebuild(log, "moment", wanted.moment)
            for log in reversed(self._logs(self.timeline))
        }
        self.missing += [one.missing for one in self.groups.values() if one.missing]
        self.notes += [text for one in self.groups.values() for text in one.passed_over]
        self.notes += [one.time_warning for one in self.groups.values() if one.time_warning]

        # Access that was revoked after the moment must stay revoked, so later states are read too.
        later = list(self._later_directories())
        newest = later[-1] if later else self.groups[GROUP_DIRECTORY]
        self.revocations_known_until_ms = newest.known_until_ms or newest.position.log_time_ms
        # The restored refs may have been hidden only then, or only later.
        self.safeguards = [
            archived_safeguards(self.groups[GROUP_DIRECTORY].log, wanted.moment.time_ms),
            archived_safeguards(newest.log),
        ]

        states = {group: one.state for group, one in self.groups.items()}
        draft = Draft(states, CAUSE, time.time_ns() // 1_000_000)
        self.draft = draft
        draft.begin_timeline(number, CAUSE, owner_of(wanted.archive, self.timeline) or "")
        for one in later:  # a revocation may bring a record of its level along
            draft.apply(GROUP_DIRECTORY, log_pb2.RaiseLevel(level=cluster_level(one.state)))
        self.voters = draft.forget_members()

        self.purged = draft.purge(wanted.archive.purged())
        self.repaired: list[RepairedOperation] = repair_half_done_operations(
            draft, later[0].state if later else None
        )

        ends = [(one.state, self._later_storage(one.log.timeline)) for one in later]
        carried = reapply_revocations(draft, ends, wanted.narrowing)
        self.revoked, self.restricted, self.lost_rules = carried

        self.tier_id = b""  # at the moment
        self.stored = {group: self._take_tier_rows(one) for group, one in self.groups.items()}
        self.sources: dict[int, list[Source]] = {}  # of the other files
        self._plan_sources()

    def fetch_from_archive(self, names: Collection[bytes]) -> None:
        """Adds these packs and LFS files to those that the restore downloads from the backup
        archive, instead of leaving them in the tier.
        """
        for stored in self.stored.values():
            for name in names:
                stored.pop(name, None)
        if names:
            self._plan_sources()

    def enable_tier(self, tier_id: bytes) -> None:
        """Enables the tier in the restored states, and records which files it already has; call it
        once their lists of packs are final.

        Files that are not in `stored` go into the backlog.
        """
        for group in self.draft.storage:
            self.draft.apply(group, log_pb2.EnableTier(tier_id=tier_id))
            names = list(self.stored[group])
            self.draft.apply(group, log_pb2.Stored(tier_id=tier_id, epoch=1, names=names))

    def _take_tier_rows(self, rebuilt: RebuiltState) -> dict[bytes, Source]:
        """Deletes the state's tier rows, because they say nothing of today's stores. Returns the
        needed files that were stored, each with its own source in the archive (rule S3)."""
        state, stored = rebuilt.state, {}
        if (tier := tier_of(state)) is None:
            return {}
        self.tier_id = tier.tier_id
        for _, pack in needed_files(state) if self._wanted.keeps_stored else ():
            if stored_among(state, [pack.digest]):
                known = rebuilt.catalog.sources(pack.digest)
                itself = (one for one in known if one.pack.digest == pack.digest)
                stored[pack.digest] = next(itself, Source(pack))
        for table in ("tier", "stored", "backlog"):
            state.execute(f"DELETE FROM {table}")  # noqa: S608
        return stored

    def _plan_sources(self) -> None:
        for group, one in self.groups.items():
            self.sources[group] = plan_packs(one, is_held=self.stored[group].__contains__)

    @property
    def known_until_ms(self) -> int | None:
        """Returns the time after which the restore may lack pushes because the archived log ends;
        None if the log reaches the requested restore point.

        The directory does not count: it holds no pushes, and its log may have been idle for long.
        """
        ends = (self.groups[group].known_until_ms for group in self.draft.storage)
        return min((end for end in ends if end is not None), default=None)

    def damaged(self, lost: Mapping[bytes, str]) -> dict[str, str]:
        """Returns the paths of the repositories that need a lost pack, each with the cause of a
        loss.
        """
        query = (
            "SELECT coalesce(deleted_path, repository_id) || ' (deleted)' FROM repositories"
            " WHERE repository_id = ?"
        )
        damaged = {}
        for state in self.draft.storage.values() if lost else ():
            for key, digest in holdings(state):
                if digest in lost:
                    (deleted,) = state.execute(query, (key,)).fetchone()
                    damaged[min(paths_of(self.draft.directory, key), default=deleted)] = lost[
                        digest
                    ]
        return damaged

    def last_restorable_ms(self, lost: Mapping[bytes, str]) -> int | None:
        """Returns the last time that can be restored without missing entries or packs; None if the
        archive does not reach back that far.
        """
        ends = [one.known_until_ms or 0 for one in self.groups.values() if one.missing]
        for state in self.draft.storage.values():
            for table in ("packs", "removed_packs"):
                rows = state.execute(
                    f"SELECT digest, coalesce(time_ms, arrived_ms) FROM {table} AS p"  # noqa: S608
                    " LEFT JOIN transactions AS t"
                    " ON t.repository_id = p.repository_id AND counter = added_counter"
                )
                ends += [time_ms for digest, time_ms in rows if digest in lost]
            ends += [r.arrived_ms for _, r in live_lfs_rows(state) if lfs_name(r.oid) in lost]
        last_ms = min(ends, default=0) - 1
        reaches = (any(s.time_ms <= last_ms for s in starts(g.log)) for g in self.groups.values())
        return last_ms if all(reaches) else None

    def _logs(self, timeline: int) -> list[ArchivedLog]:
        archive = self._wanted.archive
        groups = {*self._wanted.groups, *groups_of(archive, timeline)}
        return [ArchivedLog(archive, timeline, group) for group in sorted(groups)]

    def _choose_timeline(self) -> int:
        archive = self._wanted.archive
        newest = timeline_at(archive, self._wanted.moment)
        numbers = [n for n in timeline_numbers(archive) if n <= newest and n < self._number]
        for number in reversed(numbers[1:]):
            if all(map(starts, self._logs(number))):
                return number
            # Its cluster may never have started, or the archive may lack all that it wrote.
            self.missing.append(
                f"timeline {number} has no base; if its cluster took no writes, name an earlier "
                "timeline with --timeline"
            )
        return min(numbers, default=newest)

    def _later_directories(self) -> Iterator[RebuiltState]:
        """The directory at the end of the restored timeline, and of each timeline since."""
        archive = self._wanted.archive
        first = self.timeline + (self._wanted.moment == LATEST)
        for number in (n for n in timeline_numbers(archive) if first <= n < self._number):
            try:
                later = self._readable_end(ArchivedLog(archive, number, GROUP_DIRECTORY))
            except (NotFound, ArchiveDamaged) as error:
                self.notes.append(f"revocations may be missing: {error.message}")
                continue
            if later.missing:
                self.notes.append(f"revocations may be missing: {later.missing}")
            yield later

    def _later_storage(self, timeline: int) -> Iterator[Connection]:
        """Yields the storage groups at the end of a timeline, and rebuilds them only then."""
        for group in self.draft.storage:
            log = ArchivedLog(self._wanted.archive, timeline, group)
            try:
                end = self._rebuild(log, "end", LATEST)
            except (NotFound, ArchiveDamaged, ArchiveTooNew) as error:
                self.notes.append(f"later moves may be missing: {error.message}")
                continue
            if end.missing:
                self.notes.append(f"later moves may be missing: {end.missing}")
            yield end.state

    def _readable_end(self, log: ArchivedLog) -> RebuiltState:
        """Rebuilds the last state that this release understands, and adds the rest to `unread`."""
        moment, rebuilt = LATEST, None
        try:
            while rebuilt is None:
                try:
                    rebuilt = self._rebuild(log, "end", moment)
                except ArchiveTooNew as error:
                    moment = Moment(index=error.index - 1)
            return rebuilt
        finally:  # also if no base is old enough
            if moment != LATEST:
                index = rebuilt.position.applied_index if rebuilt else 0
                since = f" after {time_text(rebuilt.position.log_time_ms)}" if rebuilt else ""
                self.unread.append(f"all changes of access in timeline {log.timeline}{since}")
                self.unread += unread_changes(log, index)

    def _rebuild(self, log: ArchivedLog, name: str, moment: Moment) -> RebuiltState:
        rebuilt = rebuild(log, self._folder / f"{name}-{log.timeline}", moment)
        self._stack.callback(rebuilt.close)
        return rebuilt


@contextlib.contextmanager
def planned(wanted: RestoreSource, number: int, folder: Path) -> Iterator[RestorePlan]:
    """Plans a restore from the archive, and closes the plan's resources after the block.

    `number` is the restored cluster's timeline. Raises NotFound and the archive's errors.
    """
    with contextlib.ExitStack() as stack:
        yield RestorePlan(wanted, number, folder, stack)

"""Makes a stopped node that survived the loss of its cluster the only voter of a new cluster, in a
new timeline.

The order: record the attempt, claim the timeline, wait out the leases, prepare all groups' states
and packs, record that, install the states. Until the second record, the old states and logs are
untouched. After it, a retry needs neither them nor the archive.

The new cluster continues one history: the survivor's. The archive adds to it only if it has the
same.
"""

import asyncio
import contextlib
import dataclasses
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable, ArchiveUnusable
from quorepo.cluster.backup.archive.needed_files import holdings
from quorepo.cluster.backup.archive.succession import ArchiveWatch, longest_lease_s, supersede
from quorepo.cluster.backup.archive.timelines import owner_of
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.backup.restore.cut_operations import repair_half_done_operations
from quorepo.cluster.backup.restore.draft import Draft
from quorepo.cluster.backup.restore.former_safeguards import (
    archived_safeguards,
    laxer_settings,
    refuse_laxer,
)
from quorepo.cluster.backup.restore.installing import install_packs, install_state
from quorepo.cluster.backup.restore.smallest_packs import merge_smallest_packs
from quorepo.cluster.backup.site import dropping
from quorepo.cluster.backup.site.disagreements import (
    Disagreement,
    different_from_first,
    find_disagreements,
)
from quorepo.cluster.backup.site.inquiry import renewed_fence_record
from quorepo.cluster.backup.site.longest_log import LogExtension, LongestLog, ScratchState
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.members.formation import voter
from quorepo.cluster.members.histories import Relation
from quorepo.cluster.members.lost_majority import (
    RecoveryProgress,
    Survivor,
    copy_states,
    most_up_to_date,
)
from quorepo.cluster.members.safeguards import read_safeguards
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.cluster.state.machine.lookups.tier import stored_names
from quorepo.cluster.state.machine.membership import CANCELLED, CANCELLING, RUNNING
from quorepo.cluster.wrong_disk import FILE_NAME as WRONG_DISK_FILE
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.disk.layout import GroupLayout, write_durably
from quorepo.storage.disk.lfs_files import lfs_folders, lfs_name, lfs_oids_in
from quorepo.storage.disk.presence import exists
from quorepo.storage.disk.syncing import sync_file_system
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import Rejected
from quorepo.storage.failpoints import failpoint
from quorepo.storage.limits import StorageLimits

Report = dict[str, Any]  # as `-o json` prints it
Committed = Mapping[int, int]  # by group: an index that the old members know to be committed

_NO_FINDINGS: Report = {
    "older_copies": [],
    "disagreements": [],
    "failing": [],
    "dropped": [],
    "kept_journal": None,
    "laxer_settings": {},
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TakeoverSettings:
    """The settings of a takeover, from the command line and the node's configuration."""

    cause: str  # recover, promote
    peer_address: str
    marker: Path | None = None  # the file beside the certificates that names the cluster
    limits: StorageLimits = dataclasses.field(default_factory=StorageLimits)
    url: str = ""
    key_file: Path | None = None
    lease_s: float = 0.0
    watch_s: float = 0.0  # for that long, a recovery watches whether the archive advances
    without_archive: bool = False
    fresh_ms: int = 0  # the survivor has every write that was acknowledged before
    exported: bool = False  # the survivor's history continues, whatever others there are
    drops_failing: bool = False  # a log may end before an entry that cannot be applied
    lost: tuple[str, ...] = ()  # for that: the nodes whose disks cannot be compared
    safeguards: archive_pb2.Safeguards = dataclasses.field(default_factory=archive_pb2.Safeguards)
    allow_laxer_settings: bool = False


class Takeover:
    """Turns a stopped, surviving node into the only voter of a new cluster.

    The caller holds the data directory's lock. Call `claim`, then `complete`.
    """

    def __init__(
        self, survivor: Survivor, settings: TakeoverSettings, compared: Sequence[Survivor] = ()
    ) -> None:
        """Sets up a new or interrupted takeover; changes nothing. `compared` are other disks of the
        cluster. Raises Rejected for a superseded survivor, and ArchiveUnavailable."""
        self._survivors = [survivor, *compared]
        self._survivor, self._settings, self._data_dir = survivor, settings, survivor.data_dir
        self._groups = [one.group for one in survivor.groups]
        self._scratch = self._data_dir / "recovery"
        self._me = voter(survivor.node, survivor.replica_id, settings.peer_address)
        begun = RecoveryProgress.read(self._data_dir)
        self._is_retry = begun is not None
        self._record = begun or RecoveryProgress(str(uuid.uuid4()), survivor.cluster_id)
        self._record.survivor = survivor
        self._archive: Archive | None = None
        self._watch: ArchiveWatch | None = None
        self.logs: dict[int, ArchivedLog] = {}  # of the old timeline, if they are to be read
        if self._record.report is None:
            self._find_timeline()
        else:  # an older release may have prepared it
            archived = {"archived_groups": self._groups if self._record.report["archive"] else []}
            self._record.report = _NO_FINDINGS | archived | self._record.report

    @property
    def is_prepared(self) -> bool:
        """Whether an interrupted takeover has already built the new cluster's states, so that only
        their installation is left.
        """
        return self._record.report is not None

    def _find_timeline(self) -> None:
        settings, record = self._settings, self._record
        fence_record = FenceRecord.read(self._data_dir, record.former)
        if settings.url and not settings.without_archive:
            archive = self._archive = Archive.open(settings.url, settings.key_file)
            fence_record = renewed_fence_record(archive, fence_record)
            self.logs = {g: ArchivedLog(archive, fence_record.timeline, g) for g in self._groups}
            # A take-over may replace a live site. After the claim, it is too late to refuse.
            if settings.cause == "recover" and not fence_record.superseded_by:
                self._watch = ArchiveWatch(self.logs.values(), settings.watch_s)
        if settings.url and (later := fence_record.superseded_by):
            owner = owner_of(self._archive, later) if self._archive else None
            if owner != record.cluster_id:
                raise Rejected(
                    f"this node's cluster was superseded by timeline {later} of the archive "
                    f"(cluster {owner or 'unknown'})",
                    unchanged=True,
                    next_step=f"{advice_to_empty()}, and add the node to that cluster; if that "
                    "cluster is lost too: quorepo restore --from URL; to make this disk a separate "
                    "cluster, run this without backup.url",
                )
        following = max(fence_record.timeline, self._survivor.timeline) + 1
        record.timeline = max(record.timeline, following)

    def preview(self, committed: Committed, scratch: Path | None = None) -> Report:
        """Returns the report that a takeover would give now. Fetches no pack; claims nothing.
        With a `scratch` folder, it writes only there. Raises FailingEntry unless it may drop it."""
        if self._record.report is not None:
            return self._record.report | {"new_cluster_id": None}
        folder = (scratch or self._data_dir) / "recovery-preview"
        try:
            disagreements = self._compare()
            with self._copies(folder, disagreements, scratch) as logs:
                return self._draft(logs, committed, disagreements)[1]
        finally:
            _remove(folder)

    def check(self, report: Report) -> None:
        """Raises Rejected if the report of a takeover's dry run shows a risk that the operator has
        not yet accepted, such as diverged logs.
        """
        if self.is_prepared:
            return
        if self._settings.drops_failing:
            dropping.check_drop(_cuts(report), self._survivors, self._settings.lost)

        relations = (one["relation"] for one in report["disagreements"])
        if not self._settings.exported and any(map(self._may_be_other_history, relations)):
            raise Rejected(
                "the logs differ, or cannot be compared, and the new cluster can continue only one",
                unchanged=True,
                next_step="run quorepo node export for each disk; then run quorepo cluster recover "
                'with --exported on the node to continue with; see "Machines restored from '
                'snapshots" in docs/recovery.md',
            )
        if not self._settings.allow_laxer_settings:
            refuse_laxer(report["laxer_settings"])

    def most_advanced(self, report: Report) -> Survivor:
        """Returns the surviving node with the longest Raft log, among those that have not diverged
        from this node's according to the dry run's `report`.

        Raises Rejected if none is the longest in every group.
        """
        if self.is_prepared:
            return self._survivor
        disagreements = [Disagreement.from_report(one) for one in report["disagreements"]]
        different = {one.data_dir for one in different_from_first(self._survivors, disagreements)}
        survivors = dropping.without_dropped(_cuts(report), self._survivors)
        best = most_up_to_date([one for one in survivors if one.data_dir not in different])
        return next(one for one in self._survivors if one.data_dir == best.data_dir)

    def _compare(self) -> list[Disagreement]:
        is_restored = self._settings.exported or any(one.refused for one in self._survivors)
        return find_disagreements(self._survivors, self.logs, may_be_restored=is_restored)

    def _former_safeguards(self) -> Iterator[archive_pb2.Safeguards]:
        """Yields the old members' safeguards, as the disks and the archive know them."""
        for survivor in self._survivors:
            if known := read_safeguards(survivor.data_dir):
                yield from known.members.values()
        if GROUP_DIRECTORY in self.logs:
            yield archived_safeguards(self.logs[GROUP_DIRECTORY])

    def _may_be_other_history(self, relation: Relation) -> bool:
        # A second site's learner may be far behind, and its takeover must not wait for an export.
        is_suspect = relation == Relation.UNKNOWN and self._settings.cause == "recover"
        return is_suspect or relation == Relation.DIFFERENT

    def _archived_groups(self, disagreements: Sequence[Disagreement]) -> list[int]:
        """Returns the groups whose archived logs are used. If one may be another history, so may
        be whatever the others add."""
        own = [one for one in disagreements if one.is_with_archive and one.concerns(self._survivor)]
        if any(self._may_be_other_history(one.relation) for one in own):
            return []
        foreign = {one.group for one in own if one.relation == Relation.FOREIGN}
        return [group for group in self.logs if group not in foreign]

    def claim(self, say: Callable[[str], None]) -> None:
        """Fences the old cluster, by creating the next timeline in the archive.

        Raises the errors of `supersede`. A recovery raises Rejected if the archive advances.
        """
        if self._watch:
            self._watch.refuse_advance(say)

        self._record.save(self._data_dir)
        failpoint("recover.after_begin")
        if self._archive is None:
            return
        timeline = archive_pb2.Timeline(
            number=self._record.timeline,
            cluster_id=self._record.cluster_id,
            groups=self._groups,
            begun_ms=time.time_ns() // 1_000_000,
            cause=self._settings.cause,
            parent=self._record.timeline - 1,
        )
        try:
            supersede(self._archive, timeline, say, self._settings.lease_s)
        except ArchiveUnavailable, ArchiveUnusable:
            if not self._is_retry:
                RecoveryProgress.remove(self._data_dir)  # nothing is claimed, so the node may start
            raise

    def complete(self, committed: Committed, *, must_be_whole: bool = False) -> Report:
        """Finishes a takeover: builds the new cluster's states from this node's log and the
        archive, and installs them in the data directory.

        With `must_be_whole`, raises Rejected rather than lose an entry or a pack.
        """
        if self._record.report is None:
            report = self._prepare(committed)
            if must_be_whole and (lacking := [*report["missing"], *report["damaged"]]):
                raise Rejected(
                    f"the archive lacks data of the old site: {'; '.join(lacking)}",
                    next_step="run quorepo backup now there and repeat this; or accept the loss "
                    "with --force in place of --planned",
                )
            sync_file_system(self._scratch)
            failpoint("recover.before_prepared")
            self._record.report = report | {"new_cluster_id": self._record.cluster_id}
            self._record.save(self._data_dir)
        self._install()
        return self._record.report

    @contextlib.contextmanager
    def _copies(
        self, folder: Path, disagreements: Sequence[Disagreement], scratch: Path | None = None
    ) -> Iterator[dict[int, LongestLog]]:
        archived = {group: self.logs[group] for group in self._archived_groups(disagreements)}
        _remove(folder)
        folder.mkdir(mode=0o700)
        paths = {group: _state_in(folder, group) for group in self._groups}
        tails = asyncio.run(copy_states(self._data_dir, paths, scratch))
        with contextlib.ExitStack() as stack:
            logs = {}
            for group, path in paths.items():
                logs[group] = LongestLog(path, tails[group], archived.get(group))
                stack.callback(logs[group].close)
            yield logs

    def _join(
        self, logs: Mapping[int, LongestLog], disagreements: Sequence[Disagreement]
    ) -> list[LogExtension]:
        """Applies each group's log, and dates what it may lack. Raises FailingEntry, Rejected."""
        own = [one for one in disagreements if one.concerns(self._survivor)]
        is_in_doubt = self._survivor.refused or any(
            self._may_be_other_history(one.relation) for one in own
        )

        extensions = []
        for group, log in logs.items():
            extension = log.build()
            if log.failing and not self._settings.drops_failing:
                raise log.failing
            if log.failing and group in self.logs:  # even if its log is not used
                dropping.check_archive(self.logs[group], log.failing)

            if log.failing:
                extension.not_known_after_ms = log.position.log_time_ms
            elif not is_in_doubt:  # the majority that this disk last saw may be of other copies
                fresh_ms = self._settings.fresh_ms
                extension.not_known_after_ms = max(extension.not_known_after_ms, fresh_ms)
            for one in own:
                if (one.group, one.relation) == (group, Relation.DIFFERENT):
                    extension.not_known_after_ms = min(extension.not_known_after_ms, one.shared_ms)
            extensions.append(extension)
        return extensions

    def _findings(
        self, logs: Mapping[int, LongestLog], disagreements: Sequence[Disagreement]
    ) -> Report:
        """Returns the part of the report about other histories and failing entries."""
        failing = [log.failing for log in logs.values() if log.failing]
        cuts = {one.group: one.index for one in failing}
        # What differs only after a failing entry is dropped on both sides.
        remaining = (one for one in disagreements if one.index <= cuts.get(one.group, one.index))
        dropped = dropping.dropped_changes(cuts, self._survivors)
        return {
            "older_copies": [
                {"node": one.node, "data_dir": str(one.data_dir), "refused": one.refused}
                for one in self._survivors
                if one.refused
            ],
            "disagreements": [dataclasses.asdict(one) for one in remaining],
            "archived_groups": self._archived_groups(disagreements),
            "failing": [
                {"group": one.group, "index": one.index, "kind": one.kind, "cause": one.cause}
                for one in failing
            ],
            "dropped": [dataclasses.asdict(one) for one in dropped],
            "kept_journal": None,
        }

    def _draft(
        self,
        logs: Mapping[int, LongestLog],
        committed: Committed,
        disagreements: Sequence[Disagreement],
    ) -> tuple[Draft, Report]:
        record, archive, cause = self._record, self._archive, self._settings.cause
        extensions = self._join(logs, disagreements)
        votes = (VoteFile(self._data_dir / "votes" / f"group-{group}.vote") for group in logs)
        actor, now_ms = f"{cause}:{record.cluster_id}", time.time_ns() // 1_000_000
        states = {group: log.state for group, log in logs.items()}
        draft = Draft(states, actor, now_ms, max(vote.term for vote in votes))
        draft.begin_timeline(record.timeline, cause, record.former)
        purged = draft.purge(archive.purged()) if archive else []
        repaired = repair_half_done_operations(draft)
        # These would keep the only voter drained or a learner, and hold up the next `node add`.
        draft.directory.execute("DELETE FROM node_marks")
        draft.directory.execute(
            "UPDATE membership_changes SET state = ?, ended_ms = ? WHERE state IN (?, ?)",
            (CANCELLED, now_ms, RUNNING, CANCELLING),
        )
        for group, log in logs.items():
            draft.configure(group, self._alone(log, actor))
        return draft, {
            "new_cluster_id": None,
            "timeline": record.timeline - 1,
            "new_timeline": record.timeline,
            "archive": archive.bucket.url.location if archive else None,
            "lease_s": longest_lease_s(archive, record.timeline) if archive else 0,
            "result": [dataclasses.asdict(extension) for extension in extensions],
            "missing": list(
                filter(None, (_missing(extension, committed) for extension in extensions))
            ),
            "damaged": [],
            "purged": purged,
            "mended": [one._asdict() for one in repaired],
            "laxer_settings": laxer_settings(self._settings.safeguards, self._former_safeguards()),
            **self._findings(logs, disagreements),
        }

    def _alone(self, log: LongestLog, actor: str) -> log_pb2.Configuration:
        """Returns a configuration of this replica alone. It lists all others as removed, so that
        they are refused if they return."""
        before = log_pb2.Configuration.FromString(log.position.configuration or b"")
        gone = {one.replica_id for one in before.replicas}.union(before.removed_replica_ids)
        gone.update(replica_id for replica_id, _ in self._survivor.others)
        removed = sorted(gone - {self._me.replica_id})
        return log_pb2.Configuration(replicas=[self._me], removed_replica_ids=removed, actor=actor)

    def _prepare(self, committed: Committed) -> Report:
        self._scratch.mkdir(mode=0o700, exist_ok=True)
        disagreements = self._compare()
        with self._copies(self._scratch / "states", disagreements) as logs:
            draft, report = self._draft(logs, committed, disagreements)
            self.check(report)  # the archive may have grown since the preview
            if cuts := _cuts(report):
                dropped = dropping.dropped_changes(cuts, self._survivors)
                report["kept_journal"] = str(dropping.keep_journal(self._survivor, dropped))

            damaged: set[str] = set()
            for group, log in logs.items():
                scratch = GroupLayout(self._scratch, group)
                scratch.quarantine.mkdir(mode=0o700, parents=True, exist_ok=True)
                stored = set(stored_names(log.state))  # a node loads these when it needs them
                held = _held(GroupLayout(self._data_dir, group)) | stored
                lost = log.gather_packs(held, scratch.quarantine)
                merge_smallest_packs(log.state, scratch, self._settings.limits, lost | held)
                install_packs(self._data_dir, log, scratch.quarantine, lost, stored)
                damaged.update(key for key, digest in holdings(log.state) if digest in lost)
            paths = (min(paths_of(draft.directory, key), default=key) for key in damaged)
            return report | {"damaged": sorted(paths)}

    def _install(self) -> None:
        data_dir, cluster_id = self._data_dir, self._record.cluster_id
        identity = NodeIdentity.open(data_dir, self._survivor.node, start=False)
        for group in self._groups:
            prepared = _state_in(self._scratch / "states", group)
            if exists(prepared):  # else an earlier run has installed it
                moving = self._scratch / "moving"  # a copy, because installing takes the file away
                _remove(moving)
                moving.mkdir()
                install_state(data_dir, ScratchState(Path(shutil.copy(prepared, moving))))
                prepared.unlink()
            failpoint("recover.after_group")
        failpoint("recover.before_identity")
        identity.joined(cluster_id, log_pb2.Configuration(replicas=[self._me])).save(data_dir)
        failpoint("recover.after_identity")
        if self._settings.marker is not None:
            write_durably(self._settings.marker, f"{cluster_id}\n".encode())
        (data_dir / "known-disks.json").unlink(missing_ok=True)
        (data_dir / WRONG_DISK_FILE).unlink(missing_ok=True)  # the new cluster counts on this disk
        _remove(self._scratch)
        failpoint("recover.before_end")
        RecoveryProgress.remove(data_dir)


def _cuts(report: Report) -> dropping.Cuts:
    return {one["group"]: one["index"] for one in report["failing"]}


def _missing(extension: LogExtension, committed: Committed) -> str:
    known, missing = committed.get(extension.group, 0), extension.missing
    if not missing and known > extension.log_ends_at:
        missing = (
            f"entries {extension.log_ends_at + 1} to {known}, which another old member knows of"
        )
    return missing and f"group {extension.group}: {missing}"


def _held(layout: GroupLayout) -> set[bytes]:
    files = (oid for folder in lfs_folders(layout) for oid in lfs_oids_in(folder))
    return packs_anywhere(layout).union(map(lfs_name, files))


def _state_in(folder: Path, group: int) -> Path:
    return folder / str(group) / "state.sqlite3"


def _remove(folder: Path) -> None:
    if exists(folder):
        shutil.rmtree(folder)

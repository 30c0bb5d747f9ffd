"""Backs up one group while this node leads it: decides when to check the archive and write a
snapshot, and when a `backup now` request is complete.

One thread calls `upload`, and another calls `keep_restorable`, so a base delays no segment.
"""

import contextlib
import logging
import math
import sqlite3
import time
from collections.abc import Callable, Sequence

from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole, Stamp
from quorepo.cluster.backup.archive.bases import OpenTier, write_base
from quorepo.cluster.backup.archive.core_feed import now_ms
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.maintenance.trial_report import last_verification
from quorepo.cluster.backup.archive.replay import EMPTY, time_text
from quorepo.cluster.backup.archiver.backup_status import GAP_SHOWN_MS
from quorepo.cluster.backup.archiver.log_upload import LogUpload
from quorepo.cluster.backup.archiver.needed_objects import NeededObjects, ObjectLost, PackPurged
from quorepo.cluster.backup.archiver.own_timeline import OwnTimeline
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import holder_of, stored_among
from quorepo.cluster.state.machine.rewind_records import last_rewind
from quorepo.internal.v1 import archive_pb2, archiver_pb2
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import Rejected
from quorepo.storage.processes.logs import fields

logger = logging.getLogger(__name__)

_ROUNDS_PER_CHECK = 30
_CHECK_INTERVAL_S_MAX = 60.0
_SMALL_BASE_BYTES = 1024**2  # such a base need not wait for the log to outweigh it
_BASE_ENTRIES_MIN = 50_000  # then a base is written early, because a restore applies them all
_PARTS_MAX = 1000  # a base archives a merged pack itself if it was made of more pushed packs
_LOADS_MAX = 10  # after one base; the tier's check finds the other files


class PacksLost(Rejected):
    """Raised when a group's state refers to packs that neither this disk nor the archive has."""


class StoredFilesLost(Rejected):
    """Raised when evicted files are missing from both the backup archive and the tier.

    `backup now` still succeeds, because the archive has all other data.
    """


class GroupBackup:
    """Backs up one Raft group during one term in which this node leads it.

    A former leader may still be uploading when the new leader starts. That is safe, because the
    archive allows concurrent writers.
    """

    def __init__(
        self,
        timeline: OwnTimeline,
        group: int,
        view: archiver_pb2.CoreBackupGroup,
        config: BackupSection,
        on_progress: Callable[[], None],
        open_tier: OpenTier | None = None,
    ) -> None:
        self.view = view  # the caller keeps it current
        self._timeline, self._node, self._config = timeline, timeline.node, config
        self._record = timeline.find_or_create()
        self._on_progress, self._open_tier = on_progress, open_tier
        self._log = ArchivedLog(timeline.archive, self._record.number, group)
        self._upload = LogUpload(
            self._log,
            self._node,
            on_progress=on_progress,
            on_gap=self._note_broken,
            on_hole=self._note_hole,
        )
        self._needed: NeededObjects | None = None
        self._base = view.progress.base_name, view.progress.base_ms
        self._gap = view.progress.gap, view.progress.gap_ms
        self._is_gap_open = False  # one was noticed since this leader's last base
        self._broken_ms = view.progress.broken_ms
        self._breaks = 0
        self._writes_base = False
        self._lost: dict[tuple[str, bytes], set[int]] = {}  # with the files that were of no use
        self._lost_stored: set[bytes] = set()  # those of them that the tier should have
        self._completed: list[bytes] = []
        self._checked_at = -math.inf
        self._answered_failure_ms = 0

    def progress(self) -> archiver_pb2.ArchiveProgress:
        """How far the group is backed up: its last archived entry, newest base and last gap."""
        return archiver_pb2.ArchiveProgress(
            granted=self._completed,  # first, so that the rest is not older
            timeline=self._record.number,
            begun_ms=self._record.begun_ms,
            index=self._upload.index,
            writes_base=self._writes_base,  # after the index, so that a later base is not older
            base_name=self._base[0],
            base_ms=self._base[1],
            broken_ms=self._broken_ms,
            gap=self._gap[0],
            gap_ms=self._gap[1],
        )

    def upload(self) -> None:
        """Uploads the log segments that are due, and a record of the progress (a receipt)."""
        interval_s = 0 if self.view.segment_full else self._config.segment_interval_s
        self._upload.step(self.view.applied_index, interval_s)

    def keep_restorable(self, requests: Sequence[archiver_pb2.BackupWish]) -> None:
        """Checks that the archive is complete, and writes a state snapshot (a base), if either is
        due.

        Then marks the backup requests as done.
        """
        if self._lost_stored:
            self._node.read(self._log.group, self._forget_unneeded)

        waiting = [
            request for request in requests if request.archive and request.id not in self._completed
        ]
        pause_s = min(_ROUNDS_PER_CHECK * self._config.segment_interval_s, _CHECK_INTERVAL_S_MAX)
        if waiting or time.monotonic() - self._checked_at >= pause_s or self._is_base_due():
            self._checked_at = -math.inf  # so that a check that fails is due again immediately
            breaks = self._breaks
            self._check_and_write_base(waiting)
            if breaks != self._breaks:
                return  # the upload found a new gap meanwhile; the next step checks again

            self._checked_at = time.monotonic()
            if not self._lost_packs():
                self._broken_ms = 0
            elif not self._broken_ms:
                self._broken_ms = now_ms()

        if count := self._lost_packs():
            raise PacksLost(
                f"{count} packs of group {self._log.group} are neither on this node's "
                "disk nor in the archive",
                next_step="quorepo cluster verify repairs them from other nodes",
            )

        # Lost packs keep a request waiting. Lost files of the tier are only reported.
        self._completed = [request.id for request in requests if request.archive]
        if self._lost_stored:
            raise StoredFilesLost(
                f"the archive and the tier lack {len(self._lost_stored)} of the stored files, so "
                "their repositories cannot be restored; the backup of the others continues",
                next_step="quorepo tier status names the repositories; when the files are back, "
                "run quorepo backup now",
            )

    def _check_and_write_base(self, waiting: Sequence[archiver_pb2.BackupWish]) -> None:
        """Writes a base if the newest moment is not restorable, or if one is due or requested."""
        self._record = self._timeline.find_or_create()
        if waiting or not self._upload.index:
            self._upload.write_receipt()

        why = self._lack(again=bool(waiting)) or self._reason_for_base(waiting)
        if why:
            self._writes_base = True
            try:
                self._write_base(why)
            finally:
                self._writes_base = False

    def _lost_packs(self) -> int:
        return sum(digest not in self._lost_stored for _, digest in self._lost)

    def _forget_unneeded(self, state: sqlite3.Connection) -> None:
        log_ms = load_position(state).log_time_ms
        gone = {name for name in self._lost_stored if not holder_of(state, name, log_ms)}
        self._lost_stored -= gone
        self._lost = {key: files for key, files in self._lost.items() if key[1] not in gone}

    def _load_lost(self) -> None:
        """Asks the core to load the stored files that the archive lacks. A peer may have them; if
        none has, the load makes the tier report the loss."""
        group, known = self._log.group, self._lost_stored
        holders = {digest: holder for holder, digest in self._lost if self._open_tier}
        stored = self._node.read(group, lambda state: stored_among(state, holders))
        self._lost_stored = {file.digest for file in stored}
        for name in sorted(self._lost_stored - known)[:_LOADS_MAX]:
            self._node.load(group, holders[name], name)

    def _note_broken(self) -> None:
        self._broken_ms = self._broken_ms or now_ms() - self.view.behind_ms
        self._breaks += 1
        self._checked_at = -math.inf

    def _lack(self, *, again: bool) -> str:
        """Returns why the newest moment cannot be restored, or "" if it can."""
        index, needed = self._upload.index, self._needed
        # A restore takes the newest base, which may be a rival's.
        stamp = max([*self._log.bases(), *([needed.stamp] if needed else [])], default=None)
        try:
            if stamp is None:
                if self._base[0].startswith(f"{self._log.folder}/"):  # from the last leader
                    raise ObjectLost(f"{self._base[0]} is missing")
                return "the group has no base"
            if needed is None or needed.stamp != stamp:
                needed = self._adopt(stamp)
            needed.check(index, again=again)
        except PackPurged as fault:
            return str(fault)
        except ObjectLost as fault:
            self._note_gap(f"the store has lost objects ({fault})", f"before {time_text(now_ms())}")
            self._upload.write_receipt()  # it also writes the notes of purges again
            return str(fault)
        except ArchiveDamaged as fault:
            assert stamp is not None
            since_ms = needed.time_ms if needed and needed.index < index else stamp.time_ms
            self._note_gap(str(fault), f"from {time_text(since_ms)} to {time_text(now_ms())}")
            return str(fault)
        return ""

    def _note_hole(self, hole: Hole) -> None:
        # A log that begins late has lost nothing: the backup is younger than the cluster, or the
        # earlier entries were erased or belong to an earlier timeline.
        if hole.first_index == 1:
            return
        self._note_broken()
        needed, until = self._needed, time_text(now_ms())
        if needed and needed.index < hole.first_index:
            self._note_gap(hole.why, f"from {time_text(needed.time_ms)} to {until}")
        else:
            self._note_gap(hole.why, f"before {until}")

    def _check_log(self, index: int) -> None:
        """Notes a hole in the unchecked log up to `index`. Checks begin at the newest base, so none
        would find the hole after a base at `index`."""
        if needed := self._needed:
            after, hint = needed.index, needed.next_segment
        else:
            after, hint = max(self._log.bases(), default=EMPTY).log_index, 0
        if after >= index:
            return

        with contextlib.closing(self._log.walk(after, hint)) as segments:
            for segment in segments:
                if segment.first_index > index:
                    return
                if isinstance(segment, Hole):
                    self._note_hole(segment)

    def _note_gap(self, cause: str, span: str) -> None:
        self._is_gap_open = True
        self._broken_ms = self._broken_ms or now_ms()
        self._gap = f"{cause}, so the moments {span} may not be restorable", now_ms()
        logger.warning("the archive has a gap", extra=fields(gap=self._gap[0]))
        self._on_progress()

    def _adopt(self, stamp: Stamp) -> NeededObjects:
        with self._node.scratch(self._log.group) as folder:
            lost = {digest for _, digest in self._lost}
            self._needed = NeededObjects(self._log, stamp, folder, lost)
        self._base = self._log.base_name(stamp), stamp.made_ms
        if self._needed.gap[1] > self._gap[1]:  # as after a restart of all nodes
            self._gap = _if_recent(self._needed.gap)
        return self._needed

    def _reason_for_base(self, requests: Sequence[archiver_pb2.BackupWish]) -> str:
        assert self._needed is not None
        if any(request.base for request in requests):
            return "it was asked for"
        if self._node.read(self._log.group, last_rewind).log_index > self._needed.stamp.log_index:
            return "log time was set back"  # the last base may lack a deleted repository's packs
        replaced_index = self._node.replaced_index(self._log.group)
        if self._needed.stamp.log_index <= replaced_index < self._upload.index:
            return "the state was replaced"  # the log may have other results on the last base
        if self._safeguards() not in (None, self._needed.safeguards):
            return "the hidden refs or retentions changed"
        verified_ms, passed = last_verification(self._log.archive)
        if not passed and verified_ms > max(self._base[1], self._answered_failure_ms):
            return "a verification failed"
        if any(self._files(*key) - useless for key, useless in self._lost.items()):
            return "lost packs may be back"
        if requests and self._lost_stored:
            return "lost files may be back in the tier"
        if requests and self._lost and self._upload.index > self._needed.stamp.log_index:
            return "lost packs may no longer be needed"
        return "it is due" if self._is_base_due() else ""

    def _safeguards(self) -> archive_pb2.Safeguards | None:
        """Returns what a base must record. Only the directory's do, because they are small."""
        return self._node.safeguards() if self._log.group == GROUP_DIRECTORY else None

    def _is_base_due(self) -> bool:
        needed, config = self._needed, self._config
        if needed is None or (entries := self._upload.index - needed.stamp.log_index) <= 0:
            return False
        is_cheap = needed.base_bytes <= max(_SMALL_BASE_BYTES, needed.log_bytes)
        is_old = abs(now_ms() - needed.stamp.made_ms) >= config.base_interval_s * 1000
        return is_old or (entries >= _BASE_ENTRIES_MIN and is_cheap)

    def _write_base(self, why: str) -> None:
        group, started = self._log.group, time.monotonic()
        verified_ms, _ = last_verification(self._log.archive)
        with self._node.scratch(group) as folder:
            state = folder / "state.sqlite3"
            index = self._node.copy_state(group, state)
            self._node.read_index(group)  # the core learns of an applied entry after the state
            self._upload.archive_up_to(index)
            if not self._is_gap_open:
                self._check_log(index)
            written = write_base(
                self._log,
                state,
                self._upload.places,
                _PARTS_MAX,
                self._open_tier,
                self._safeguards(),
                _if_recent(self._gap),
            )
        self._is_gap_open = False
        # A file may have come back during the base, so it is useless only at its second failure.
        self._lost = {k: self._files(*k) if k in self._lost else set() for k in written.lost}
        self._load_lost()
        self._adopt(written.stamp).check(index, again=False)
        self._answered_failure_ms = verified_ms  # the verifier's clock may be ahead
        took_s = round(time.monotonic() - started, 3)
        logger.info("base archived", extra=fields(group=group, index=index, why=why, took_s=took_s))

    def _files(self, repository_id: str, digest: bytes) -> set[int]:
        """Returns the modification times of a pack's files on this disk, in nanoseconds."""
        paths = {path for place in self._upload.places(repository_id, digest) for path in place}
        return {path.stat().st_mtime_ns for path in paths if exists(path, on_error=False)}


def _if_recent(gap: tuple[str, int]) -> tuple[str, int]:
    """Returns a gap's text and time as long as health shows it, and then no gap."""
    return gap if now_ms() - gap[1] < GAP_SHOWN_MS else ("", 0)

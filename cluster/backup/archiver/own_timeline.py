"""Decides which timeline of the archive this cluster may write, if any."""

import contextlib
import sqlite3
import threading
from collections.abc import Callable, Sequence

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.core_feed import now_ms
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveGone, ArchiveUnusable
from quorepo.cluster.backup.archive.timelines import claim, read_timeline, timeline_numbers
from quorepo.cluster.backup.archiver.archiver_node import CoreUnavailable, OwnNode
from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE, current_timeline
from quorepo.internal.v1 import archive_pb2, archiver_pb2


class OwnTimeline:
    """Finds or creates the timeline in the backup archive that this cluster may write.

    All groups of a node share it.
    """

    def __init__(
        self,
        archive: Archive,
        node: OwnNode,
        cluster_id: str,
        groups: Sequence[int],
        *,
        allow_unencrypted: bool = False,
        requests: Callable[[], Sequence[archiver_pb2.BackupWish]] = tuple,
        watch_s: float = 0.0,
    ) -> None:
        """`requests` returns the open backup requests. For `watch_s` after a recovery, the old
        cluster is not superseded."""
        self.archive, self.node = archive, node
        self._cluster_id, self._groups = cluster_id, groups
        self._allow_unencrypted = allow_unencrypted
        self._requests = requests
        self._watch_s = watch_s
        self._spent: set[bytes] = set()  # the ids of base requests that have met an archive
        self._owned: archive_pb2.Timeline | None = None
        self._lock = threading.Lock()

    def find_or_create(self) -> archive_pb2.Timeline:
        """Returns the record of this cluster's timeline in the backup archive, and creates it if it
        is missing.

        Raises ArchiveUnusable for a foreign archive or a missing key, without writing, and for a
        store without conditional writes. Raises ArchiveGone for a folder that has lost the archive,
        unless a request for a base confirms that.
        """
        with self._lock:
            # A request confirms nothing if the mount vanishes while its base is being written.
            asked = {request.id for request in self._requests() if request.base}
            is_confirmed = not asked <= self._spent

            self.archive.refuse_tier()
            wanted, former_id = (self._owned, "") if self._owned else self._of_state()
            try:
                found = read_timeline(self.archive, wanted.number)
            except ArchiveDamaged as fault:
                if not (self._owned or self._has_own_log(wanted.number)):
                    raise _foreign(f"{fault}, and its log is not this cluster's") from fault
                found, wanted.begun_ms = wanted, 0
            if found is None:
                self._check_claim(wanted, former_id, is_confirmed=is_confirmed)
                claim(self.archive, wanted)
                found = read_timeline(self.archive, wanted.number) or wanted  # a peer may be first
            if found.cluster_id != self._cluster_id:
                raise _foreign(f"timeline {found.number} belongs to cluster {found.cluster_id}")
            if not self._owned:
                self.archive.bucket.check_conditional_writes()
            self._owned = found
            self._spent |= asked
            return found

    def _of_state(self) -> tuple[archive_pb2.Timeline, str]:
        """Builds the timeline's record from the states.

        Also returns the id of the cluster that this one continues after a recovery or takeover.
        """
        for group in self._groups:  # after a recovery, the new timeline is at first only in the log
            self.node.read_index(group)
        rows = [self.node.read(group, _newest_row) for group in self._groups]
        number, begun_ms, cause, former_id = rows[0]
        if any(row[0] != number for row in rows):
            raise CoreUnavailable("the groups are not in one timeline yet")
        record = archive_pb2.Timeline(
            number=number,
            cluster_id=self._cluster_id,
            groups=self._groups,
            begun_ms=begun_ms,
            cause=cause,
        )
        return record, former_id if cause in ("recover", "promote") else ""

    def _check_claim(
        self, wanted: archive_pb2.Timeline, former_id: str, *, is_confirmed: bool
    ) -> None:
        bucket = self.archive.bucket
        # This comes before the listing, because a peer may be beginning the archive right now.
        is_known_folder = bucket.url.folder and (self._owned or had_archive(self.node))
        numbers = timeline_numbers(self.archive)
        if not numbers:
            if is_known_folder and not is_confirmed:
                raise ArchiveGone(bucket.url.location)
            self._check_key()
            if is_confirmed:
                bucket.begin_again()
            return

        newest = read_timeline(self.archive, numbers[-1])
        if newest and newest.cluster_id == self._cluster_id:
            return  # a peer has just claimed it
        if newest and newest.cluster_id == former_id and newest.number < wanted.number:
            if wanted.cause == "recover":  # a take-over may replace a live site
                self._refuse_live_parent(newest.number, wanted.begun_ms)
            wanted.parent = newest.number
            return
        if wanted.number in numbers and (self._owned or self._has_own_log(wanted.number)):
            return  # the store lost the record
        owner = f"cluster {newest.cluster_id}" if newest else "an unknown cluster"
        raise _foreign(f"timeline {numbers[-1]} belongs to {owner}")

    def _refuse_live_parent(self, parent: int, recovered_ms: int) -> None:
        """Refuses to supersede a cluster that still had a majority after this one was recovered
        from its disk without the archive.

        It compares dates, so that neither a restart nor a quiet moment ends the refusal.
        """
        is_early = 0 <= now_ms() - recovered_ms < 1000 * self._watch_s
        logs = (ArchivedLog(self.archive, parent, group) for group in self._groups)
        if any(log.last_sign_of_life()[1] > recovered_ms for log in logs):
            raise ArchiveUnusable(
                "the old cluster has written to the archive since this one was recovered from it",
                next_step="for a trial on a copy, remove backup.url from its configuration; "
                "otherwise stop the old cluster's nodes, and give this cluster a new backup.url",
            )
        if is_early:
            raise CoreUnavailable("the old cluster may be about to write to the archive")

    def _check_key(self) -> None:
        """Refuses to begin an archive without a key, unless that is allowed or it was emptied."""
        if not (self.archive.sealer.key_id or self._allow_unencrypted or self._owned):
            raise ArchiveUnusable(
                "a new archive needs a key, because it holds the key that signs tokens and the "
                "integrations' secrets",
                next_step="on every node, set backup.key_file, or else backup.allow_unencrypted = "
                "true, and restart it; see docs/backup.md",
            )

    def _has_own_log(self, number: int) -> bool:
        """Whether a group's last archived entry is in this node's journal too."""
        for group in self._groups:
            log = ArchivedLog(self.archive, number, group)
            with contextlib.suppress(ArchiveDamaged):  # another group may prove it
                segment = log.segment(max(log.segment_indexes(), default=1))
                if not segment or not segment.entries:
                    continue
                last = log.entries(segment)[-1]
                if last.index <= self.node.read_index(group):
                    own = self.node.entries(group, last.index, last.index)
                    if own and (own[0].term, own[0].time_ms) == (last.term, last.time_ms):
                        return True
        return False


def had_archive(node: OwnNode) -> bool:
    """Returns whether this node or a peer knows that backup.url has held this cluster's archive."""
    status = node.status(with_peers=True)
    reports = (status.backup, *(view.backup for view in status.views))
    return any(
        # Nodes of 0.15.0 report only the progress.
        report.had_archive or any(group.progress.index for group in report.groups.values())
        for report in reports
        if report.url == status.backup.url
    )


def _newest_row(state: sqlite3.Connection) -> tuple[int, int, str, str]:
    number = current_timeline(state)
    if number == FIRST_TIMELINE:
        return number, now_ms(), "start", ""
    query = "SELECT time_ms, cause, former_cluster_id FROM timelines WHERE number = ?"
    time_ms, cause, former_id = state.execute(query, (number,)).fetchone()
    return number, time_ms, cause, former_id


def _foreign(why: str) -> ArchiveUnusable:
    return ArchiveUnusable(
        f"the archive is another cluster's: {why}",
        next_step="give each cluster a backup.url of its own",
    )

"""Takes an archive over from the cluster that wrote it: creates a new timeline, and waits until the
old cluster's write leases expire.

A node announces the length of its lease, and then asks whether a later timeline exists
(cluster/backup/site/fence.py). A successor creates its timeline, and then reads the announcements.
So the node sees the successor, or the successor sees the lease. Only the rates of the clocks must
agree.
"""

import time
from collections.abc import Callable, Collection

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.core_feed import now_ms
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.timelines import claim, read_timeline
from quorepo.internal.v1 import archive_pb2
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import OutcomeUnknown, Rejected
from quorepo.storage.failpoints import failpoint

_LEASES = "leases"
_CLOCK_RATE_MAX = 1.05  # of this machine's clock against the clock of a lease's holder
_QUIET_MS = 600_000  # a cluster that has been silent for so long will hardly write during a watch
_WATCH_INTERVAL_S = 1.0


def watch_time_s(segment_interval_s: float) -> float:
    """Returns how long a recovery watches the archive, so that a busy cluster writes to it."""
    return min(2 * segment_interval_s + 4, 60)


class ArchiveWatch:
    """Notices that the cluster of a timeline still writes to the archive.

    A recovery assumes that its cluster has lost its majority. If the archive advances, the
    recovered disk is probably a copy, and must not supersede the real cluster.
    """

    def __init__(self, logs: Collection[ArchivedLog], watch_s: float) -> None:
        """Begins to watch. The time until `refuse_advance` counts toward `watch_s`."""
        self._seen = {log: log.last_sign_of_life() for log in logs}
        is_recent = any(now_ms() - time_ms < _QUIET_MS for _, time_ms in self._seen.values())
        self._ends_at = time.monotonic() + (watch_s if is_recent else 0)

    def refuse_advance(self, say: Callable[[str], None]) -> None:
        """Waits for the watch's end. Raises Rejected as soon as a log has advanced."""
        if (left_s := self._ends_at - time.monotonic()) > 1:
            say(f"watching for {left_s:.0f} s whether the old cluster still writes to the archive")

        while True:
            left_s = self._ends_at - time.monotonic()
            if any(log.last_sign_of_life() > seen for log, seen in self._seen.items()):
                raise Rejected(
                    "the cluster still writes to its archive, and a recovery would supersede it",
                    unchanged=True,
                    next_step="for a trial on a copy, remove backup.url from its configuration; "
                    "otherwise stop the other nodes first",
                )
            if left_s <= 0:
                return
            time.sleep(min(left_s, _WATCH_INTERVAL_S))


def lease_name(timeline: int, lease_ms: int) -> str:
    """Returns the name of the object by which nodes announce the length of their write lease."""
    return f"{_LEASES}/{timeline}/{lease_ms}"


def longest_lease_s(archive: Archive, before: int) -> float:
    """Returns the longest write lease that an older cluster may still hold when timeline `before`
    is created; 0 if none.
    """
    longest_ms = 0
    for number in range(before - 1, 0, -1):
        listed = archive.bucket.listing(f"{_LEASES}/{number}")
        names = [one.name.rpartition("/")[2] for one in listed]
        longest_ms = max([longest_ms, *(int(name) for name in names if name.isdecimal())])
        if archive.bucket.folders(f"log/{number}"):
            break  # its cluster ran, so it had waited for the earlier leases
    return longest_ms / 1000


def supersede(
    archive: Archive,
    timeline: archive_pb2.Timeline,
    say: Callable[[str], None] = lambda text: None,
    lease_s: float = 0.0,
) -> float:
    """Creates `timeline` in the archive, which fences older clusters, and waits until their write
    leases have expired.

    A caller that retries this must give the same number and cluster id. `lease_s` is a lease that
    the caller knows of, in case the listing is out of date.

    Returns the length of the lease; with 0, the old cluster may write for a moment longer. Raises
    ArchiveUnusable if a rival has the timeline, ArchiveUnavailable if nothing was claimed, and
    OutcomeUnknown if the store fails later.
    """
    archive.bucket.check_conditional_writes()  # a store that refuses all writes leaves no doubt
    try:
        _claim(archive, timeline)
        failpoint("site.after_claim")
        claimed = time.monotonic()
        lease_s = max(lease_s, longest_lease_s(archive, timeline.number))
    except (ArchiveUnavailable, ArchiveDamaged) as error:
        raise OutcomeUnknown(
            f"timeline {timeline.number} may have begun, and then no earlier cluster of this "
            f"archive takes writes: {error.message}",
            next_step="remove the cause and run this again",
        ) from error
    if lease_s:
        say(f"waiting {lease_s:g} s until the lease of the old cluster has expired")
    while (left_s := claimed + lease_s * _CLOCK_RATE_MAX - time.monotonic()) > 0:
        time.sleep(left_s)
    return lease_s


def _claim(archive: Archive, timeline: archive_pb2.Timeline) -> None:
    try:
        claim(archive, timeline)
    except ArchiveUnusable as error:
        rival = read_timeline(archive, timeline.number)
        if rival is None or rival.cluster_id == timeline.cluster_id:
            raise
        raise ArchiveUnusable(
            f"cluster {rival.cluster_id} has begun timeline {rival.number} first ({rival.cause})",
            next_step=f"keep that cluster: {advice_to_empty()}, and add the node there",
        ) from error

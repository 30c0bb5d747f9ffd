"""Records and detects that two clusters with the same id use one archive.

Each is the other's *rival*. One of them was started from copies of the other's disks.
A copy of a quiet cluster cannot be told from the original, and may append first. The archive then
has the copy's history. So nothing is deleted in it while the other cluster shows that it runs.
"""

import time

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.core_feed import now_ms
from quorepo.cluster.backup.archive.faults import ArchiveUnusable

POLL_INTERVAL_S = 5.0  # of a leader, for a segment that it did not write
NOTICE_S = 15.0  # by then a running rival has written its record
_RIVALS = "rivals"
_RECORD_INTERVAL_MS = 300_000
_RECORD_VALID_MS = 3 * _RECORD_INTERVAL_MS


class OtherHistory(ArchiveUnusable):
    """Raised when the archived log contains entries that this cluster's own log does not have.

    This happens when two clusters share one id, for example after a start from copied disks.
    """


def record_rival(archive: Archive) -> None:
    """Records that two clusters with one id use the archive, at most once in five minutes."""
    if not archive.bucket.exists(name := f"{_RIVALS}/{now_ms() // _RECORD_INTERVAL_MS}"):
        archive.create(name)


def refuse_rivals(archive: Archive) -> list[str]:
    """Raises ArchiveUnusable if a second cluster with the same id was recently seen using the
    archive.

    Returns the older records' names.
    """
    listed = archive.bucket.listing(_RIVALS)
    records = [one for one in listed if one.name.rpartition("/")[2].isdecimal()]
    if any(one.modified_ms > now_ms() - _RECORD_VALID_MS for one in records):
        raise ArchiveUnusable(
            "two clusters with one id use this archive: one was started from copies of the other's "
            "disks",
            next_step="stop the copy. If the real cluster's backup fails, give it a new "
            "backup.url. Then wait 15 minutes",
        )
    return [one.name for one in records]


def watch_for_rivals(archive: Archive) -> None:
    """Polls the archive long enough for a second cluster with the same id to report itself there,
    and raises ArchiveUnusable if one does.
    """
    deadline = time.monotonic() + NOTICE_S
    while time.monotonic() < deadline:
        time.sleep(1)
        refuse_rivals(archive)

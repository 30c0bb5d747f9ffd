"""Creates a restored cluster's timeline in the archive at its own backup.url."""

import time
from collections.abc import Callable, Collection
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.archive.succession import supersede
from quorepo.cluster.backup.archive.timelines import (
    groups_of,
    owner_of,
    timeline_name,
    timeline_numbers,
)
from quorepo.cluster.backup.restore.restore_plan import CAUSE, RestorePlan
from quorepo.internal.v1 import archive_pb2
from quorepo.storage.disk.presence import exists
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import Rejected


class OwnArchive:
    """The backup archive at `url`, to which a restored cluster will write its own backup.

    Only the methods `opened` and `claim` write. They leave `source`, the archive being restored,
    unchanged unless `url` points to that same archive.
    """

    def __init__(
        self,
        source: Archive,
        url: str,
        key_file: Path | None,
        lease_s: float,
        own_clusters: Collection[str],
    ) -> None:
        """Finds the next timeline number, and the cluster that the restore supersedes. Raises
        Rejected if `url` is not the source and has timelines of others than `own_clusters`."""
        self._url, self._key_file, self._lease_s = url, key_file, lease_s
        self.next_number = max(timeline_numbers(source), default=0) + 1
        self.supersedes = ""  # the cluster that takes no writes after the claim
        folder = StoreUrl.parse(url).folder if url else None
        if not url or (folder and not exists(folder)):
            return
        own = Archive.open(url, key_file)
        numbers = timeline_numbers(own)
        self.next_number = max(self.next_number, max(numbers, default=0) + 1)
        others = [n for n in numbers if owner_of(own, n) not in own_clusters]
        last = max(others or numbers[:1], default=0)
        owner = owner_of(own, last) or f"of timeline {last}"
        if _traces(own) & _traces(source):
            self.supersedes = owner
        elif others:
            raise Rejected(
                f"backup.url ({own.bucket.url.location}) is not the archive to restore from, and "
                f"belongs to cluster {owner}",
                unchanged=True,
                next_step="set backup.url to an empty place, or to the archive of --from",
            )

    def opened(self) -> Archive | None:
        """Opens the archive, and creates a missing folder. Returns None without a backup.url."""
        return Archive.open(self._url, self._key_file, create=True) if self._url else None

    def claim(
        self, plan: RestorePlan, number: int, cluster_id: str, say: Callable[[str], None]
    ) -> None:
        """Creates the restored cluster's timeline in its backup archive, and waits until the old
        cluster's write leases have expired.
        """
        if (own := self.opened()) is None:
            return
        record = archive_pb2.Timeline(
            number=number,
            cluster_id=cluster_id,
            groups=sorted(plan.groups),
            begun_ms=time.time_ns() // 1_000_000,
            cause=CAUSE,
            parent=plan.timeline,
        )
        supersede(own, record, say, self._lease_s if self.supersedes else 0.0)

    def refuse_later_timeline(self, number: int) -> None:
        """Raises Rejected if another cluster has since created a later timeline in the archive."""
        own = Archive.open(self._url, self._key_file) if self._url else None
        if own and own.bucket.exists(timeline_name(number + 1)):
            rival = owner_of(own, number + 1) or ""
            raise Rejected(
                f"cluster {rival} has begun timeline {number + 1} meanwhile",
                next_step=f"keep that cluster: {advice_to_empty()}, and add the node there",
            )


def _traces(archive: Archive) -> set[object]:
    """Returns contents that identify an archive, because many URLs can lead to the same one."""
    traces: set[object] = set()
    for number in timeline_numbers(archive):
        traces.add(bytes(archive.bucket.get(timeline_name(number)) or b""))
        for group in groups_of(archive, number):
            traces.update(ArchivedLog(archive, number, group).bases())
    return traces - {b""}

"""Registers a restored cluster in the tier at its own tier.url, and uploads the files that the tier
lacks.

cluster/tier/DESIGN.md has the rules. Only `fill` writes.
"""

import dataclasses
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive, parallel_map
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.blob_copies import LFS, PACKS, Blob, download, upload
from quorepo.cluster.backup.archive.catalog import Source
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.tier_store import ID, TierStore
from quorepo.cluster.backup.archive.timelines import owner_of, timeline_numbers
from quorepo.cluster.backup.archive.unpacking import (
    FetchResult,
    batches_of,
    fetch_packs,
    fetched_paths,
)
from quorepo.cluster.backup.restore.restore_plan import RestorePlan
from quorepo.storage.errors import QuorepoError, Rejected
from quorepo.storage.failpoints import failpoint

_PARALLEL_FILES = 8
_OTHER_PLACE = "set tier.url to an empty place, or remove it if everything fits on this disk"


@dataclasses.dataclass(frozen=True, slots=True)
class TierSettings:
    """The [tier] settings for a restore. A rehearsal must not use the original cluster's tier."""

    url: str
    key_file: Path | None
    is_rehearsal: bool


class OwnTier:
    """Checks and fills the tier (the store for cold packs) that a restored cluster will use.

    `own_clusters` lists the cluster ids that restore attempts in this data directory have used,
    oldest first.
    """

    def __init__(
        self, settings: TierSettings, source: Archive, own_clusters: Sequence[str]
    ) -> None:
        """Opens the tier and reads its id. Raises Rejected for a wrong URL or key."""
        self._settings, self._source, self._own_clusters = settings, source, own_clusters
        try:
            self._store = TierStore.open(settings.url, settings.key_file)
            self.tier_id = self._store.read(ID)  # None: an empty place, until `fill`
            if self.tier_id is None:
                self._store.refuse_foreign(own_clusters[-1])
        except QuorepoError as error:
            raise Rejected(
                f"tier.url cannot be used: {error.message}",
                unchanged=True,
                next_step=f"correct [tier], or wait for the store; if the tier is lost, "
                f"{_OTHER_PLACE} (a folder must exist)",
            ) from error
        self.location, self.is_new = self._store.bucket.url.location, self.tier_id is None

    def is_used_by(self, plan: RestorePlan) -> bool:
        """Returns whether the cluster that is being restored will use the store at tier.url as its
        tier.

        Raises Rejected for a foreign tier.

        The moment may lie before `tier enable`, or before the loss of an earlier tier.
        """
        if self.tier_id is None:
            return bool(plan.tier_id)
        clusters = self._store.clusters()
        if clusters and clusters.issubset(self._own_clusters):
            return True
        if self._settings.is_rehearsal:
            raise Rejected(
                f"a rehearsal must not use the tier in {self.location}",
                unchanged=True,
                next_step=_OTHER_PLACE,
            )
        owners = (owner_of(self._source, number) for number in timeline_numbers(self._source))
        if self.tier_id != plan.tier_id and clusters.isdisjoint(owners):
            raise Rejected(
                f"{self.location} is the tier of another cluster",
                unchanged=True,
                next_step=f"correct tier.url; if the tier is lost, {_OTHER_PLACE}",
            )
        return True

    def lacking(self, plan: RestorePlan) -> set[bytes]:
        """Returns the files that the restored state expects in the tier, but that have no complete,
        usable copy there.
        """
        return _lacking(self._store, plan)

    def fill(
        self,
        plan: RestorePlan,
        archive: Archive | None,
        folder: Path,
        advance: Callable[[int, int], None],
    ) -> set[bytes]:
        """Copies the restored cluster's cold files from the backup being restored to wherever they
        are missing: the tier, or the new cluster's own backup (`archive`).

        This is rule S3 of cluster/tier/DESIGN.md. `folder` is scratch space.

        Returns the files that neither the source nor the tier can give.
        """
        if self.tier_id is None:
            self.tier_id = self._store.claim(self._own_clusters[-1])
        self._store.register(self._own_clusters[-1])  # before the listing: rule D3
        failpoint("restore.tier.after_register")
        not_in_tier = self.lacking(plan)
        wanted = not_in_tier | (_lacking(archive, plan) if archive else set())
        failed: set[bytes] = set()
        for group, stored in plan.stored.items():
            sources = [one for name, one in stored.items() if name in wanted]
            done, total = 0, sum(one.pack.pack_bytes for one in sources)
            for batch in batches_of(sources):
                failed.update(self._copy(plan.groups[group].log, batch, archive, folder))
                done += sum(one.pack.pack_bytes for one in batch)
                advance(done, total)
                failpoint("restore.tier.after_batch")
        return failed

    def refuse_forgotten(self) -> None:
        """Raises Rejected if the new cluster was unregistered from the tier during the restore, so
        that `tier expire` may have deleted its files.
        """
        if (own := self._own_clusters[-1]) not in self._store.clusters():
            raise Rejected(
                f"the tier has forgotten the new cluster {own}", next_step="run this again"
            )

    def _copy(
        self, log: ArchivedLog, batch: Iterable[Source], archive: Archive | None, folder: Path
    ) -> Collection[bytes]:
        def failure(fetched: FetchResult) -> bytes:
            name, blob = fetched.source.pack.digest, Blob.of_pack(fetched.source.pack)
            paths = fetched_paths(folder, name)
            try:
                if fetched.fault:
                    download(self._store, blob, paths)
            except ArchiveDamaged:
                return name
            is_stored = self._store.put(blob, [paths]) and (
                archive is None or upload(archive, blob, [paths])
            )
            return b"" if is_stored else name

        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            fetched = list(fetch_packs(log, batch, folder))
            return set(filter(None, parallel_map(failure, fetched, _PARALLEL_FILES)))
        finally:
            shutil.rmtree(folder)


def _lacking(store: Archive, plan: RestorePlan) -> set[bytes]:
    pieces = {one.name for kind in (PACKS, LFS) for one in store.bucket.listing(kind)}
    marks = store.marks()
    blobs = (
        (name, Blob.of_pack(source.pack))
        for stored in plan.stored.values()
        for name, source in stored.items()
    )
    return {
        name for name, blob in blobs if not pieces.issuperset(blob.pieces(blob.current_copy(marks)))
    }

"""Gives a node access to the tier, and to the backup archive, which holds a second copy of the
tier's files.

Every method blocks.
"""

import contextlib
import functools
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.blob_copies import (
    PACKS,
    Blob,
    by_size,
    copy_blob,
    download,
    lacking_pieces,
    upload,
)
from quorepo.cluster.backup.archive.derived_piece import fetch_derived
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveRefused,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.sealing import Sealer, read_keys
from quorepo.cluster.backup.archive.tier_store import Position, TierStore
from quorepo.cluster.backup.archive.timelines import owner_of, timeline_numbers
from quorepo.cluster.backup.backup_config import StoreSection
from quorepo.cluster.state.machine.lookups.tier import Tier
from quorepo.cluster.tier.cached_disk import BadCopy, ForeignArchive, PendingUpload, StoreFails
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import QuorepoError
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_FAILURES_MAX = 4  # in one batch; then the store is at fault, and the other files are not tried
_TIMEOUT_S = 20.0  # of silence; a client waits
_DERIVED_BYTES_MIN = 256 * 1024  # a smaller pack is not worth a request for its derived files


class TierAndArchive:
    """Uploads, checks and downloads files in the tier and in the backup archive.

    Implements `cached_disk.Stores`. Any thread may use it.
    """

    def __init__(self, tier: StoreSection, backup: StoreSection) -> None:
        self._tier_section, self._backup_section = tier, backup

    # Uploads show no progress, so they use these two, with the backup's patience.

    @functools.cached_property
    def tier(self) -> TierStore:
        """The object store at tier.url."""
        return TierStore.open(self._tier_section.url, self._tier_section.key_file)

    @functools.cached_property
    def archive(self) -> Archive | None:
        """The backup archive at backup.url; None if none is configured."""
        section = self._backup_section
        return Archive.open(section.url, section.key_file) if section.url else None

    @functools.cached_property
    def _tier(self) -> TierStore:
        section = self._tier_section
        return TierStore.open(section.url, section.key_file, timeout_s=_TIMEOUT_S)

    @functools.cached_property
    def _archive(self) -> Archive:
        section = self._backup_section
        return Archive.open(section.url, section.key_file, timeout_s=_TIMEOUT_S)

    def claim(self, cluster_id: str) -> bytes:
        """Initializes an empty object store as this cluster's tier, and returns the new tier id."""
        section = self._tier_section
        try:
            return TierStore.open(section.url, section.key_file, create=True).claim(cluster_id)
        except QuorepoError as error:  # only an admin asks
            raise StoreFails(error.message, next_step=error.next_step) from error

    def store(self, files: Sequence[PendingUpload], cluster_id: str) -> list[bytes]:
        """Uploads files to the tier and the archive, and returns the names of those stored."""
        with redacting_errors("backup"):
            archive = self.archive
            is_foreign = archive and not _is_written_by(archive, cluster_id)
            purged = archive.purged() if archive else set()
        if is_foreign:
            raise ForeignArchive(
                "the backup does not have this cluster's timeline",
                next_step="quorepo backup status",
            )
        failures: list[StoreFails] = []

        def one(item: PendingUpload) -> bytes:
            if len(failures) >= _FAILURES_MAX:
                return b""
            try:
                is_stored = self._store(item, None if item.holder in purged else archive)
            except StoreFails as failure:  # one object's fault must not hold the others up
                failures.append(failure)
                return b""
            return item.file.digest if is_stored else b""

        names = list(filter(None, by_size(one, files, lambda item: item.file)))
        if failures and not names:
            raise failures[0]
        return names

    def _store(self, item: PendingUpload, archive: Archive | None) -> bool:
        blob = Blob.of_pack(item.file)
        with redacting_errors():
            if not self.tier.put(blob, item.places):
                return False
        failpoint("tier.store.before_archive")
        if archive is None:
            return True
        with redacting_errors("backup"):
            if not (upload(archive, blob, item.places) or copy_blob(self.tier, archive, blob)):
                return False
            if lacking_pieces(archive, blob)[1]:
                raise ArchiveUnavailable(f"the store acknowledged {blob.name}, but lacks it")
        return True

    def check(self, tier_id: bytes, cluster_id: str) -> None:
        """Verifies the tier id in the object store, registers this cluster as one of its users, and
        checks that the key file still has every encryption key in use.
        """
        with redacting_errors():
            self._tier.check_id(tier_id)
            self._tier.register(cluster_id)
            self._check_keys()

    def _check_keys(self) -> None:
        """Raises StoreFails if the key file lacks a key in use, which a restart would lose."""
        if (key_file := self._tier_section.key_file) is not None:
            present = Sealer(read_keys(key_file))
            if not all(present.has_keys_of(store.sealer) for store in (self.tier, self._tier)):
                raise StoreFails(
                    "tier.key_file has lost a key since this node started; put it back before a "
                    "restart",
                    next_step="put the key back, because stored files may need it; restart the "
                    "node only if no stored file was ever encrypted with it",
                )

    def note_position(self, cluster_id: str, tier: Tier) -> None:
        """Writes the cluster's progress counters to the tier, so that an outdated clone of the
        cluster sees that it is behind and deletes nothing.
        """
        with redacting_errors():
            self._tier.note_position(cluster_id, position_of(tier))

    def has_copy(self, file: log_pb2.PackAddition, *, read: bool) -> bool:
        """Returns whether the tier has a complete, usable copy of a pack or LFS file; with `read`,
        also verifies its bytes.
        """
        with redacting_errors():
            return self._tier.has_copy(Blob.of_pack(file), read=read)

    def heal(self, file: log_pb2.PackAddition, paths: Sequence[Path]) -> bool:
        """Repairs the tier's copy of a pack or LFS file by uploading it again from `paths`; returns
        whether the tier now has an intact copy.
        """
        with redacting_errors():
            is_healed = self.tier.put(Blob.of_pack(file), [paths])
        if is_healed:
            log.warning("repaired a file in the tier", extra=fields(file=file.digest))
        return is_healed

    def download(self, tier_id: bytes, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
        """Downloads and verifies a pack or LFS file from the tier; does not fsync."""
        with redacting_errors():
            try:
                _download(self._tier, file, targets)
            except ArchiveDamaged:
                self._tier.check_id(tier_id)  # an empty mount has lost nothing
                raise

    def download_backup(self, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
        """Downloads and verifies a pack or LFS file from the backup archive; does not fsync."""
        if not self._backup_section.url:
            raise BadCopy("there is no backup")
        with redacting_errors("backup"):
            try:
                _download(self._archive, file, targets)
            except ArchiveDamaged:
                require_timeline(self._archive)
                raise


def position_of(tier: Tier) -> Position:
    """Returns the two counters by which an outdated clone of a cluster is detected: the tier's
    epoch, which rises before each deletion there, and its number of stored files.
    """
    return Position(tier.epoch, tier.stored_files)


def require_timeline(archive: Archive) -> None:
    """Raises ArchiveUnusable if the archive is empty, because an unmounted folder must not make
    files look lost.
    """
    if not timeline_numbers(archive):
        raise ArchiveUnusable("there is no archive at backup.url")


def _download(store: Archive, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
    blob = Blob.of_pack(file)
    copy = download(store, blob, targets)
    if blob.kind == PACKS and file.pack_bytes >= _DERIVED_BYTES_MIN:
        fetch_derived(store, blob.derived_piece(copy), targets[0].parent, file.digest)


def _is_written_by(archive: Archive, cluster_id: str) -> bool:
    """Whether the archive has a timeline, and the newest belongs to this cluster."""
    numbers = timeline_numbers(archive)
    return bool(numbers) and owner_of(archive, numbers[-1]) == cluster_id


@contextlib.contextmanager
def redacting_errors(section: str = "tier") -> Iterator[None]:
    """Logs an object store error from the `with` block, and re-raises it without the store's URL or
    path, so that it is safe to show to any user.
    """
    store = "the store" if section == "tier" else "the backup's store"
    try:
        yield
    except StoreFails:
        raise
    except QuorepoError as error:
        log.warning("a request to the store failed", extra=fields(store=section, error=str(error)))
        match error:
            case ArchiveDamaged():
                raise BadCopy(f"{store} has no sound copy of it") from error
            case ArchiveRefused():
                raise StoreFails(f"{store} refuses this node: {error.cause}") from error
            case ArchiveUnusable():
                keys = f"{section}.url or {section}.key_file"
                cause = f"this node's {keys} is not that of the cluster's {section}"
                raise StoreFails(f"{cause}, or the folder is not mounted") from error
            case ArchiveUnavailable():
                raise StoreFails(f"{store} does not answer") from error
        raise StoreFails(f"this node cannot open {store}") from error

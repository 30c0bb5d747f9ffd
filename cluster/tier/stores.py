"""The core's access to the tier, and to the archive behind it. Every method blocks."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.blob_copies import PACKS, Blob, download, upload
from quorepo.cluster.backup.archive.derived_piece import fetch_derived
from quorepo.cluster.backup.archive.faults import (
    ArchiveDamaged,
    ArchiveRefused,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.tier_store import TierStore
from quorepo.cluster.backup.archive.vault import Archive, side_by_side
from quorepo.cluster.backup.backup_config import StoreSection
from quorepo.cluster.tier.cached_disk import BadCopy, StoreFails
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import QuorepoError
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_FILES_AT_ONCE = 6  # each may hold four pieces
_TIMEOUT_S = 20.0  # of silence; a client waits
_DERIVED_BYTES_MIN = 256 * 1024  # a smaller pack is not worth a request for its derived files


class TierAndArchive:
    """Implements `cached_disk.Stores`. Any thread may use it."""

    def __init__(self, tier: StoreSection, backup: StoreSection) -> None:
        self._tier_section, self._backup_section = tier, backup
        self._registered = False

    @functools.cached_property
    def _tier(self) -> TierStore:
        section = self._tier_section
        return TierStore.open(section.url, section.key_file, timeout_s=_TIMEOUT_S)

    @functools.cached_property
    def _archive(self) -> Archive:
        section = self._backup_section
        return Archive.open(section.url, section.key_file, timeout_s=_TIMEOUT_S)

    def claim(self, cluster_id: str) -> bytes:
        section = self._tier_section
        try:
            return TierStore.open(section.url, section.key_file, create=True).claim(cluster_id)
        except QuorepoError as error:  # only an admin asks
            raise StoreFails(error.message, next_step=error.next_step) from error

    def store(
        self, files: Sequence[tuple[log_pb2.PackAddition, Sequence[Sequence[Path]]]]
    ) -> list[bytes]:
        def one(item: tuple[log_pb2.PackAddition, Sequence[Sequence[Path]]]) -> bytes:
            blob, places = Blob.of_pack(item[0]), item[1]
            is_stored = self._tier.put(blob, places) and (
                not self._backup_section.url or upload(self._archive, blob, places)
            )
            return item[0].digest if is_stored else b""

        with _for_everybody():
            return list(filter(None, side_by_side(one, files, _FILES_AT_ONCE)))

    def check(self, tier_id: bytes, cluster_id: str) -> None:
        with _for_everybody():
            self._tier.check_id(tier_id)
            if not self._registered:
                self._tier.register(cluster_id)
                self._registered = True

    def has_copy(self, file: log_pb2.PackAddition) -> bool:
        with _for_everybody():
            return self._tier.has_copy(Blob.of_pack(file))

    def heal(self, file: log_pb2.PackAddition, paths: Sequence[Path]) -> bool:
        with _for_everybody():
            is_healed = self._tier.put(Blob.of_pack(file), [paths])
        if is_healed:
            log.warning("a file of the tier was written anew", extra=fields(file=file.digest))
        return is_healed

    def download(self, tier_id: bytes, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
        with _for_everybody():
            try:
                _download(self._tier, file, targets)
            except ArchiveDamaged:
                self._tier.check_id(tier_id)  # an empty mount has lost nothing
                raise

    def download_backup(self, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
        if not self._backup_section.url:
            raise StoreFails("there is no backup")
        with _for_everybody():
            _download(self._archive, file, targets)


def _download(store: Archive, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
    blob = Blob.of_pack(file)
    copy = download(store, blob, targets)
    if blob.kind == PACKS and file.pack_bytes >= _DERIVED_BYTES_MIN:
        fetch_derived(store, blob.derived_piece(copy), targets[0].parent, file.digest)


@contextlib.contextmanager
def _for_everybody() -> Iterator[None]:
    """Logs a store's words, and raises a cause that names no URL and no path."""
    try:
        yield
    except QuorepoError as error:
        log.warning("the store fails", extra=fields(error=str(error)))
        match error:
            case ArchiveDamaged():
                raise BadCopy("the store has no sound copy of it") from error
            case ArchiveRefused():
                raise StoreFails(f"the store refuses this node: {error.cause}") from error
            case ArchiveUnusable():
                cause = "this node's tier.url or tier.key_file is not that of the cluster's tier"
                raise StoreFails(f"{cause}, or the folder is not mounted") from error
            case ArchiveUnavailable():
                raise StoreFails("the store does not answer") from error
        raise StoreFails("this node cannot open the store") from error

"""Downloads evicted files for `quorepo node export`, while no node runs.

It only reads the stores.
"""

from collections.abc import Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.blob_copies import Blob, download
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.backup_config import StoreSection
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import QuorepoError

_TIMEOUT_S = 20.0
_FAILURES_MAX = 3  # in a row; then a store is not asked again, because each try takes seconds


class _Store:
    def __init__(self, section: StoreSection, key: str) -> None:
        self._section = section
        self._opened: Archive | None = None
        self._failures, self._why = (0, "") if section.url else (_FAILURES_MAX, f"{key} is not set")

    def load(self, blob: Blob, targets: Sequence[Path]) -> str:
        if self._failures >= _FAILURES_MAX:
            return self._why
        try:
            if self._opened is None:
                section = self._section
                self._opened = Archive.open(section.url, section.key_file, timeout_s=_TIMEOUT_S)
            download(self._opened, blob, targets)
        except ArchiveDamaged as fault:
            self._failures = 0
            return fault.message
        except QuorepoError as error:
            self._failures, self._why = self._failures + 1, error.message
            return self._why
        self._failures = 0
        return ""


class OfflineLoads:
    """Downloads evicted files while no node runs: from the tier, or else from the backup archive.

    Each file is verified against its digest, so there is no need to check the store's id.
    """

    def __init__(self, tier: StoreSection, backup: StoreSection) -> None:
        self._tier, self._archive = _Store(tier, "tier.url"), _Store(backup, "backup.url")

    def load(self, file: log_pb2.PackAddition, targets: Sequence[Path]) -> str:
        """Downloads an evicted pack or LFS file to `targets` from the tier, or else from the backup
        archive.

        Returns the tier's problem if both fail, and otherwise "".
        """
        blob = Blob.of_pack(file)
        why = self._tier.load(blob, targets)
        return why and self._archive.load(blob, targets) and why

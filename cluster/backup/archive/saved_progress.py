"""Saves in `backup-progress.json` how far each group's log was backed up, so that a node still
knows it after a restart.

A core learns the progress from an archiver, which reads it from the store. If all nodes restart
during an outage, only this file shows that the journal has dropped entries that the archive lacks.
It also shows that the URL has held an archive. The journal and the uploads never rely on it.
"""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from quorepo.storage.disk.checked_json import decode_checked, encode_checked
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.processes.logs import fields

logger = logging.getLogger(__name__)

_FILE = "backup-progress.json"


class GroupProgress(NamedTuple):
    """How far one group's log is backed up: its last archived entry, and its last gap."""

    log_index: int = 0
    gap: str = ""
    gap_ms: int = 0
    broken_ms: int = 0


class SavedProgress:
    """Reads and writes `backup-progress.json`, which records how far each group's log is backed up,
    for one cluster and archive.

    Its methods block.
    """

    def __init__(self, data_dir: Path, url: str, cluster_id: str) -> None:
        self._path = data_dir / _FILE
        self._owner = [url, cluster_id]
        self._is_failing = False

    def read(self) -> dict[int, GroupProgress]:
        """Returns each group's progress; none if the file is damaged or for another archive."""
        try:
            stored = decode_checked(self._path.read_bytes())
            groups = stored["groups"] if stored["owner"] == self._owner else {}
            return {int(number): GroupProgress(*values) for number, values in groups.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError) as error:
            logger.warning("cannot read the backup's progress", extra=fields(error=str(error)))
            return {}

    def write(self, groups: Mapping[int, GroupProgress]) -> bool:
        """Durably saves how far each group's log is backed up, in `backup-progress.json`.

        Returns False if the disk fails, and logs the first such failure.
        """
        stored = {"owner": self._owner, "groups": {str(n): list(one) for n, one in groups.items()}}
        try:
            write_durably(self._path, encode_checked(stored))
        except OSError as error:
            if not self._is_failing:
                logger.warning("cannot save the backup's progress", extra=fields(error=str(error)))
            self._is_failing = True
            return False
        self._is_failing = False
        return True

"""What `client.backup` returns. protos/quorepo/v1/backup.proto describes the fields."""

from __future__ import annotations

import dataclasses
from datetime import datetime

__all__ = ["BackupGroup", "BackupProblem", "BackupStatus"]


@dataclasses.dataclass(frozen=True, slots=True)
class BackupGroup:
    """How far one group is archived, and by which node."""

    group: int
    node: str
    archived_index: int
    behind_entries: int
    behind_s: float
    base_time: datetime | None


@dataclasses.dataclass(frozen=True, slots=True)
class BackupProblem:
    """A finding about the backup. Only admins get the `detail`."""

    kind: str
    severity: str
    what: str
    next_step: str
    detail: str


@dataclasses.dataclass(frozen=True, slots=True)
class BackupStatus:
    """`behind_s` is None without a backup. Only admins get `url` and `key_file`."""

    enabled: bool
    url: str
    key_file: str
    timeline: int
    behind_s: float | None
    size_bytes: int
    oldest_time: datetime | None
    verification_time: datetime | None
    verification_passed: bool
    groups: tuple[BackupGroup, ...]
    problems: tuple[BackupProblem, ...]
    written_bytes: int

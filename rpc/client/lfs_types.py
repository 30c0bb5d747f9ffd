"""The client's result types for Git LFS."""

import dataclasses
from datetime import datetime

__all__ = ["LfsFile", "LfsImport", "LfsLock"]


@dataclasses.dataclass(frozen=True, slots=True)
class LfsFile:
    """A file of Git LFS that a repository stores. `upload_time` is that of its last upload."""

    oid_sha256: str
    size: int
    upload_time: datetime


@dataclasses.dataclass(frozen=True, slots=True)
class LfsImport:
    """The counts of an import's Git LFS files.

    Show the `warning` to a person, unless it is empty.
    """

    files: int
    files_missing: int
    warning: str


@dataclasses.dataclass(frozen=True, slots=True)
class LfsLock:
    """A Git LFS file lock. Only `owner` may change the file at `path`, in any branch."""

    id: str
    path: str
    owner: str
    lock_time: datetime

"""What `client.lfs` returns."""

from __future__ import annotations

import dataclasses
from datetime import datetime

__all__ = ["LfsFile"]


@dataclasses.dataclass(frozen=True, slots=True)
class LfsFile:
    """A file of Git LFS that a repository stores. `upload_time` is that of its last upload."""

    oid_sha256: str
    size: int
    upload_time: datetime

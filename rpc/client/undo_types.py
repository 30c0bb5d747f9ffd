"""What `client.refs.log` and `client.refs.restore` return."""

from __future__ import annotations

import dataclasses
from datetime import datetime

from quorepo.rpc.client.types import RefChange, Revision

__all__ = ["RefLogEntry", "RefRestore"]


@dataclasses.dataclass(frozen=True, slots=True)
class RefLogEntry:
    """One change of a ref, and the revision that it made. An empty oid: the ref did not exist."""

    name: bytes
    old_oid: str
    new_oid: str
    revision: Revision
    time: datetime
    actor: str


@dataclasses.dataclass(frozen=True, slots=True)
class RefRestore:
    """What a restore did, or would do. `changes` is cut at 3 MiB; `change_count` counts all."""

    revision: Revision
    changes: tuple[RefChange, ...]
    change_count: int
    plan: str

"""What the calls on mirrors return. See protos/quorepo/v1/mirror.proto."""

from __future__ import annotations

import dataclasses
from datetime import datetime
from typing import Literal

from quorepo.rpc.client.added_fields import added, with_added_fields

__all__ = ["Mirror", "MirrorFolder", "MirrorRef", "MirrorStatus"]


@dataclasses.dataclass(frozen=True, slots=True)
class MirrorRef:
    """A ref that a mirror did not update, and the reason."""

    name: str
    reason: str


@with_added_fields
@dataclasses.dataclass(frozen=True, slots=True)
class MirrorStatus:
    """A mirror's last success, last error and skipped refs. `waits` says why it needs `resume`."""

    success_time: datetime | None
    error_time: datetime | None
    last_error: str
    is_failing: bool
    left_alone: tuple[MirrorRef, ...]
    left_alone_count: int
    waits: str
    node: str
    warning: str
    has_diverged: bool = added(False)  # nodes up to 0.8.0 set neither of these
    lacks_lfs_files: bool = added(False)


@with_added_fields
@dataclasses.dataclass(frozen=True, slots=True)
class MirrorFolder:
    """The options of a mirror that pulls a whole folder of repositories from another server.

    `path` is set in responses.
    """

    repositories: tuple[str, ...] = ()
    max_age_s: float = 0
    wait_s: float = 0
    refuse_stale: bool = False
    expire_s: float = 0
    path: str = ""
    on_demand: bool = added(False)
    forge_decides: bool = added(False)
    evict: bool = added(False)


@with_added_fields
@dataclasses.dataclass(frozen=True, slots=True)
class Mirror:
    """A mirror, which syncs a path from or to another git server.

    `direction` is "pull" or "push". The credential is left out.
    """

    path: str
    url: str
    direction: Literal["pull", "push"]
    refs: tuple[str, ...]
    overwrite: bool
    interval_s: float
    owner: str
    status: MirrorStatus
    folder: MirrorFolder | None = added(None)  # noqa: RUF009  it makes a field

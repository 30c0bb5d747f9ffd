"""The results about the tier."""

from __future__ import annotations

import dataclasses

__all__ = ["NodeEviction", "TierFiles", "TierPlace", "TierStatus"]


@dataclasses.dataclass(frozen=True, slots=True)
class TierStatus:
    """The backlog is the packs and LFS files that are not stored yet."""

    enabled: bool
    has_backup: bool
    stored_bytes: int
    stored_files: int
    backlog_bytes: int
    backlog_files: int


@dataclasses.dataclass(frozen=True, slots=True)
class NodeEviction:
    """The bytes that one node freed. `problem` says why the node was not reached."""

    node: str
    evicted_bytes: int
    problem: str


@dataclasses.dataclass(frozen=True, slots=True)
class TierPlace:
    """The tier and the cluster of the node that answered. `key_file` is a path on that node."""

    tier_id: str
    cluster_id: str
    url: str
    key_file: str


@dataclasses.dataclass(frozen=True, slots=True)
class TierFiles:
    """A page of the files that are stored or wait."""

    place: TierPlace
    needed: tuple[str, ...]
    unneeded: tuple[str, ...]
    next_page_token: str

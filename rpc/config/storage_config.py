"""The section [storage] of a node's configuration: upkeep of its disk. See node_config.py."""

from __future__ import annotations

from pydantic import BaseModel, ConfigDict, Field


class StorageSection(BaseModel):
    """Upkeep of what is stored. The node that leads a group consolidates and prunes its
    repositories."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    reserve_bytes: int = Field(
        256 * 1024**2,
        ge=0,
        description="With fewer free bytes under node.data_dir, this node refuses pushes and "
        "hands over its leaderships. Below half of the reserve, it also stores nothing from other "
        "nodes. Reads continue, and everything resumes once there is room again. 0: no reserve.",
    )
    reserve_inodes: int = Field(
        1000,
        ge=0,
        description="The same for free inodes, which small file systems run out of while df shows "
        "free bytes. 0: no reserve.",
    )
    sweep: bool = Field(
        True,
        description="Whether packs and deleted repositories are removed from disk once nothing "
        "refers to them and their retention is over. Off: only abandoned uploads are removed.",
    )
    retired_retention_s: float = Field(
        14 * 86_400.0,
        ge=0,
        description="How long deleted repositories and replaced packs are kept on disk, seconds.",
    )
    undelete_retention_s: float = Field(
        14 * 86_400.0,
        ge=0,
        le=100 * 366 * 86_400.0,
        description="Seconds during which UndeleteRepository can restore a deleted repository. "
        "The value of the node that received the deletion applies. 0: never.",
    )
    quarantine_retention_s: float = Field(
        3600.0,
        gt=0,
        description="How long packs are kept that no transaction refers to, seconds.",
    )
    sweep_interval_s: float = Field(
        600.0, gt=0, description="Seconds between two searches for files to remove."
    )
    scrub_interval_s: float = Field(
        7 * 86_400.0,
        ge=0,
        description="Seconds between two scrubs, which check all stored packs against their "
        "SHA-256; 0: only `quorepo cluster verify` starts a scrub.",
    )
    scrub_bytes_per_s: int = Field(
        16 * 1024**2,
        ge=0,
        description="How fast a scrub reads and fetches, bytes per second; 0: no limit.",
    )
    consolidate: bool = Field(
        True,
        description="Whether the packs of pushes are merged automatically while this node leads.",
    )
    consolidation_interval_s: float = Field(
        30.0,
        gt=0,
        description="Seconds between two searches for repositories to consolidate or prune.",
    )
    packs_max: int = Field(
        50, ge=2, description="A repository with more packs than this is consolidated."
    )
    repeated_fraction_max: float = Field(
        0.5,
        gt=0,
        le=1,
        description="A repository is also consolidated when duplicate objects exceed this "
        "fraction of its packs' bytes (pushes are stored with the objects that their deltas need).",
    )
    consolidation_bytes_max: int = Field(
        4 * 1024**3,
        ge=1,
        description="Most bytes of packs that one automatic consolidation or prune rewrites; "
        "larger packs stay as they are.",
    )
    prune: bool = Field(
        True,
        description="Whether unreachable objects are removed automatically after prune_grace_s "
        "while this node leads.",
    )
    prune_interval_s: float = Field(
        86_400.0,
        gt=0,
        description="Seconds between two searches for unreachable objects in a repository. A "
        "search reads all its commits and trees, in a process of low priority.",
    )
    dead_fraction_max: float = Field(
        0.1,
        gt=0,
        le=1,
        description="Unreachable objects are removed when they take up more than this fraction of "
        "a repository's packs.",
    )
    prune_attempts_max: int = Field(
        100,
        ge=1,
        description="How often a prune is tried again when pushes overtake it. After that it "
        "waits for the next search.",
    )
    prune_grace_s: float = Field(
        14 * 86_400.0,
        ge=0,
        description="A prune keeps objects that arrived or were reachable within this time; "
        "`quorepo repo prune --grace` overrides it.",
    )
    history_retention_s: float = Field(
        0.0,
        ge=0,
        le=100 * 366 * 86_400.0,
        description="While this node leads, it removes older history: ref logs, events and the "
        "audit's changes. It keeps at least prune_grace_s, and 26 hours. 0: all is kept.",
    )

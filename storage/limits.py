"""The limits of the storage layer: the `[limits]` table of the configuration.

"Put a limit on everything" (TigerBeetle). Exceeding one raises LimitExceeded naming its key. Knows
nothing of how the limits are enforced. Must not import pydantic, which would double the start of a
worker: the configuration checks the bounds (`LimitsSection`).
"""

import dataclasses
from typing import Any

from quorepo.storage.errors import LimitExceeded

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

PUSH_OBJECTS_MAX = 20_000_000  # the highest value of `push_objects_max`


def _limit(default: float, **checks: object) -> Any:
    """Declares a limit. `checks` are its bounds and description, for pydantic's `Field`."""
    return dataclasses.field(default=default, metadata=checks)


@dataclasses.dataclass(frozen=True, kw_only=True)
class StorageLimits:
    """Limits on pushes, fetches and workers. Sizes in bytes, times in seconds."""

    push_bytes_max: int = _limit(
        16 * GIB, ge=1, description="Largest pack that a push may send, in bytes on the wire."
    )
    lfs_file_bytes_max: int = _limit(50 * GIB, ge=1, description="Largest Git LFS file.")
    inline_pack_bytes_max: int = _limit(
        128 * KIB,
        ge=0,
        le=1 * MIB,
        description="A pack up to this size, including its index, travels in the log entry that "
        "adds it: one sync on each node makes both durable. A larger pack is copied to a majority "
        "first. Small packs that wait together are joined, up to 1 MiB. 0: every pack is copied "
        "first, and none is joined.",
    )
    push_objects_max: int = _limit(
        15_000_000,
        ge=1,
        le=PUSH_OBJECTS_MAX,
        description="Maximum objects in one pushed pack. A worker needs about 250 bytes for each.",
    )
    object_bytes_max: int = _limit(
        256 * MIB, ge=1, description="Largest single object, inflated, in bytes."
    )
    push_inflated_bytes_max: int = _limit(
        0,
        ge=0,
        description="Maximum total inflated size of a push, counting both the resolved objects and "
        "their deltas. 0: 16 GiB, or 128 times the size of the pack if that is more.",
    )
    delta_result_bytes_max: int = _limit(
        256 * MIB, ge=1, description="Largest object that a delta may produce, in bytes."
    )
    delta_depth_max: int = _limit(
        4096, ge=1, le=65_535, description="Longest chain of deltas in a pushed pack."
    )
    refs_per_push_max: int = _limit(
        1_000_000,
        ge=1,
        description="Maximum ref updates per push. The receiving node needs about 1 KiB for each.",
    )
    refs_per_transaction_max: int = _limit(
        10_000,
        ge=1,
        le=50_000,
        description="Maximum ref updates in one transaction of the API or of `git push --atomic`. "
        "A transaction is one log entry of at most raft.command_bytes_max bytes. Other pushes with "
        "more updates are split into several transactions.",
    )
    batch_requests_max: int = _limit(
        256, ge=1, le=4096, description="Maximum transactions in one BatchUpdateRefs call."
    )
    ref_name_bytes_max: int = _limit(
        1024, ge=16, le=4096, description="Longest ref name, in bytes."
    )
    ref_name_levels_max: int = _limit(
        32, ge=3, le=64, description="Maximum depth of a new ref; `refs/heads/main` has depth 3."
    )
    push_options_max: int = _limit(64, ge=0, description="Maximum push options in one push.")
    push_options_bytes_max: int = _limit(
        64 * KIB, ge=0, description="Maximum total size of the push options in one push."
    )
    filters_combined_max: int = _limit(
        16,
        ge=1,
        le=256,
        description="Maximum filters that one partial clone may combine. Nested filters count, so "
        "this also limits the nesting.",
    )
    negotiation_lines_max: int = _limit(
        600_000,
        ge=100,
        description="Maximum want, have and shallow lines in one fetch request. A clone sends a "
        "want for each ref, so raise this for a repository with more refs. Each round of a "
        "negotiation repeats what earlier rounds found, so this bounds the rounds too.",
    )
    session_commands_max: int = _limit(
        1000,
        ge=1,
        description="Maximum requests on one HTTP connection of a git client, each of which is one "
        "command; the last response closes the connection, and a client opens another.",
    )
    request_idle_s: float = _limit(
        120.0,
        gt=0,
        description="How long a client may send nothing in the middle of a request, or read "
        "nothing of a response over HTTP, in seconds. The node then aborts the request and frees "
        "its resources.",
    )
    request_bytes_per_s_min: int = _limit(
        1 * KIB,
        ge=0,
        description="Lowest rate, in bytes per second, at which a push or a fetch request may "
        "arrive. The node checks the average over each request_idle_s except the first, and "
        "refuses a slower request to free its slot. 0: no minimum.",
    )
    fetch_request_bytes_max: int = _limit(
        48 * MIB,
        ge=4 * KIB,
        description="Largest body of a fetch request, inflated, in bytes. A line takes 50 bytes, "
        "or 74 with SHA-256.",
    )
    fetch_cache_bytes_max: int = _limit(
        1 * GIB,
        ge=0,
        description="Maximum bytes of finished fetch responses cached under data_dir/tmp for later "
        "clients with the same request.",
    )
    fetch_replies_bytes_max: int = _limit(
        32 * MIB,
        ge=0,
        description="Maximum bytes of small finished fetch responses cached in memory for later "
        "clients with the same request.",
    )
    bundle_url_s: float = _limit(
        3600.0,
        ge=10,
        description="How long the URL of a bundle (git's bundle-uri) may be used, in seconds.",
    )
    worker_memory_bytes_max: int = _limit(
        4 * GIB,
        ge=128 * MIB,
        description="Private memory of one worker process in bytes (RLIMIT_DATA). "
        "A push that needs more is refused. Default: the memory that the node may use, less an "
        "eighth and at least 192 MiB, less 128 MiB for each front; at most 4 GiB.",
    )
    worker_timeout_s: float = _limit(
        3600.0, gt=0, description="Maximum time that one job may occupy a worker, in seconds."
    )
    worker_cache_bytes_max: int = _limit(
        96 * MIB,
        ge=1 * MIB,
        description="Inflated objects that one worker keeps for later deltas, in bytes "
        "(git's core.deltaBaseCacheLimit).",
    )
    open_packs_max: int = _limit(
        512,
        ge=8,
        description="Idle packs that one process keeps open. For recently read repositories, the "
        "serving process keeps four times as many. A worker also keeps all packs of the repository "
        "of its last job. Fewer stay open if they take much memory.",
    )

    def inflated_bytes_max(self, pack_bytes: int) -> int:
        """Returns the maximum total inflated size that is allowed for a pushed pack of this size. A
        long history is over a hundred GiB, but a few kilobytes must not keep a worker busy for as
        long.
        """
        return self.push_inflated_bytes_max or max(16 * GIB, 128 * pack_bytes)


def exceeded(limits: StorageLimits, key: str, what: str) -> LimitExceeded:
    """Returns the error for exceeding the limit `key`; `what` says what was too large, in factual
    lowercase words.
    """
    return LimitExceeded(
        f"{what}; limits.{key} is {getattr(limits, key)}",
        limit=f"limits.{key}",
        next_step=f"ask the operator to raise limits.{key}",
    )


def exceeded_by_name(name: bytes, limits: StorageLimits, *, is_new: bool) -> LimitExceeded | None:
    """Returns the error for a ref name that is too long or has too many levels, or None. Levels
    count only if the name `is_new`, so that an existing deep ref can still be deleted.

    For the edge, not for apply, which must decide the same on all nodes. In apply,
    each level of a created ref costs a lookup of the ref above it.
    """
    if len(name) > limits.ref_name_bytes_max:
        return LimitExceeded(
            f"ref name has {len(name)} bytes, limits.ref_name_bytes_max is "
            f"{limits.ref_name_bytes_max}",
            limit="limits.ref_name_bytes_max",
        )
    levels = name.count(b"/") + 1
    if is_new and levels > limits.ref_name_levels_max:
        return LimitExceeded(
            f"ref name has {levels} levels, limits.ref_name_levels_max is "
            f"{limits.ref_name_levels_max}",
            limit="limits.ref_name_levels_max",
        )
    return None

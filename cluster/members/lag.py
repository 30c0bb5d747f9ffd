"""When a voter is too far behind to be counted on for a majority."""

from __future__ import annotations

LAG_MS_MAX = 10_000


def is_lagging(lag_ms: int, match_index: int, commit_index: int) -> bool:
    """Whether a replica has been late for long, and its log lacks committed entries.

    A replica that only applies late still acknowledges new entries.
    """
    return lag_ms >= LAG_MS_MAX and match_index < commit_index

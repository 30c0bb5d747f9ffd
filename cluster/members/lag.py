"""Decides when a voter lags too much to be relied on for a majority."""

LAG_MS_MAX = 10_000


def is_lagging(lag_ms: int, match_index: int, commit_index: int) -> bool:
    """Returns whether a replica has lagged for a long time, and its log lacks committed entries.

    A replica that only applies late still acknowledges new entries.
    """
    return lag_ms >= LAG_MS_MAX and match_index < commit_index

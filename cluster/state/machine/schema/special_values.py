"""Sentinel values in the state's time and counter columns, and SQL conditions that test for them.

Put the SQL into a query's text: SQLite uses a partial index only for a query that repeats the
index's condition.
"""

from typing import Final

# `repositories.purge_ms`. A deleted repository can be undeleted only while purge_ms > log time.
#
#   positive    the end of its retention
#   NULL        not deleted; or deleted without retention, purged, or possibly incomplete
#   at most 0   evicted by a cache, so its files need no retention
#
# A rewind shifts `purge_ms` back with `deleted_ms`, so never test for equality with EVICTED_MS.
EVICTED_MS: Final = 0
IS_EVICTED: Final = f"purge_ms <= {EVICTED_MS}"
RETENTION_END_MS: Final = "coalesce(purge_ms, 0)"  # of a deleted repository

# `removed_ms` of `removed_packs` and `removed_lfs_files`. A file is retained while removed_ms is
# after the retention horizon. That is never negative, so only the first case retains a file.
#
#   positive    the log time of the removal
#   0           its repository was purged (only packs; LFS files are joined with `purged`)
#   negative    erased by `EndRetention`, at the negated log time; a rewind keeps the sign
PURGED_MS: Final = 0
HAS_RETENTION: Final = "removed_ms > 0"
IS_ERASED: Final = "removed_ms < 0"
ERASURE_MS: Final = "max(0, -removed_ms)"  # 0 if it was not erased
REMOVAL_OR_ERASURE_MS: Final = "abs(removed_ms)"

# `packs.added_counter` of the packs that a fork got from its source. A fork starts at this
# revision, and every transaction that adds a pack has a higher one.
INHERITED_COUNTER: Final = 0
IS_INHERITED: Final = f"added_counter = {INHERITED_COUNTER}"
IS_OWN: Final = f"added_counter > {INHERITED_COUNTER}"

# `repositories.object_format` of an undecided repository: nobody chose its format, and it has never
# had a ref or a pack. It reads as an empty SHA-1 repository. Only from level 16.
UNDECIDED_FORMAT: Final = 0

# `credentials.expires_ms`. It sorts before every time, so test for it before comparing.
NEVER_EXPIRES: Final = 0

# `used_ms` of `credentials` and `join_tokens`, and `membership_changes.ended_ms`, until the event.
NOT_YET: Final = 0


def erased_at(time_ms: int) -> int:
    """Returns the sentinel for the column `removed_ms` that marks a file as erased at this log
    time: the negated time.
    """
    return -time_ms

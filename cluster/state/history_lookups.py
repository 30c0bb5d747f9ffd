"""Queries of the history in the order of time, for the audit. They only read."""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterator
from sqlite3 import Connection, Row
from typing import Literal

from quorepo.cluster.state.access_schema import has_access_tables

_INDEX_MAX = 2**48
_ROWS_AT_ONCE = 500


def history_from(
    connection: Connection,
    table: Literal["transactions", "access_history", "purged"],
    is_wanted: Callable[[int, int], bool],
) -> Iterator[Row]:
    """The rows from the first one for which `is_wanted(time_ms, log_index)` holds.

    Log time never goes back, so bisection over the log index needs no index on the time.
    """

    def rows(index: int, count: int) -> list[Row]:
        cursor = connection.execute(
            f"SELECT * FROM {table} WHERE log_index >= ? ORDER BY log_index LIMIT ?",  # noqa: S608
            (index, count),
        )
        return [Row(cursor, values) for values in cursor.fetchall()]

    def is_reached(index: int) -> bool:
        return all(is_wanted(row["time_ms"], row["log_index"]) for row in rows(index, 1))

    index = bisect.bisect(range(_INDEX_MAX), False, key=is_reached)
    while found := rows(index, _ROWS_AT_ONCE):
        yield from found
        index = found[-1]["log_index"] + 1


def ref_changes(
    connection: Connection, repository_id: str, counter: int
) -> list[tuple[bytes, bytes | None, bytes | None]]:
    """(name, old, new) of one transaction."""
    return connection.execute(
        "SELECT name, old_oid, new_oid FROM ref_changes WHERE repository_id = ? AND counter = ?"
        " ORDER BY position",
        (repository_id, counter),
    ).fetchall()


def former_paths(connection: Connection, repository_id: str) -> list[tuple[int, str]]:
    """(until when, path) of a repository, the oldest first. Format 2 records none."""
    if not has_access_tables(connection):
        return []
    rows = connection.execute(
        "SELECT time_ms, detail FROM access_history WHERE scope = ?"
        " AND action IN ('rename', 'release') ORDER BY log_index",
        (repository_id,),
    )
    return [(time_ms, detail.removeprefix("from ")) for time_ms, detail in rows]

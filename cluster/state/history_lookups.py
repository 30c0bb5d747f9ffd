"""Queries of the history in the order of the log. They only read."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterator
from sqlite3 import Connection, Row

from quorepo.cluster.state.formats import ACCESS_FORMAT, has_format
from quorepo.cluster.state.recovery_schema import HistoryTable, whole_entries
from quorepo.cluster.state.rows import TransactionRow
from quorepo.cluster.state.timeline_lookups import timeline_of_entry, timeline_starts

_INDEX_MAX = 2**48
_ROWS_AT_ONCE = 500


def transactions_after(connection: Connection, log_index: int, count: int) -> list[TransactionRow]:
    """Returns `count` transactions after `log_index`, plus the rest of the last one's entry."""
    starts, found = timeline_starts(connection), []
    rows = whole_entries(connection, "transactions", log_index + 1, count).fetchall()
    for index, of_entry in itertools.groupby(rows, lambda row: row[3]):
        entry, timeline = list(of_entry), timeline_of_entry(starts, index)
        for place, (repository_id, counter, kind, _, *origin) in enumerate(entry):
            values = (index, repository_id, timeline, counter, kind, *origin)
            found.append(TransactionRow._make((*values, place, place == len(entry) - 1)))
    return found


def history_from(
    connection: Connection, table: HistoryTable, is_wanted: Callable[[int, int], bool]
) -> Iterator[list[Row]]:
    """The rows of each log entry, from the first for which `is_wanted(time_ms, log_index)` holds.

    The rows' times never fall, so bisection over the log index needs no index on the time.
    """

    def rows(index: int, count: int) -> list[Row]:
        cursor = whole_entries(connection, table, index, count)
        return [Row(cursor, values) for values in cursor.fetchall()]

    def is_reached(index: int) -> bool:
        return all(is_wanted(row["time_ms"], row["log_index"]) for row in rows(index, 1))

    index = bisect.bisect(range(_INDEX_MAX), False, key=is_reached)
    while found := rows(index, _ROWS_AT_ONCE):
        for _, entry in itertools.groupby(found, lambda row: row["log_index"]):
            yield list(entry)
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


def former_values(
    connection: Connection, repository_id: str, names: set[bytes]
) -> dict[bytes, set[bytes]]:
    """The values that these refs had, as far as the history goes back."""
    found: dict[bytes, set[bytes]] = {}
    query = "SELECT name, old_oid FROM ref_changes WHERE repository_id = ? AND old_oid IS NOT NULL"
    for name, old in connection.execute(query, (repository_id,)):
        if name in names:
            found.setdefault(name, set()).add(old)
    return found


def former_paths(connection: Connection, repository_id: str) -> list[tuple[int, str]]:
    """Returns (end time, path) for a repository's former paths, oldest first; none in format 2."""
    if not has_format(connection, ACCESS_FORMAT):
        return []
    rows = connection.execute(
        "SELECT time_ms, detail FROM access_history WHERE scope = ?"
        " AND action IN ('rename', 'release') ORDER BY log_index",
        (repository_id,),
    )
    return [(time_ms, detail.removeprefix("from ")) for time_ms, detail in rows]

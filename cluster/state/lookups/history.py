"""Queries the recorded transactions, purges and access changes, in log order. They only read."""

import bisect
import heapq
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from sqlite3 import Connection, Row
from typing import Any

from quorepo.cluster.state.lookups.key_ranges import Range
from quorepo.cluster.state.lookups.purges import is_purged, purged_among
from quorepo.cluster.state.lookups.timelines import timeline_of_entry, timeline_starts
from quorepo.cluster.state.machine.actor_labels import label_at
from quorepo.cluster.state.machine.history_details import FORMER_PATH_PREFIX, former_path
from quorepo.cluster.state.machine.schema.recovery import HistoryTable, whole_entries
from quorepo.cluster.state.machine.schema.row_checks import check_page, check_rows
from quorepo.cluster.state.rows import TransactionRow

_INDEX_MAX = 2**48
_BATCH_ROWS = 500
# A path with more is read by the scan of the whole history, whose pages are bounded too.
_REPOSITORIES_MAX, _ACCESS_ROWS_MAX = 5000, 50_000
_IN_RANGE = "{0} >= {1}CAST(?1 AS TEXT) AND {0} < {1}CAST(?2 AS TEXT)"
_LEFT_RANGE = "action IN ('rename', 'release') AND " + _IN_RANGE.format(
    "detail", f"'{FORMER_PATH_PREFIX}' || "
)

# Gives the log indexes to read, in order. It may leave out those before its argument.
Selection = Callable[[int], Iterable[int]]


def transactions_after(
    connection: Connection, log_index: int, count: int, only: str = ""
) -> list[TransactionRow]:
    """Returns the next `count` transactions after `log_index`, plus any others in the same log
    entry as the last one.
    """
    starts, found = timeline_starts(connection), []
    rows: list[Any] = []
    if not only:
        rows = whole_entries(connection, "transactions", log_index + 1, count).fetchall()
    for index, _ in itertools.groupby(_indexes_of(connection, only, log_index + 1) if only else ()):
        rows += whole_entries(connection, "transactions", index, 1)
        if len(rows) >= count:
            break
    for index, of_entry in itertools.groupby(rows, lambda row: row[3]):
        entry, timeline = list(of_entry), timeline_of_entry(starts, index)
        for place, row in enumerate(entry):
            repository_id, counter, kind, _, time_ms, actor, request_id = row
            check_rows(connection, "transactions", repository_id, counter)
            values = (index, repository_id, timeline, counter, kind, time_ms, actor, request_id)
            label = label_at(connection, index, actor)
            found.append(TransactionRow(*values, place, place == len(entry) - 1, label))
    return found


def transaction_page(
    connection: Connection, after_index: int, limit: int, only: str = ""
) -> tuple[list[TransactionRow], int, int]:
    """Reads the transactions after a log index in log order, of all repositories or `only`.

    Returns: `limit` of them and the rest of the last one's entry, and the log index and log
    time (Unix ms) up to which there are no others: those of the last one, or of the state.
    """
    found = transactions_after(connection, after_index, limit, only)
    if len(found) >= limit:
        return found, found[-1].log_index, found[-1].time_ms
    query = "SELECT applied_index, log_time_ms FROM position"
    index, time_ms = connection.execute(query).fetchone()
    return found, index, time_ms


def history_from(
    connection: Connection,
    table: HistoryTable,
    is_wanted: Callable[[int, int], bool],
    selection: Selection | None = None,
) -> Iterator[list[Row]]:
    """Yields the history rows of each log entry, starting at the first entry for which
    `is_wanted(time_ms, log_index)` holds.

    The rows' times never fall, so bisection over the log index needs no index on the time.
    """

    def rows(index: int, count: int) -> list[Row]:
        cursor = whole_entries(connection, table, index, count)
        return [Row(cursor, values) for values in cursor.fetchall()]

    def is_reached(index: int) -> bool:
        return all(is_wanted(row["time_ms"], row["log_index"]) for row in rows(index, 1))

    index = bisect.bisect(range(_INDEX_MAX), False, key=is_reached)
    if selection is not None:
        yield from (rows(at, 1) for at, _ in itertools.groupby(selection(index)) if at >= index)
        return
    while found := rows(index, _BATCH_ROWS):
        for _, entry in itertools.groupby(found, lambda row: row["log_index"]):
            yield list(entry)
        index = found[-1]["log_index"] + 1


def repositories_ever_at(
    storage: Connection, directory: Connection, paths: Range
) -> set[str] | None:
    """Returns the repositories that have or had a path in the range; None if there are too many."""
    sources = [
        (directory, f"repository_id FROM paths WHERE {_IN_RANGE.format('path', '')}"),
        (storage, f"repository_id FROM repositories WHERE {_IN_RANGE.format('deleted_path', '')}"),
        (directory, f"scope FROM access_history WHERE {_LEFT_RANGE}"),
    ]
    found = set[str]()
    for state, source in sources:
        rows = state.execute(f"SELECT {source} LIMIT ?3", (*paths, _REPOSITORIES_MAX)).fetchall()
        if len(rows) == _REPOSITORIES_MAX:
            return None
        found.update(*rows)
    return found


def select_transactions(storage: Connection, keys: Collection[str]) -> Selection:
    """Returns a filter that limits a scan of the history to the transactions of the repositories
    with the ids `keys`.
    """
    return lambda first: heapq.merge(*(_indexes_of(storage, key, first) for key in keys))


def select_purges(storage: Connection, keys: Collection[str]) -> Selection:
    """Returns a filter that limits a scan of the history to the purges of the repositories with the
    ids `keys`.
    """
    return lambda _: sorted(purged_among(storage, list(keys)).values())


def select_access(state: Connection, paths: Range, repository_id: str) -> Selection | None:
    """Returns a filter that limits a scan of the history to the access changes on a range of paths
    or on one repository; None if there are too many.
    """
    query = " UNION ALL ".join(
        f"SELECT log_index FROM access_history WHERE {wanted}"  # noqa: S608
        for wanted in (_IN_RANGE.format("path", ""), _LEFT_RANGE, "scope = ?3")
    )
    values = *paths, repository_id or None, _ACCESS_ROWS_MAX
    found = sorted(at for (at,) in state.execute(f"{query} LIMIT ?4", values))
    return (lambda _: found) if len(found) < _ACCESS_ROWS_MAX else None


def _indexes_of(storage: Connection, key: str, first: int) -> Iterator[int]:
    """Yields the log index of each of a repository's transactions, from `first` on."""
    query = "SELECT counter, log_index FROM transactions WHERE repository_id = ? AND counter >= ?"

    def at(counter: int, order: str = "") -> Any:
        return storage.execute(
            f"{query} ORDER BY counter {order} LIMIT 1", (key, counter)
        ).fetchone()

    if (last := at(0, "DESC")) and last[1] >= first:
        counter = bisect.bisect_left(range(last[0]), first, key=lambda each: at(each)[1])
        while row := at(counter):
            yield row[1]
            counter = row[0] + 1


def ref_change_page(
    connection: Connection, repository_id: str, counter: int, after_position: int, limit: int
) -> list[tuple[int, bytes, bytes | None, bytes | None]]:
    """Returns a page of one transaction's ref changes, as (position, name, old, new)."""
    if is_purged(connection, repository_id):
        return []

    first = repository_id, counter, after_position
    check_page(connection, "ref_changes", "repository_id, counter, position", first, limit)

    return connection.execute(
        "SELECT position, name, old_oid, new_oid FROM ref_changes WHERE repository_id = ?"
        " AND counter = ? AND position > ? ORDER BY position LIMIT ?",
        (repository_id, counter, after_position, limit),
    ).fetchall()


def ref_changes(
    connection: Connection, repository_id: str, counter: int
) -> list[tuple[bytes, bytes | None, bytes | None]]:
    """Returns (name, old id, new id) for each ref change of one transaction."""
    if is_purged(connection, repository_id):
        return []

    check_rows(connection, "ref_changes", repository_id, counter)
    return connection.execute(
        "SELECT name, old_oid, new_oid FROM ref_changes WHERE repository_id = ? AND counter = ?"
        " ORDER BY position",
        (repository_id, counter),
    ).fetchall()


def former_values(
    connection: Connection, repository_id: str, names: set[bytes]
) -> dict[bytes, set[bytes]]:
    """Returns the values that these refs had, as far as the history goes back."""
    check_rows(connection, "ref_changes", repository_id)
    found: dict[bytes, set[bytes]] = {}
    query = "SELECT name, old_oid FROM ref_changes WHERE repository_id = ? AND old_oid IS NOT NULL"
    for name, old in connection.execute(query, (repository_id,)):
        if name in names:
            found.setdefault(name, set()).add(old)
    return found


def former_paths(connection: Connection, repository_id: str) -> list[tuple[int, str]]:
    """Returns a repository's former paths, oldest first, each as (log time at which it left the
    path, path).

    State format 2 records none.
    """
    rows = connection.execute(
        "SELECT time_ms, detail FROM access_history WHERE scope = ?"
        " AND action IN ('rename', 'release') ORDER BY log_index",
        (repository_id,),
    )
    return [(time_ms, former_path(detail)) for time_ms, detail in rows]

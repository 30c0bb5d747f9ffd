"""Finds and deletes the rows of deleted repositories after their retention. Pure, see apply.py.

A *tombstone* is the row of a deleted repository in `repositories`. To *empty* it is to delete its
refs, packs and the other rows in `_TABLES`. The tombstone itself, the ref log and the audit stay.
"""

import json
from sqlite3 import Connection

from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.schema.recovery import group_cut, retention_horizon_ms
from quorepo.cluster.state.machine.schema.row_checks import Key, check_rows, check_span
from quorepo.cluster.state.machine.schema.special_values import RETENTION_END_MS
from quorepo.internal.v1 import log_pb2

# ruff: noqa: S608 - only constants are put into the queries

_ROWS_MAX = 2000  # for one entry
_TABLES = (  # each with its key within a repository
    ("packs", "digest"),
    ("refs", "name"),
    ("removed_packs", "digest, removed_counter"),
    ("lfs_files", "oid"),
    ("lfs_totals", "repository_id"),
    ("removed_lfs_files", "oid"),
    ("lfs_locks", "path"),
    ("landed_commits", "branch, pushed_oid"),
    ("landing_turns", "branch, node"),
    ("ends", "repository_id"),
)
_AMONG = "FROM json_each(?) CROSS JOIN repositories AS r ON repository_id = value"
_EXPIRED = f"deleted_ms <= ? AND {RETENTION_END_MS} <= ?"


def tombstones_after(connection: Connection, after: str, limit: int) -> list[str]:
    """Returns a page of the ids of deleted repositories, in order, beginning after `after`."""
    rows = connection.execute(
        "SELECT repository_id FROM repositories INDEXED BY repositories_deleted"
        " WHERE deleted_ms IS NOT NULL AND repository_id > ? ORDER BY repository_id LIMIT ?",
        (after, limit),
    )
    return [key for (key,) in rows]


def deleted_before(connection: Connection, among: list[str], horizon_ms: int) -> list[str]:
    """Returns which of these repositories were deleted at or before a log time."""
    query = f"SELECT repository_id {_AMONG} WHERE deleted_ms <= ?"
    return [key for (key,) in connection.execute(query, (json.dumps(among), horizon_ms))]


def tombstones_with_rows(
    connection: Connection, among: list[str], now_ms: int, horizon_ms: int
) -> list[tuple[str, int]]:
    """Returns which of these repositories were deleted by `horizon_ms` and still have rows left.

    Each comes with whether its time for an undelete is over too, so that `empty` would empty it.
    """
    has_rows = " OR ".join(
        f"EXISTS (SELECT 1 FROM {table} WHERE repository_id = r.repository_id)"
        for table, _ in _TABLES
    )
    return connection.execute(
        f"SELECT repository_id, {_EXPIRED} {_AMONG} WHERE deleted_ms <= ?1 AND ({has_rows})",
        (horizon_ms, now_ms, json.dumps(among)),
    ).fetchall()


def last_change_ms(connection: Connection) -> int:
    """Returns the log time of the last entry that may have started the retention period of deleted
    data, or 0.
    """
    tables = ("transactions", "timelines")
    queries = (f"SELECT time_ms FROM {table} ORDER BY log_index DESC LIMIT 1" for table in tables)
    times: list[int] = [time_ms for query in queries for (time_ms,) in connection.execute(query)]
    return max([group_cut(connection)[1], *times])


def empty(context: Context, command: log_pb2.EmptyTombstones) -> Applied:
    """Deletes a bounded number of the remaining rows of the deleted repositories named in
    `command`, if their retention period is over.
    """
    execute, rows = context.connection.execute, 0
    horizon_ms = retention_horizon_ms(context.connection, context.time_ms, max(command.kept_ms, 0))
    for repository_id in command.repository_ids[:_ROWS_MAX]:
        check_rows(context.connection, "repositories", repository_id)
        # Without `purge_ms` it can never be undeleted, even if log time is set back.
        retire = f"UPDATE repositories SET purge_ms = NULL WHERE {_EXPIRED} AND repository_id = ?"
        if not execute(retire, (horizon_ms, context.time_ms, repository_id)).rowcount:
            continue
        for table, key in _TABLES:
            rows += delete_first(context.connection, table, key, repository_id, _ROWS_MAX - rows)
        if rows == _ROWS_MAX:
            break
    return Applied(log_pb2.Result(cut=log_pb2.CutResult(rows=rows, more=rows == _ROWS_MAX)))


def delete_first(
    connection: Connection, table: str, key: str, repository_id: str, count: int
) -> int:
    """Deletes up to `count` of a repository's rows, in the order of `key`, and returns how many.

    `key` has the other columns of the table's primary key, or is `repository_id` if it has none.
    """
    query = f"SELECT {key} FROM {table} WHERE repository_id = ? ORDER BY {key} LIMIT 1 OFFSET ?"
    first_kept: Key = connection.execute(query, (repository_id, count)).fetchone() or ()
    last = (repository_id,) if key == "repository_id" else (repository_id, *first_kept)
    check_span(connection, table, (repository_id,), last)

    statement = f"DELETE FROM {table} WHERE repository_id = ?"
    if first_kept:
        statement += f" AND ({key}) < ({', '.join('?' * len(first_kept))})"
    return connection.execute(statement, (repository_id, *first_kept)).rowcount

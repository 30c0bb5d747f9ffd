"""Applies the commands that delete data permanently. Pure, see apply.py.

- `PurgeRepository` deletes the rows of a deleted repository, so that it cannot be undeleted.
- `EndRetention` lets a repository's removed packs and LFS files go before their retention ends.
- `CutHistory` deletes the oldest records of past changes. They can then no longer be undone.

These change only the state. Each node's sweep (cluster/packs/sweep.py) deletes the files later.
A *tombstone* is the row of a deleted repository in `repositories`.
"""

from typing import Any

from quorepo.cluster.state.machine import expiries, landing, lfs, locks, repositories
from quorepo.cluster.state.machine.actor_labels import trim_labels, trim_tokens
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.history_details import delete_rule_versions
from quorepo.cluster.state.machine.schema.formats import RECOVERY_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.recovery import (
    group_cut,
    retention_horizon_ms,
    whole_entries,
)
from quorepo.cluster.state.machine.schema.row_checks import check_page, check_rows
from quorepo.cluster.state.machine.schema.special_values import (
    HAS_RETENTION,
    PURGED_MS,
    REMOVAL_OR_ERASURE_MS,
    RETENTION_END_MS,
    erased_at,
)
from quorepo.internal.v1 import log_pb2

# The answer to a retry is read from the history, so that must outlast the windows in apply.py.
HISTORY_KEPT_MS_MIN = 26 * 60 * 60 * 1000
_ROWS_MAX = 2000  # per `CutHistory`; exceeded only to delete all rows of an old entry together


def purge(context: Context, command: log_pb2.PurgeRepository) -> Applied:
    """Permanently deletes the refs, history and pack rows of a deleted repository.

    Its tombstone stays, so that the id is never used again.

    This takes one entry of any length. From level 16 on, only a restore uses it; see purging.py.
    """
    connection, key = context.connection, (command.repository_id,)
    repository = repositories.load(connection, command.repository_id)
    if repository is None:
        return repositories.not_found(command.repository_id)
    if repository.deleted_ms is None:
        return not_deleted(command.repository_id)
    record_purge(context, command.repository_id)

    for table in ("refs", "ref_changes", "packs", "removed_packs"):
        check_rows(connection, table, *key)
    connection.execute("DELETE FROM refs WHERE repository_id = ?", key)
    connection.execute("DELETE FROM ref_changes WHERE repository_id = ?", key)
    connection.execute("DELETE FROM packs WHERE repository_id = ?", key)
    connection.execute("DELETE FROM former_heads WHERE repository_id = ?", key)
    while lfs.drop_some(context, command.repository_id):
        pass
    locks.drop_locks(context, command.repository_id)
    landing.drop(context, command.repository_id)
    expiries.drop(context, command.repository_id)
    # Their retention is over. The rows keep the files while a snapshot in transit may name them.
    connection.execute(
        f"UPDATE removed_packs SET removed_ms = {PURGED_MS} WHERE repository_id = ?",  # noqa: S608
        key,
    )
    return Applied(repositories.repository_result(repository))


def record_purge(context: Context, repository_id: str) -> None:
    """Marks a deleted repository as purged, so that it can no longer be undeleted."""
    connection = context.connection
    migrate(connection, RECOVERY_FORMAT)
    check_rows(connection, "purged", repository_id)

    connection.execute(
        "INSERT OR IGNORE INTO purged VALUES (?, ?, ?, ?)",
        (repository_id, context.log_index, context.time_ms, context.actor),
    )
    connection.execute(
        "UPDATE repositories SET purge_ms = NULL, description = '', detached_head = NULL"
        " WHERE repository_id = ?",
        (repository_id,),
    )


def not_deleted(repository_id: str) -> Applied:
    """Returns the refusal to purge a live repository."""
    message = f"repository {repository_id!a} is not deleted"
    return Applied(rejection(log_pb2.REJECTION_REASON_NOT_DELETED, message))


def end_retention(context: Context, command: log_pb2.EndRetention) -> Applied:
    """Ends the retention period of the files that were removed from a repository, so that they can
    be deleted from disk and tier.
    """
    connection, key = context.connection, command.repository_id
    repository = repositories.load(connection, key)
    if repository is None:
        return repositories.not_found(key)
    if not command.only_time:
        migrate(connection, RECOVERY_FORMAT)
        for files in ("packs", "lfs_files"):
            check_rows(connection, f"removed_{files}", key)
            connection.execute(
                f"UPDATE removed_{files} SET removed_ms = ?"  # noqa: S608
                f" WHERE repository_id = ? AND {HAS_RETENTION}",
                (erased_at(context.time_ms), key),
            )
        entry = context.log_index, context.time_ms, context.actor, context.request_id
        connection.execute(
            "INSERT INTO access_history VALUES (?, ?, ?, ?, 'erase', '', ?, ?, '')",
            (*entry, key, command.repository_path),
        )
    return Applied(repositories.repository_result(repository))


def cut_history(context: Context, command: log_pb2.CutHistory) -> Applied:
    """Trims the history: deletes its oldest rows in log order, so that the rest has no gaps."""
    connection, now_ms = context.connection, context.time_ms
    migrate(connection, RECOVERY_FORMAT)
    kept_ms = max(command.kept_ms, HISTORY_KEPT_MS_MIN)
    before_ms = min(command.before_ms, retention_horizon_ms(connection, now_ms, kept_ms))
    files_kept_ms = max(command.files_kept_ms, 0)
    files_ms = min(before_ms, retention_horizon_ms(connection, now_ms, files_kept_ms))
    rows = 0
    for cut, horizon_ms in (
        (_trim_access, before_ms),
        (_trim_path_changes, before_ms),
        (_trim_transactions, before_ms),
        (trim_labels, before_ms),
        (trim_tokens, before_ms),
        (_trim_removed_packs, files_ms),
        (lfs.trim_removed_files, files_ms),
        (_empty_tombstones, files_ms),
    ):
        if rows < _ROWS_MAX:
            rows += cut(context, horizon_ms, _ROWS_MAX - rows)
    result = log_pb2.CutResult(rows=rows, more=rows >= _ROWS_MAX, before_ms=before_ms)
    return Applied(log_pb2.Result(cut=result))


def _trim_access(context: Context, before_ms: int, rows_max: int) -> int:
    rows = _delete_oldest(context, "access_history", "request_id", before_ms, rows_max)
    for index, time_ms, request_id in rows:
        _note_trimmed(context, index, time_ms, request_id)
    delete_rule_versions(context, (index for index, _, _ in rows))
    return len(rows)


def _trim_path_changes(context: Context, before_ms: int, rows_max: int) -> int:
    """Deletes old history of path changes. Former paths stay, because clones use them for years."""
    rows = _delete_oldest(context, "path_changes", "new_path", before_ms, rows_max)
    for index, _, new_path in rows:
        if new_path:
            context.connection.execute("INSERT OR REPLACE INTO renames_cut VALUES (1, ?)", (index,))
    return len(rows)


def _delete_oldest(
    context: Context, table: str, column: str, before_ms: int, rows_max: int
) -> list[tuple[int, int, Any]]:
    """Deletes up to `rows_max` of the oldest rows before `before_ms`. Returns the log index, the
    time and `column` of each, in log order."""
    check_page(context.connection, table, "log_index", (), rows_max)
    execute = context.connection.execute
    oldest = execute(
        f"SELECT log_index, time_ms, {column} FROM {table} ORDER BY log_index LIMIT ?",  # noqa: S608
        (rows_max,),
    )
    rows = [row for row in oldest if row[1] < before_ms]
    for index, _, _ in rows:
        execute(f"DELETE FROM {table} WHERE log_index = ?", (index,))  # noqa: S608
    return rows


def _trim_transactions(context: Context, before_ms: int, rows_max: int) -> int:
    """Deletes old transactions. All those of one log entry go together, because `history_cut` and
    the cursors of event streams give positions as log indexes."""
    execute, rows, last_index = context.connection.execute, 0, 0
    oldest = whole_entries(context.connection, "transactions", 0, rows_max)
    for repository_id, counter, kind, index, time_ms, actor, request_id in oldest.fetchall():
        check_rows(context.connection, "transactions", repository_id, counter)
        if time_ms >= before_ms or (rows >= rows_max and index != last_index):
            break
        last_index = index
        check_rows(context.connection, "ref_changes", repository_id, counter)
        for statement in (
            "DELETE FROM ref_changes WHERE repository_id = ? AND counter = ?",
            "DELETE FROM transactions WHERE repository_id = ? AND counter = ?",
        ):
            rows += execute(statement, (repository_id, counter)).rowcount
        if kind == "head":
            statement = "DELETE FROM former_heads WHERE repository_id = ? AND counter = ?"
            execute(statement, (repository_id, counter))
        execute(
            "INSERT INTO cut_repositories VALUES (?1, ?2, ?3, ?4, ?5)"
            " ON CONFLICT DO UPDATE SET counter = ?2, time_ms = ?3, to_empty = ?5",
            (repository_id, counter, time_ms, actor, kind == "delete"),
        )
        _note_trimmed(context, index, time_ms, request_id)
    return rows


def _note_trimmed(context: Context, index: int, time_ms: int, request_id: bytes) -> None:
    """Records that the history is deleted up to this entry, and forgets that request's result."""
    execute = context.connection.execute

    # The tables are trimmed one after the other, so an earlier table may have got further.
    if index > group_cut(context.connection)[0]:
        execute("INSERT OR REPLACE INTO history_cut VALUES (1, ?, ?)", (index, time_ms))

    # A quiet group keeps results beyond the retry window, and they would point to missing rows.
    execute("DELETE FROM requests WHERE request_id = ? AND log_index = ?", (request_id, index))


def _trim_removed_packs(context: Context, before_ms: int, rows_max: int) -> int:
    """Deletes old rows of `removed_packs`. Erased rows stay as long as others, because a row tells
    a node that was down to retire its pack."""
    return context.connection.execute(
        "DELETE FROM removed_packs WHERE (repository_id, digest, removed_counter) IN ("  # noqa: S608
        " SELECT repository_id, digest, removed_counter FROM removed_packs"
        f" WHERE removed_ms < ?1 AND {REMOVAL_OR_ERASURE_MS} < ?1"
        " ORDER BY removed_ms, digest, repository_id, removed_counter LIMIT ?2)",
        (before_ms, rows_max),
    ).rowcount


def _empty_tombstones(context: Context, before_ms: int, rows_max: int) -> int:
    """Deletes the rows of repositories whose deletion has left the history, once their retention
    has ended. Returns the number of rows."""
    execute, rows = context.connection.execute, 0
    expired = execute(
        "SELECT repository_id FROM cut_repositories CROSS JOIN repositories USING (repository_id)"  # noqa: S608
        f" WHERE to_empty AND deleted_ms < ? AND {RETENTION_END_MS} <= ?"
        " ORDER BY repository_id LIMIT ?",
        (before_ms, context.time_ms, rows_max),
    )
    for (repository_id,) in expired.fetchall():
        check_rows(context.connection, "repositories", repository_id)
        check_rows(context.connection, "cut_repositories", repository_id)
        for table, key in (("refs", "name"), ("packs", "digest")):
            columns = f"repository_id, {key}"
            check_page(context.connection, table, columns, (repository_id,), rows_max - rows)
            rows += execute(
                f"DELETE FROM {table} WHERE repository_id = ?1 AND {key} IN"  # noqa: S608
                f" (SELECT {key} FROM {table} WHERE repository_id = ?1 ORDER BY {key} LIMIT ?2)",
                (repository_id, rows_max - rows),
            ).rowcount
        rows += lfs.drop_some(context, repository_id, rows_max - rows)
        if rows >= rows_max:
            break
        locks.drop_locks(context, repository_id)
        landing.drop(context, repository_id)
        expiries.drop(context, repository_id)
        rows += execute(
            "UPDATE cut_repositories SET to_empty = 0 WHERE repository_id = ?", (repository_id,)
        ).rowcount
    return rows

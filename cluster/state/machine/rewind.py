"""Applies `RewindTime`, with which an admin sets log time back after a wrong clock moved it ahead;
no other command lowers log time.

Pure, see apply.py.

DESIGN.md, "Setting log time back", says what becomes of each stored time.
"""

import json

from quorepo.cluster.state.machine.commands import (
    FIRST_SEEN_AHEAD_MS_MAX,
    REQUEST_WINDOW_MS,
    rejection,
)
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.rewind_records import CLOCKS_AGREE_MS, history, last_rewind
from quorepo.cluster.state.machine.schema.formats import RECOVERY_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.policy_kinds import REWIND, VALID_SINCE
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.internal.v1 import log_pb2

# The columns that say when something happened. `users.created_ms` is left out, because the owner
# of a webhook or a mirror is recognized by it.
_PAST = {
    "access_history": ("time_ms",),
    "backlog": ("arrived_ms",),
    "cluster_level": ("raised_ms",),
    "configurations": ("time_ms",),
    "credentials": ("created_ms", "used_ms"),
    "cut_repositories": ("time_ms",),
    "history_cut": ("time_ms",),
    "join_tokens": ("created_ms", "used_ms"),
    "landed_commits": ("landed_ms",),
    "lfs_files": ("arrived_ms",),
    "lfs_locks": ("locked_ms",),
    "membership_changes": ("started_ms", "ended_ms"),
    "node_marks": ("since_ms",),
    "nodes": ("registered_ms",),
    "packs": ("arrived_ms",),
    "path_changes": ("time_ms",),
    "paths": ("created_ms",),
    "purged": ("time_ms",),
    "removed_lfs_files": ("removed_ms",),
    "removed_packs": ("arrived_ms", "removed_ms"),
    "repositories": ("created_ms", "deleted_ms"),
    "tier": ("enabled_ms",),
    "timelines": ("time_ms",),
}


def rewind(context: Context, command: log_pb2.RewindTime, entry_ms: int) -> tuple[int, Applied]:
    """Sets log time back, if the clocks of a majority (`entry_ms`) agree with the new time.

    Returns the new log time.
    """
    connection, done = context.connection, Applied(log_pb2.Result(done=log_pb2.Done()))
    last, to_ms = last_rewind(connection), command.to_ms
    if command.number <= last.number:
        return context.time_ms, done
    if abs(entry_ms - to_ms) > CLOCKS_AGREE_MS:
        message = f"the clocks of a majority show {entry_ms} ms, not {to_ms} ms"
        return context.time_ms, Applied(rejection(log_pb2.REJECTION_REASON_NOT_DUE, message))
    for table in (*_PAST, "ends", "policies", "requests", "revocations", "transactions"):
        check_rows(connection, table)

    migrate(connection, RECOVERY_FORMAT)
    has_changes = _last_index(context, command.trusted_ms) < _last_index(context, context.time_ms)
    forgotten_ms = max(last.forgotten_ms, context.time_ms - REQUEST_WINDOW_MS)
    record = log_pb2.Rewind(
        number=command.number,
        log_index=context.log_index,
        from_ms=max(command.from_ms, context.time_ms),
        to_ms=to_ms,
        trusted_ms=command.trusted_ms,
        has_changes=has_changes and context.time_ms > entry_ms + CLOCKS_AGREE_MS,
        forgotten_ms=min(forgotten_ms, to_ms + FIRST_SEEN_AHEAD_MS_MAX),
    )
    _expire_forgotten(context, to_ms)
    _move_deadlines(context, command)
    _move_past(context, to_ms)
    connection.execute(
        "INSERT INTO policies VALUES (?, '/', ?, ?)",
        (REWIND, f"{command.number:010}", record.SerializeToString(deterministic=True)),
    )
    connection.execute(
        "INSERT INTO access_history SELECT ?, ?, ?, ?, 'rewind time', '', '', '', ?"
        " FROM position WHERE group_id = 0",
        (context.log_index, to_ms, context.actor, context.request_id, f"from {record.from_ms} ms"),
    )
    return to_ms, done


def _last_index(context: Context, time_ms: int) -> int:
    """Returns the log index of the last change up to a time, or 0."""
    query = f"{history(context.connection)} ORDER BY log_index DESC"
    rows = context.connection.execute(query, {"after": 0})
    return next((int(index) for index, at_ms, *_ in rows if at_ms <= time_ms), 0)


def _expire_forgotten(context: Context, to_ms: int) -> None:
    """Stores REQUEST_EXPIRED for the changes whose answers are gone, and whose retries could be
    inside the window again."""
    expired = rejection(
        log_pb2.REJECTION_REASON_REQUEST_EXPIRED, "its answer expired while log time was ahead"
    )
    context.connection.execute(
        "INSERT OR IGNORE INTO requests"  # noqa: S608
        " SELECT request_id, scope, log_index, time_ms + :ahead, :result"
        f" FROM ({history(context.connection)}) ORDER BY request_id, scope, log_index DESC",
        {
            "after": _last_index(context, to_ms - FIRST_SEEN_AHEAD_MS_MAX - 1),
            "ahead": FIRST_SEEN_AHEAD_MS_MAX,
            "result": expired.SerializeToString(deterministic=True),
        },
    )


def _move_deadlines(context: Context, command: log_pb2.RewindTime) -> None:
    statements = [
        # Once its retention had ended, a tombstone may have lost files, or had rows trimmed.
        "UPDATE repositories SET purge_ms = NULL"
        " WHERE deleted_ms IS NOT NULL AND purge_ms > :to AND purge_ms <= :from"
        " AND (repository_id NOT IN (SELECT value FROM json_each(:intact))"
        "  OR deleted_ms <= (SELECT time_ms FROM history_cut))",
        "UPDATE repositories SET purge_ms = purge_ms - deleted_ms + :to WHERE deleted_ms > :to",
        "DELETE FROM join_tokens WHERE used_by = '' AND created_ms > :to",
        # The issuer may have had the same wrong clock; see `revocations_before_rewind`.
        "INSERT OR REPLACE INTO revocations SELECT issuer || ' ' || revoked_ms, sub, revoked_ms"
        " FROM revocations WHERE revoked_ms > :to AND NOT instr(issuer, ' ')",
        "UPDATE revocations SET revoked_ms = :to WHERE revoked_ms > :to AND NOT instr(issuer, ' ')",
        "UPDATE ends SET end_ms = end_ms - created_ms + :to FROM repositories AS r"
        " WHERE r.repository_id = ends.repository_id AND created_ms > :to",
    ]
    values = {"to": command.to_ms, "from": context.time_ms, "intact": json.dumps([*command.intact])}
    for statement in statements:
        context.connection.execute(statement, values)


def _move_past(context: Context, to_ms: int) -> None:
    """Dates what happened in the future to `to_ms`. That keeps the history in order, and ends no
    retention early. A negative time marks an erasure (`erased_at`), and keeps its sign."""
    execute = context.connection.execute
    after = _last_index(context, to_ms)
    execute("UPDATE transactions SET time_ms = ? WHERE log_index > ?", (to_ms, after))
    execute(
        "UPDATE policies SET record = ? WHERE kind = ? AND CAST(record AS INT) > ?",
        (b"%d" % to_ms, VALID_SINCE, to_ms),
    )
    for table, columns in _PAST.items():
        for column in columns:
            execute(
                f"UPDATE {table} SET {column} = iif({column} < 0, -?1, ?1)"  # noqa: S608
                f" WHERE {column} NOT BETWEEN -?1 AND ?1",
                (to_ms,),
            )

"""Serializes large log entries: one is applied only if its proposer had seen the previous one.

Pure, see apply.py.

So the large entries of several nodes cannot pile up in the log, ahead of all other requests.
"""

from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.formats import RECOVERY_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.policy_kinds import LARGE_ENTRY
from quorepo.cluster.state.machine.schema.row_checks import check_rows


def last_large_entry(connection: Connection) -> int:
    """Returns the index of the last large log entry that was accepted, which the proposer of the
    next one must have seen; 0 if there is none.
    """
    check_rows(connection, "policies", LARGE_ENTRY)
    query = "SELECT max(0, CAST(record AS INT)) FROM policies WHERE kind = ? AND scope = '/'"
    row = connection.execute(query, (LARGE_ENTRY,)).fetchone()
    return 0 if row is None else int(row[0])


def take_turn(connection: Connection, log_index: int, after_index: int) -> bool:
    """Accepts the large log entry at `log_index` only if `after_index` is the previous large entry,
    so that they cannot pile up; returns whether it did.
    """
    if after_index != last_large_entry(connection):
        return False

    migrate(connection, RECOVERY_FORMAT)
    statement = "INSERT OR REPLACE INTO policies VALUES (?, '/', '', ?)"
    connection.execute(statement, (LARGE_ENTRY, b"%d" % log_index))
    return True

"""Queries the rewinds of a group: the times when an admin set log time back. Pure, see apply.py."""

from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.policy_kinds import REWIND
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.internal.v1 import log_pb2

CLOCKS_AGREE_MS = 60_000


def rewinds(connection: Connection) -> list[log_pb2.Rewind]:
    """Returns the group's rewinds, oldest first."""
    check_rows(connection, "policies", REWIND)
    query = "SELECT record FROM policies WHERE kind = ? ORDER BY scope, name"
    return [log_pb2.Rewind.FromString(record) for (record,) in connection.execute(query, (REWIND,))]


def last_rewind(connection: Connection) -> log_pb2.Rewind:
    """Returns the group's last rewind, or an empty record.

    Every batch asks, so the usual absence is not checked: a damaged rule would stop all writes.
    """
    query = "SELECT 1 FROM policies WHERE kind = ? LIMIT 1"
    if connection.execute(query, (REWIND,)).fetchall():
        return rewinds(connection)[-1]
    return log_pb2.Rewind()


def history(connection: Connection) -> str:
    """Returns SQL that selects the rows after log index `:after` from all history tables."""
    (group,) = connection.execute("SELECT group_id FROM position").fetchone()
    scopes = {  # of the stored answers
        "transactions": "repository_id",
        "access_history": "scope" if group else "''",
        "path_changes": "''",
    }
    return " UNION ALL ".join(
        f"SELECT log_index, time_ms, request_id, {scope} AS scope FROM {table}"  # noqa: S608
        " WHERE log_index > :after"
        for table, scope in scopes.items()
    )

"""The machine's commands that remove rows for good. Pure, see machine.py."""

from __future__ import annotations

from quorepo.cluster.state import machine_repositories as repositories
from quorepo.cluster.state.commands import rejection
from quorepo.cluster.state.effects import Applied, Context
from quorepo.cluster.state.recovery_schema import add_recovery_tables
from quorepo.internal.v1 import log_pb2

__all__ = ["purge"]


def purge(context: Context, command: log_pb2.PurgeRepository) -> Applied:
    """Empties a deleted repository. Its tombstone stays, so that the id is never used again."""
    connection, key = context.connection, (command.repository_id,)
    repository = repositories.load(connection, command.repository_id)
    if repository is None:
        return repositories.not_found(command.repository_id)
    if repository.deleted_ms is None:
        message = f"repository {command.repository_id!a} is not deleted"
        return Applied(rejection(log_pb2.REJECTION_REASON_NOT_DELETED, message))
    add_recovery_tables(connection)
    connection.execute(
        "INSERT OR IGNORE INTO purged VALUES (?, ?, ?, ?)",
        (*key, context.log_index, context.time_ms, context.actor),
    )
    connection.execute("DELETE FROM refs WHERE repository_id = ?", key)
    connection.execute("DELETE FROM ref_changes WHERE repository_id = ?", key)
    connection.execute("DELETE FROM packs WHERE repository_id = ?", key)
    connection.execute("DELETE FROM removed_packs WHERE repository_id = ?", key)
    connection.execute(
        "UPDATE repositories SET purge_ms = NULL, description = '' WHERE repository_id = ?", key
    )
    return Applied(repositories.repository_result(repository))

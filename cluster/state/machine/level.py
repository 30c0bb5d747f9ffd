"""Applies the command that raises the cluster's feature level. Pure, see apply.py."""

from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.schema.access import RENEWAL_LEVEL
from quorepo.cluster.state.machine.schema.formats import PATH_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.paths import PATH_LEVEL
from quorepo.cluster.state.machine.schema.policy_kinds import VALID_SINCE
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.internal.v1 import log_pb2


def level_reached(context: Context) -> int:
    """Returns the cluster's feature level before this entry."""
    check_rows(context.connection, "cluster_level")
    row = context.connection.execute("SELECT level FROM cluster_level").fetchone()
    return 1 if row is None else int(row[0])


def raise_level(context: Context, command: log_pb2.RaiseLevel) -> Applied:
    """Raises the cluster's feature level, after the leader has found that all members support it.

    A level never falls.
    """
    if command.level < 1:
        return Applied(
            rejection(log_pb2.REJECTION_REASON_INVALID, f"there is no level {command.level}")
        )
    before = level_reached(context)
    reached = max(command.level, before)
    if reached == command.level:
        context.connection.execute(
            "INSERT OR REPLACE INTO cluster_level (singleton, level, raised_index, raised_ms)"
            " VALUES (1, ?, ?, ?)",
            (reached, context.log_index, context.time_ms),
        )
    if reached >= PATH_LEVEL:
        migrate(context.connection, PATH_FORMAT)
    if before < RENEWAL_LEVEL <= reached:  # so webhooks and mirrors that have expired stay stopped
        check_rows(context.connection, "users")
        context.connection.execute(
            "INSERT OR IGNORE INTO policies SELECT ?, '/', name, ? FROM users",
            (VALID_SINCE, b"%d" % context.time_ms),
        )
    return Applied(log_pb2.Result(level=log_pb2.LevelResult(level=reached)))

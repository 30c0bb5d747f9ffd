"""Applies the command that begins a timeline, in any group. Pure, see apply.py."""

from quorepo.cluster.state.machine import expiries
from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.schema.formats import RECOVERY_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.recovery import current_timeline
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.internal.v1 import log_pb2


def begin_timeline(context: Context, command: log_pb2.BeginTimeline) -> Applied:
    """Records the start of a new timeline: the history after a restore, recovery or takeover.

    Raises every repository's incarnation, because the old timeline may have used the next revision
    counters.
    """
    connection = context.connection
    if command.number <= current_timeline(connection):
        message = f"timeline {command.number} is not after the current timeline"
        return Applied(rejection(log_pb2.REJECTION_REASON_INVALID, message))
    check_rows(connection, "repositories")
    migrate(connection, RECOVERY_FORMAT)
    connection.execute(
        "INSERT INTO timelines VALUES (?, ?, ?, ?, ?)",
        (
            command.number,
            context.log_index,
            context.time_ms,
            command.cause,
            command.former_cluster_id,
        ),
    )
    connection.execute(
        "INSERT INTO incarnations SELECT repository_id, incarnation, counter FROM repositories"
    )
    connection.execute("UPDATE repositories SET incarnation = ?", (command.number,))
    expiries.drop_expired(context)
    return Applied(log_pb2.Result(done=log_pb2.Done()))

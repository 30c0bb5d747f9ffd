"""Stores the time at which a repository expires, in the table `ends`. Pure, see apply.py.

Apply never deletes an expired repository by itself. The leader proposes each deletion
(rpc/edge/maintenance/expiry.py), and `problem_with_expiry` checks that it is still due.
"""

from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Context
from quorepo.cluster.state.machine.lookups.expiries import expiries_of
from quorepo.cluster.state.machine.schema.formats import WORK_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.internal.v1 import log_pb2

LIFE_MS_MAX = 100 * 366 * 86_400_000


def write(context: Context, repository_id: str, expiry: log_pb2.End) -> int:
    """Sets or removes a live repository's expiry. Returns its log time, or 0 for none."""
    if expiry.in_ms <= 0:
        drop(context, repository_id)
        return 0
    migrate(context.connection, WORK_FORMAT)
    end_ms = context.time_ms + min(expiry.in_ms, LIFE_MS_MAX)
    context.connection.execute(
        "INSERT OR REPLACE INTO ends VALUES (?, ?, ?, ?, 1)",
        (repository_id, end_ms, context.actor, expiry.admin_of),
    )
    return end_ms


def drop(context: Context, repository_id: str) -> None:
    """Removes a repository's expiry, if it has one."""
    context.connection.execute("DELETE FROM ends WHERE repository_id = ?", (repository_id,))


def problem_with_expiry(context: Context, repository_id: str, end_ms: int) -> log_pb2.Result | None:
    """Returns a rejection unless the repository's expiry is still `end_ms` and has passed;
    otherwise None.
    """
    expiry = expiries_of(context.connection, [repository_id]).get(repository_id)
    if expiry is None or expiry.end_ms != end_ms:
        return rejection(log_pb2.REJECTION_REASON_NOT_DUE, "the end was moved or lifted")
    if end_ms > context.time_ms:
        return rejection(log_pb2.REJECTION_REASON_NOT_DUE, "the end has not come in log time")
    return None


def set_living(context: Context, repository_id: str, *, is_living: bool) -> None:
    """Updates a repository's expiry record when it is deleted or undeleted, and drops an expiry
    time that has already passed.

    Otherwise an undeleted repository would be deleted again immediately.
    """
    check_rows(context.connection, "ends", repository_id)
    execute = context.connection.execute
    query = "DELETE FROM ends WHERE repository_id = ? AND end_ms <= ?"
    execute(query, (repository_id, context.time_ms))
    query = "UPDATE ends SET is_living = ? WHERE repository_id = ?"
    execute(query, (int(is_living), repository_id))


def drop_expired(context: Context) -> None:
    """Removes all expiries that have passed when a timeline starts, so that restored repositories
    are not deleted immediately.
    """
    context.connection.execute("DELETE FROM ends WHERE end_ms <= ?", (context.time_ms,))

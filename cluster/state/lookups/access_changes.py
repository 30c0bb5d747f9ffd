"""Queries which grants, users and policies changed after a log index of the directory. Only reads.

The source is `access_history`. It has no row for the progress of a webhook or a mirror, for a
sign-out, or for the path that a creation or an undeletion reserves.
"""

from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.lookups.by_key import applied_index_in
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.machine.schema.row_checks import check_span

_ROWS_MAX = 5000


class AccessChange(NamedTuple):
    """A change of a user, a grant, a policy or a repository's path."""

    action: str  # for a policy: "KIND set" or "KIND remove"
    subject: str  # a user, a group, an issuer, or a policy's name
    scope: str


def changes_after(directory: Connection, index: int) -> tuple[int, list[AccessChange] | None]:
    """Returns the directory's applied index, and the changes of users, grants, policies and paths
    after log index `index`, in log order.

    None means that the caller must read everything again: `index` is 0, the history was trimmed or
    replaced since, or there are too many changes.
    """
    applied = applied_index_in(directory)
    if not 0 < index <= applied:
        return applied, None
    rows = directory.execute(
        "SELECT action, subject, scope FROM access_history WHERE log_index > ?"
        " ORDER BY log_index LIMIT ?",
        (index, _ROWS_MAX),
    ).fetchall()
    if len(rows) < _ROWS_MAX:
        check_span(directory, "access_history", (index,), ())

    # Trimming is checked last, because the caller may read without a transaction.
    is_whole = len(rows) < _ROWS_MAX and group_cut(directory)[0] <= index
    return applied, [AccessChange._make(row) for row in rows] if is_whole else None


def possible_removals(directory: Connection, user: str) -> list[int]:
    """Returns a log index if a user of this name was removed, or if the history was trimmed and so
    cannot rule that out.
    """
    query = (
        "SELECT log_index FROM access_history"
        " WHERE scope = '' AND action = 'user remove' AND subject = ? LIMIT 1"
    )
    (index,) = directory.execute(query, (user,)).fetchone() or group_cut(directory)[:1]
    return [index] if index else []

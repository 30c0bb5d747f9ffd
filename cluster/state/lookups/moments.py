"""Queries for reads as of a past time or revision; see also `lookups/undo.py`. They only read."""

import itertools
from sqlite3 import Connection, Cursor
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE, group_cut
from quorepo.cluster.state.machine.schema.row_checks import check_history, check_rows


class Step(NamedTuple):
    """The revision, time and kind of one transaction in a repository's history."""

    counter: int
    time_ms: int
    kind: str


class Timeline(NamedTuple):
    """A new history of the cluster, begun by a restore, recovery or takeover.

    Writes that the previous timeline accepted between `kept_ms` and `begun_ms` are lost.
    """

    number: int
    kept_ms: int  # of the last transaction that it took over
    begun_ms: int


def step_at(connection: Connection, repository_id: str, counter: int) -> Step | None:
    """Returns the last transaction at or before a revision counter; None if it was trimmed from the
    history.
    """
    row = connection.execute(
        "SELECT counter, time_ms, kind FROM transactions WHERE repository_id = ? AND counter <= ?"
        " ORDER BY counter DESC LIMIT 1",
        (repository_id, counter),
    ).fetchone()
    check_history(connection, "transactions", repository_id, row[0] - 1 if row else -1, counter)
    return None if row is None else Step._make(row)


def step_after(connection: Connection, repository_id: str, counter: int) -> Step | None:
    """Returns the first transaction after a revision counter, or None."""
    row = connection.execute(
        "SELECT counter, time_ms, kind FROM transactions WHERE repository_id = ? AND counter > ?"
        " ORDER BY counter LIMIT 1",
        (repository_id, counter),
    ).fetchone()
    check_history(connection, "transactions", repository_id, counter, *(row or ())[:1])
    return None if row is None else Step._make(row)


def former_branches(
    connection: Connection, repository_id: str, then: int, now: int
) -> list[tuple[int, bytes | None]]:
    """Returns (counter, previous branch) for each change of HEAD between two revision counters, in
    order.

    None: the change came before level 9, which began to record the branch.
    """
    check_history(connection, "transactions", repository_id, then, now)
    check_history(connection, "former_heads", repository_id, then, now)
    return connection.execute(
        "SELECT counter, head FROM transactions LEFT JOIN former_heads"
        " USING (repository_id, counter) WHERE repository_id = ?"
        " AND counter > ? AND counter <= ? AND kind = 'head' ORDER BY counter",
        (repository_id, then, now),
    ).fetchall()


def former_ref_targets(connection: Connection, repository_id: str, then: int, now: int) -> Cursor:
    """Returns (counter, old object id) for each ref update between two revision counters, newest
    first.
    """
    check_history(connection, "ref_changes", repository_id, then, now)
    return connection.execute(
        "SELECT counter, old_oid FROM ref_changes WHERE repository_id = ? AND counter > ?"
        " AND counter <= ? AND old_oid IS NOT NULL ORDER BY counter DESC",
        (repository_id, then, now),
    )


def timeline_at(connection: Connection, time_ms: int) -> tuple[int, Timeline | None]:
    """Returns the number of the timeline current at a log time, and the next timeline, if any."""
    number = FIRST_TIMELINE
    check_rows(connection, "timelines")
    rows = connection.execute(
        "SELECT number, coalesce((SELECT time_ms FROM transactions"
        "  WHERE log_index < timelines.log_index ORDER BY log_index DESC LIMIT 1), ?), time_ms"
        " FROM timelines ORDER BY number",
        (group_cut(connection)[1],),
    )
    for timeline in map(Timeline._make, rows.fetchall()):
        if time_ms < timeline.begun_ms:
            return number, timeline
        number = timeline.number
    return number, None


def path_taken_until(connection: Connection, repository_id: str, path: str, time_ms: int) -> int:
    """Returns until which log time `path` belonged to another repository, if the repository
    `repository_id` moved to that path only after `time_ms`.

    Returns 0 if no other has left the path since then. Reads the directory's state.
    """
    own = connection.execute(
        "SELECT old_path FROM path_changes WHERE repository_id = ? AND time_ms > ?"
        " ORDER BY log_index LIMIT 1",
        (repository_id, time_ms),
    ).fetchone()
    if own is None or own[0] == path:
        return 0
    rows = connection.execute(
        "SELECT time_ms, old_path, repository_id FROM path_changes ORDER BY log_index DESC"
    )
    since = itertools.takewhile(lambda row: row[0] > time_ms, rows)
    found = next((row[0] for row in since if row[1] == path and row[2] != repository_id), 0)
    rows.close()
    return int(found)

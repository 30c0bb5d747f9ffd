"""Queries about earlier timelines (the histories before a restore, recovery or takeover) from which
this state descends.

Only reads.
"""

from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE
from quorepo.cluster.state.machine.schema.row_checks import check_rows


def timeline_starts(connection: Connection) -> dict[int, int]:
    """Returns the first log index of this timeline and of each of its ancestors, by number."""
    check_rows(connection, "timelines")
    return {FIRST_TIMELINE: 0} | dict(connection.execute("SELECT number, log_index FROM timelines"))


def timeline_of_entry(starts: dict[int, int], log_index: int) -> int:
    """Returns the number of the timeline in which the entry at `log_index` was written, given each
    timeline's first log index in `starts`.

    That number is the incarnation of the entry's revision.
    """
    return max(number for number, start in starts.items() if start <= log_index)


def last_counters(connection: Connection, repository_id: str) -> dict[int, int]:
    """Returns a repository's last revision counter in each earlier timeline (incarnation)."""
    check_rows(connection, "incarnations", repository_id)
    query = "SELECT incarnation, last_counter FROM incarnations WHERE repository_id = ?"
    return dict(connection.execute(query, (repository_id,)))

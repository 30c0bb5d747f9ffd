"""Finds single events in the directory's `access_history` by an index, however long it is.

Only reads.
"""

import contextlib
import itertools
import json
from collections.abc import Generator, Sequence
from sqlite3 import Connection

from quorepo.cluster.state.machine.history_details import FORMER_PATH_PREFIX, former_path
from quorepo.cluster.state.machine.lookups.access import grants_on
from quorepo.cluster.state.machine.schema.local_indexes import ACCESS_EVENT
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.machine.schema.row_checks import check_rows

# A subject, an `ACCESS_EVENT` such as "grant read", and a scope. A repository's moves have the
# empty subject, and the events of an account the empty scope.
Event = tuple[str, str, str]
MOVES = ("rename", "release")
_LAST_INDEX = (1 << 63) - 1
_OF_EVENT = f"""FROM access_history WHERE subject = json_extract(value, '$[0]')
    AND {ACCESS_EVENT} = json_extract(value, '$[1]') AND scope = json_extract(value, '$[2]')"""
_MOVES_UP_TO = " UNION ALL ".join(
    f"SELECT log_index, detail FROM access_history WHERE subject = ''"
    f" AND {ACCESS_EVENT} = '{action}' AND scope = ?1 AND log_index <= ?2"
    for action in MOVES
)

# ruff: noqa: S608 - only constants are put into the queries


def first(directory: Connection, events: Sequence[Event], after: int) -> int | None:
    """Returns the log index of the first of these events after a log index."""
    query = f"SELECT min((SELECT min(log_index) {_OF_EVENT} AND log_index > ?)) FROM json_each(?)"
    return _checked_index(directory, query, after, json.dumps(events))


def last(directory: Connection, events: Sequence[Event], until: int) -> int | None:
    """Returns the log index of the last of these events up to a log index."""
    query = f"SELECT max((SELECT max(log_index) {_OF_EVENT} AND log_index <= ?)) FROM json_each(?)"
    return _checked_index(directory, query, until, json.dumps(events))


def last_revocation_above(
    directory: Connection, subject: str, path: str, repository_id: str, until: int
) -> int | None:
    """Returns the log index of the last revocation of all of a subject's grants below a path that
    had the repository in it at the time. `path` is the repository's present one.
    """
    query = f"""SELECT max(log_index) FROM access_history AS revocation
        WHERE subject = ?1 AND {ACCESS_EVENT} = 'revoke below' AND log_index <= ?4
        AND (scope IN (?3, '/') OR substr(scope, -1) = '/' AND 1 = instr(coalesce((
            SELECT substr(detail, {len(FORMER_PATH_PREFIX) + 1}) FROM access_history
            WHERE scope = ?3 AND log_index > revocation.log_index AND action IN {MOVES}
            ORDER BY log_index LIMIT 1), ?2), scope))"""
    return _checked_index(directory, query, subject, path, repository_id, until)


def last_move_ms(directory: Connection, repository_id: str, actions: Sequence[str]) -> list[int]:
    """Returns when a repository last left a path by one of these `MOVES`, if it has."""
    index = last(directory, [("", action, repository_id) for action in actions], _LAST_INDEX)
    return [] if index is None else [time_ms_at(directory, index)]


def time_ms_at(directory: Connection, log_index: int) -> int:
    """Returns the log time of a row of the history; the cut's if that has just deleted the row."""
    check_rows(directory, "access_history", log_index)
    query = "SELECT time_ms FROM access_history WHERE log_index = ?"
    row = directory.execute(query, (log_index,)).fetchone()
    return int(row[0]) if row else group_cut(directory)[1]


def grantees(directory: Connection, subjects: tuple[str, ...], scope: str) -> set[str]:
    """Returns those of these users and groups that have a grant on exactly this scope, or of which
    the history has a change there.
    """
    rows = directory.execute(
        "SELECT value FROM json_each(?1)"
        " WHERE EXISTS (SELECT 1 FROM access_history WHERE subject = value AND scope = ?2)",
        (json.dumps(subjects), scope),
    )
    changed = {subject for (subject,) in rows}
    return changed | {grant.subject for grant in grants_on(directory, subjects, (scope,))}


def stays(
    directory: Connection, path: str, repository_id: str, until: int
) -> Generator[tuple[int, int, str]]:
    """Yields a repository's stays at its paths up to a log index, the last first, each as (log
    index of its arrival, of its departure, folder). `path` is the present one.

    0 stands for an arrival before the history's start. The caller checks the rows that it uses.
    """
    departure = until
    moves = directory.execute(f"{_MOVES_UP_TO} ORDER BY 1 DESC", (repository_id, until))
    with contextlib.closing(moves):
        for arrival, detail in itertools.chain(moves, [(0, "")]):
            yield arrival, departure, path[: path.rfind("/") + 1] or "/"
            departure, path = arrival, former_path(detail)


def _checked_index(directory: Connection, query: str, *values: object) -> int | None:
    index: int | None = directory.execute(query, values).fetchone()[0]
    if index is not None:
        check_rows(directory, "access_history", index)
    return index

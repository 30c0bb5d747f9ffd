"""The tables for timelines, purges and trimming the history: state format 4. Pure, see apply.py.

A group's first command of level 6 migrates to it, so every replica does so at the same index.
"""

import sqlite3
from typing import Literal, NamedTuple

from quorepo.cluster.state.machine.schema.formats import ACCESS_FORMAT, has_format
from quorepo.cluster.state.machine.schema.row_checks import check_rows

FIRST_TIMELINE = 1

HistoryTable = Literal["transactions", "access_history", "purged"]

STATEMENTS = (
    """CREATE TABLE timelines (            -- those after the first
        number             INTEGER PRIMARY KEY,
        log_index          INTEGER NOT NULL,   -- of the entry that began it
        time_ms            INTEGER NOT NULL,
        cause              TEXT NOT NULL,      -- restore, recover, promote
        former_cluster_id  TEXT NOT NULL
    ) STRICT""",
    """CREATE TABLE purged (
        repository_id  TEXT PRIMARY KEY,
        log_index      INTEGER NOT NULL,
        time_ms        INTEGER NOT NULL,
        actor          TEXT NOT NULL
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX purged_by_index ON purged (log_index)",
    """CREATE TABLE incarnations (         -- those that have ended
        repository_id  TEXT NOT NULL,
        incarnation    INTEGER NOT NULL,
        last_counter   INTEGER NOT NULL,   -- higher counters belong to the lost branch
        PRIMARY KEY (repository_id, incarnation)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE history_cut (          -- the newest row that left the group's history
        singleton  INTEGER PRIMARY KEY CHECK (singleton = 1),
        log_index  INTEGER NOT NULL,
        time_ms    INTEGER NOT NULL
    ) STRICT""",
    """CREATE TABLE cut_repositories (     -- the newest transaction that left each repository
        repository_id  TEXT PRIMARY KEY,
        counter        INTEGER NOT NULL,
        time_ms        INTEGER NOT NULL,
        creator        TEXT NOT NULL,      -- the actor of its first transaction
        to_empty       INTEGER NOT NULL    -- 1: it was a deletion; refs and packs are still there
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX cut_repositories_to_empty ON cut_repositories (repository_id) WHERE to_empty",
    """CREATE TABLE access_unused (        -- has its row until the first ChangeAccess
        singleton  INTEGER PRIMARY KEY CHECK (singleton = 1)
    ) STRICT""",
)


class RepositoryCut(NamedTuple):
    """The newest transaction that was trimmed from a repository's history.

    The revision that this transaction created can still be rebuilt from the remaining history.
    """

    counter: int
    time_ms: int
    creator: str


def uses_access(connection: sqlite3.Connection) -> bool:
    """Returns whether any access setting (`ChangeAccess`) was ever applied to this state."""
    if not has_format(connection, ACCESS_FORMAT):
        # Not by the format's number alone, in which one wrong bit would turn all rules off.
        tables = ("users", "grants", "policies", "issuers", "signing_key")
        return any(connection.execute(f"SELECT 1 FROM {one}").fetchone() for one in tables)  # noqa: S608
    check_rows(connection, "access_unused")
    return connection.execute("SELECT 1 FROM access_unused").fetchone() is None


def current_timeline(connection: sqlite3.Connection) -> int:
    """Returns the number of the state's timeline.

    It is also the incarnation of every repository.
    """
    check_rows(connection, "timelines")
    return connection.execute("SELECT max(number) FROM timelines").fetchone()[0] or FIRST_TIMELINE


def purged_repositories(connection: sqlite3.Connection) -> list[str]:
    """Returns the ids of the repositories that were permanently removed."""
    check_rows(connection, "purged")
    rows = connection.execute("SELECT repository_id FROM purged ORDER BY repository_id")
    return [row[0] for row in rows]


def retention_horizon_ms(connection: sqlite3.Connection, now_ms: int, retention_ms: int) -> int:
    """Returns the log time at or before which a deletion must have happened for its retention
    period `retention_ms` to be over.

    A restore starts every retention again.
    """
    check_rows(connection, "timelines")
    horizon_ms = max(0, now_ms - retention_ms)
    query = "SELECT 1 FROM timelines WHERE cause = 'restore' AND time_ms > ?"
    return 0 if connection.execute(query, (horizon_ms,)).fetchone() else horizon_ms


def whole_entries(
    connection: sqlite3.Connection, table: HistoryTable, first_index: int, count: int
) -> sqlite3.Cursor:
    """Selects `count` rows of a history table from log index `first_index` on, plus any others from
    the same log entry as the last one.
    """
    order = "log_index, repository_id, counter" if table == "transactions" else "log_index"
    return connection.execute(
        f"SELECT * FROM {table} WHERE log_index BETWEEN ?1 AND coalesce("  # noqa: S608
        f" (SELECT log_index FROM {table} WHERE log_index >= ?1"
        "  ORDER BY log_index LIMIT 1 OFFSET ?2),"
        f" (SELECT max(log_index) FROM {table})) ORDER BY {order}",
        (first_index, count - 1),
    )


def group_cut(connection: sqlite3.Connection) -> tuple[int, int]:
    """Returns (log index, log time) of the newest row trimmed from the group's history; zeros if
    none was.
    """
    check_rows(connection, "history_cut")
    return connection.execute("SELECT log_index, time_ms FROM history_cut").fetchone() or (0, 0)


def repository_cut(connection: sqlite3.Connection, repository_id: str) -> RepositoryCut | None:
    """Returns the newest transaction trimmed from a repository's history; None if the history is
    complete.
    """
    check_rows(connection, "cut_repositories", repository_id)
    query = "SELECT counter, time_ms, creator FROM cut_repositories WHERE repository_id = ?"
    row = connection.execute(query, (repository_id,)).fetchone()
    return None if row is None else RepositoryCut._make(row)

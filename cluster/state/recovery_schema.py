"""The tables for timelines and purges: state format 4. Pure, see machine.py.

A group's first command of level 6 adds them, so every replica migrates at the same index.
"""

from __future__ import annotations

import sqlite3

from quorepo.cluster.state.access_schema import add_access_tables

__all__ = [
    "FIRST_TIMELINE",
    "RECOVERY_FORMAT",
    "add_recovery_tables",
    "current_timeline",
    "has_recovery_tables",
    "purged_repositories",
]

RECOVERY_FORMAT = 4
FIRST_TIMELINE = 1

_STATEMENTS = (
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
    f"PRAGMA user_version={RECOVERY_FORMAT}",
)


def has_recovery_tables(connection: sqlite3.Connection) -> bool:
    """Whether this state has applied a command of level 6."""
    return bool(connection.execute("PRAGMA user_version").fetchone()[0] >= RECOVERY_FORMAT)


def add_recovery_tables(connection: sqlite3.Connection) -> None:
    """Migrates a state of format 2 or 3, in the caller's transaction."""
    if not has_recovery_tables(connection):
        add_access_tables(connection)
        for statement in _STATEMENTS:
            connection.execute(statement)


def current_timeline(connection: sqlite3.Connection) -> int:
    """The number of the state's timeline. It is also the incarnation of every repository."""
    if not has_recovery_tables(connection):
        return FIRST_TIMELINE
    return connection.execute("SELECT max(number) FROM timelines").fetchone()[0] or FIRST_TIMELINE


def purged_repositories(connection: sqlite3.Connection) -> list[str]:
    """The ids of the repositories that were removed for good."""
    if not has_recovery_tables(connection):
        return []
    rows = connection.execute("SELECT repository_id FROM purged ORDER BY repository_id")
    return [row[0] for row in rows]

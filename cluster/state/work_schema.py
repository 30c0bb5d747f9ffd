"""The tables of level 9: state format 7. Pure, see machine.py.

A group's first entry that writes one of them adds them all, so every replica migrates at the same
index.
"""

from __future__ import annotations

import sqlite3

from quorepo.cluster.state.lfs_schema import add_lfs_tables

WORK_FORMAT = 7
WORK_LEVEL = 9

_STATEMENTS = (
    """CREATE TABLE ends (                 -- when a repository is to be deleted
        repository_id  TEXT PRIMARY KEY,
        end_ms         INTEGER NOT NULL,
        actor          TEXT NOT NULL,      -- who set it
        admin_of       TEXT NOT NULL,      -- see `End` in log.proto
        is_living      INTEGER NOT NULL    -- 0: kept for an undeletion
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX ends_by_time ON ends (end_ms) WHERE is_living",
    f"PRAGMA user_version={WORK_FORMAT}",
)


def has_work_tables(connection: sqlite3.Connection) -> bool:
    """Whether this state has format 7 or a later format."""
    return bool(connection.execute("PRAGMA user_version").fetchone()[0] >= WORK_FORMAT)


def add_work_tables(connection: sqlite3.Connection) -> None:
    """Migrates a state of an older format, in the caller's transaction."""
    if not has_work_tables(connection):
        add_lfs_tables(connection)
        for statement in _STATEMENTS:
            connection.execute(statement)

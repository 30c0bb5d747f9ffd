"""The table of migrations, which bring a group's state to a later format. Pure, see apply.py."""

from __future__ import annotations

import re
import sqlite3

from quorepo.cluster.state.machine.schema import (
    access,
    formats,
    lfs,
    local_indexes,
    paths,
    recovery,
    tier,
    work,
)

# Single statements, because `executescript` would commit the batch that is being applied.
_MIGRATIONS = {
    formats.ACCESS_FORMAT: access.STATEMENTS,
    formats.RECOVERY_FORMAT: recovery.STATEMENTS,
    formats.PATH_FORMAT: paths.STATEMENTS,
    formats.LFS_FORMAT: lfs.STATEMENTS,
    formats.WORK_FORMAT: work.STATEMENTS,
    formats.TIER_FORMAT: tier.STATEMENTS,
}
NEWEST_FORMAT = max(_MIGRATIONS)
_CREATE = re.compile(r"CREATE (?:TABLE|INDEX|TRIGGER) (\w+)")


def migrate(connection: sqlite3.Connection, target: int) -> None:
    """Brings a state of an older format to `target`, in the caller's transaction.

    Keeps the tables, indexes and triggers that exist already. A later release may create them when
    it opens a state, which then reaches this one by a snapshot or a rollback.
    """
    found = connection.execute("PRAGMA user_version").fetchone()[0]
    for number, statements in _MIGRATIONS.items():
        if found < number <= target:
            for statement in (*statements, f"PRAGMA user_version={number}"):
                if not _is_done(connection, statement):
                    connection.execute(statement)
            local_indexes.create_missing(connection, number)
    if found < formats.ACCESS_FORMAT < target:  # it got the tables for users, but no user
        connection.execute("INSERT INTO access_unused VALUES (1)")


def _is_done(connection: sqlite3.Connection, statement: str) -> bool:
    """Returns whether the statement would create something that exists."""
    if (created := _CREATE.match(statement)) is None:
        return False
    query = "SELECT 1 FROM sqlite_schema WHERE name = ?"
    return connection.execute(query, (created[1],)).fetchone() is not None

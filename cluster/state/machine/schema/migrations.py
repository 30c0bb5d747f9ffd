"""The table of migrations, which bring a group's state to a later format. Pure, see apply.py."""

from __future__ import annotations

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


def migrate(connection: sqlite3.Connection, target: int) -> None:
    """Brings a state of an older format to `target`, in the caller's transaction."""
    found = connection.execute("PRAGMA user_version").fetchone()[0]
    for number, statements in _MIGRATIONS.items():
        if found < number <= target:
            for statement in (*statements, f"PRAGMA user_version={number}"):
                connection.execute(statement)
            local_indexes.create_missing(connection, number)
    if found < formats.ACCESS_FORMAT < target:  # it got the tables for users, but no user
        connection.execute("INSERT INTO access_unused VALUES (1)")

"""The table of migrations, which bring a group's state to a later format. Pure, see apply.py.

Each replica creates the tables of later formats early, so that every query finds its tables. They
stay empty until the log migrates. All else is left to the log, because it changes what apply does
or what the sums cover: the format's number, rows, triggers, and additions to existing tables.
"""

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
_CREATE_TABLE = re.compile(r"CREATE TABLE (\w+)")


def later_tables(state_format: int) -> dict[str, str]:
    """Returns the tables that formats after `state_format` add, each with its CREATE statement."""
    return {
        created[1]: statement
        for statement in _statements_after(state_format)
        if (created := _CREATE_TABLE.match(statement))
    }


def missing_tables(connection: sqlite3.Connection) -> list[str]:
    """Returns the statements that create those tables of later formats which the state lacks, and
    their indexes.

    A missing table of its own format is damage, which an empty one would hide.
    """
    found = formats.format_of(connection)
    names = [name for (name,) in connection.execute("SELECT name FROM sqlite_schema")]
    missing = []
    for table, statement in later_tables(found).items():
        if table not in names:
            is_its_index = re.compile(rf"CREATE INDEX \w+ ON {table} ").match
            indexes = filter(is_its_index, _statements_after(found))
            missing += [statement, *indexes, *local_indexes.statements(table)]
    return missing


def _statements_after(state_format: int) -> list[str]:
    return [one for number in _MIGRATIONS if number > state_format for one in _MIGRATIONS[number]]


def migrate(connection: sqlite3.Connection, target: int) -> None:
    """Brings a state of an older format to `target`, in the caller's transaction.

    Keeps the tables and indexes that were created early.
    """
    found = formats.format_of(connection)
    for number, statements in _MIGRATIONS.items():
        if found < number <= target:
            for statement in (*statements, f"PRAGMA user_version={number}"):
                if not _is_done(connection, statement):
                    connection.execute(statement)
    if found < formats.ACCESS_FORMAT < target:  # it skips the format that its first user brings
        connection.execute("INSERT INTO access_unused VALUES (1)")


def _is_done(connection: sqlite3.Connection, statement: str) -> bool:
    """Returns whether the statement would create something that exists."""
    if (created := _CREATE.match(statement)) is None:
        return False
    query = "SELECT 1 FROM sqlite_schema WHERE name = ?"
    return connection.execute(query, (created[1],)).fetchone() is not None

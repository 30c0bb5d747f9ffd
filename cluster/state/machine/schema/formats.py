"""The version numbers of the state's schema (its formats), and queries for the current one.

Pure, see apply.py.

The number says which tables the log has begun to use. An open state has the others too, empty
(migrations.py), so a query needs no check of the number.
"""

import sqlite3

ACCESS_FORMAT = 3
RECOVERY_FORMAT = 4
PATH_FORMAT = 5
LFS_FORMAT = 6
WORK_FORMAT = 7
TIER_FORMAT = 8


def format_of(connection: sqlite3.Connection) -> int:
    """Returns the number of the state's format."""
    number: int = connection.execute("PRAGMA user_version").fetchone()[0]
    return number


def has_format(connection: sqlite3.Connection, number: int) -> bool:
    """Returns whether the state has this format or a later one."""
    return format_of(connection) >= number

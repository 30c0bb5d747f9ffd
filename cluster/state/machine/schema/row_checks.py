"""Lets a lookup check the rows that it reads against their sums. Pure, see apply.py.

A check returns nothing, so it cannot change an entry's result. It does nothing on a state without
sums, such as a restore's scratch copy. cluster/state/sums/ implements it.
"""

from __future__ import annotations

import sqlite3

# The leading values of a primary key.
Key = tuple[str | bytes | int, ...]


class CheckingConnection(sqlite3.Connection):
    """A connection to a state that may have sums."""

    def check_span(self, table: str, first: Key, last: Key) -> None:
        """Checks the rows from `first` to `last`. Raises DamagedState."""


def check_rows(connection: sqlite3.Connection, table: str, *key: str | bytes | int) -> None:
    """Checks that no row whose primary key begins with `key` is wrong or missing.

    It costs about as much as reading those rows. Raises DamagedState.
    """
    if isinstance(connection, CheckingConnection):
        connection.check_span(table, key, key)


def check_span(connection: sqlite3.Connection, table: str, first: Key, last: Key) -> None:
    """Checks the rows from the key `first` up to all keys that begin with `last`.

    Raises DamagedState.
    """
    if isinstance(connection, CheckingConnection):
        connection.check_span(table, first, last)

"""Lets a query verify the rows that it reads against their stored checksums (sums).

Pure, see apply.py.

A check returns nothing, so it cannot change an entry's result. It does nothing on a state without
sums, such as a restore's scratch copy. cluster/state/sums/ implements it.
"""

import sqlite3
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext

# The leading values of a primary key.
Key = tuple[str | bytes | int, ...]

# The secondary indexes that have sums, each with its table, its columns and the table's key.
# A change needs a new SUMS_VERSION.
CHECKED_INDEXES = {
    "credentials_by_user": ("credentials", "user", "digest"),
    "ended_grants_by_scope": ("ended_grants", "scope", "subject, scope"),
    "grants_by_scope": ("grants", "scope", "subject, scope"),
    "group_members_by_group": ("group_members", "group_name", "user, group_name"),
    "join_tokens_by_replica": ("join_tokens", "used_by", "token_digest"),
    "lfs_files_by_oid": ("lfs_files", "oid", "repository_id, oid"),
    "lfs_locks_by_id": ("lfs_locks", "repository_id, lock_id", "repository_id, path"),
    "old_paths_by_repository": ("old_paths", "repository_id", "path"),
    "packs_by_digest": ("packs", "digest", "repository_id, digest"),
    "paths_by_repository": ("paths", "repository_id", "path"),
    "removed_lfs_files_by_oid": ("removed_lfs_files", "oid", "repository_id, oid"),
    "removed_packs_by_digest": ("removed_packs", "digest", "repository_id, digest"),
}
_INTEGER_MAX = (1 << 63) - 1  # SQLite's

# ruff: noqa: S608 - only names from the schema are put into the queries


class CheckingConnection(sqlite3.Connection):
    """An SQLite connection that can verify rows against their checksums, if the state has any."""

    def check_span(self, table: str, first: Key, last: Key) -> None:
        """Verifies the checksums of the rows with keys from `first` to `last`.

        Raises DamagedState.
        """

    def copying_refs(self, source_id: str, fork_id: str) -> AbstractContextManager[None]:
        """Returns a context manager that speeds up checksum updates while refs are copied to a new
        fork.
        """
        return nullcontext()


def copying_refs(
    connection: sqlite3.Connection, source_id: str, fork_id: str
) -> AbstractContextManager[None]:
    """Returns a context manager that speeds up checksum updates while a repository's refs are
    copied to a new fork.

    Raises DamagedState.

    The block must change nothing else, and check no refs.
    """
    if isinstance(connection, CheckingConnection):
        return connection.copying_refs(source_id, fork_id)
    return nullcontext()


def check_rows(connection: sqlite3.Connection, table: str, *key: str | bytes | int) -> None:
    """Verifies by checksum that no row whose primary key begins with `key` is corrupt or missing.

    It costs about as much as reading those rows. Raises DamagedState.
    """
    if isinstance(connection, CheckingConnection):
        connection.check_span(table, key, key)


def check_span(connection: sqlite3.Connection, table: str, first: Key, last: Key) -> None:
    """Verifies the checksums of the rows from `first` through all keys that begin with `last`.

    Raises DamagedState.
    """
    if isinstance(connection, CheckingConnection):
        connection.check_span(table, first, last)


def check_each(
    connection: sqlite3.Connection, table: str, values: Iterable[str | bytes | int], *prefix: str
) -> None:
    """Verifies the checksums of the rows whose key is `prefix` followed by one of the values."""
    for value in values:
        check_rows(connection, table, *prefix, value)


def check_page(
    connection: sqlite3.Connection, table: str, columns: str, first: Key, count: int
) -> None:
    """Verifies the checksums of a table's next `count` rows after the key `first`, or of all later
    rows if `count` is negative.

    `columns` begin the table's key. Only the last one varies, and `first` may leave it out.
    """
    if not isinstance(connection, CheckingConnection):
        return

    *fixed, varying = columns.split(", ")
    last = first[: len(fixed)]
    if count >= 0:
        conditions = [*(f"{column} = ?" for column in fixed), f"{varying} >= ?"][: len(first)]
        query = (
            f"SELECT {varying} FROM {table} WHERE {' AND '.join(conditions) or 1}"
            f" ORDER BY {varying} LIMIT 1 OFFSET ?"
        )
        last += connection.execute(query, (*first, count)).fetchone() or ()
    connection.check_span(table, first, last)


def check_history(
    connection: sqlite3.Connection,
    table: str,
    repository_id: str,
    after: int,
    until: int = _INTEGER_MAX,
) -> None:
    """Verifies the checksums of a repository's rows with revision counters above `after`, up to
    `until`.
    """
    if after < until:
        check_span(connection, table, (repository_id, after + 1), (repository_id, until))


def check_indexed(connection: sqlite3.Connection, index: str, *values: str | bytes) -> None:
    """Verifies the checksums of the index entries with these values, and of the rows that they
    point to.
    """
    for key in _checked_entries(connection, index, values):
        check_rows(connection, CHECKED_INDEXES[index][0], *key)


def check_holders(connection: sqlite3.Connection, index: str, digest: bytes) -> None:
    """Verifies the checksums of the index entries that say which repositories have or had a file,
    and of those repositories' rows.

    It skips the rows of `packs` and `lfs_files`, so a query that reads more than their index needs
    `check_indexed` too. That hashes another range of rows for each fork.
    """
    table = CHECKED_INDEXES[index][0]
    check_rows(connection, "position")
    for key in _checked_entries(connection, index, (digest,)):
        if table not in ("packs", "lfs_files"):
            check_rows(connection, table, *key)
        check_rows(connection, "repositories", key[0])
        check_rows(connection, "purged", key[0])


def _checked_entries(connection: sqlite3.Connection, index: str, values: Key) -> list[Key]:
    """Checks the entries of an index that have these values, and returns their rows' keys."""
    if not isinstance(connection, CheckingConnection):
        return []

    connection.check_span(index, values, values)
    table, columns, key = CHECKED_INDEXES[index]
    marks = ", ".join("?" * len(values))
    query = f"SELECT {key} FROM {table} INDEXED BY {index} WHERE ({columns}) = ({marks})"
    return connection.execute(query, values).fetchall()

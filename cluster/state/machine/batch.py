"""Caches rows while several log entries are applied in one SQLite transaction (a batch), and defers
writes to its end.

A transaction of refs costs a statement less for every row that the previous transaction left here.
The state after a batch is the same as if every entry had been a batch of its own; only the number
of statements differs. All other commands read and write the database as it is: `flush` comes
before them, and nothing is deferred until they are done.

Pure, see apply.py.
"""

import sqlite3
from typing import Any

from quorepo.cluster.state.machine.repository_row import UPDATE_REPOSITORY, Repository
from quorepo.cluster.state.machine.rewind_records import last_rewind

_Row = tuple[Any, ...]

_INSERTS = {
    "transactions": "INSERT INTO transactions (repository_id, counter, kind, log_index, time_ms,"
    " actor, request_id) VALUES (?, ?, ?, ?, ?, ?, ?)",
    "ref_changes": "INSERT INTO ref_changes (repository_id, counter, position, name, old_oid,"
    " new_oid) VALUES (?, ?, ?, ?, ?, ?)",
    "requests": "INSERT INTO requests (request_id, scope, log_index, age_ms, result)"
    " VALUES (?, ?, ?, ?, ?)",
}


class Batch:
    """Caches rows and defers writes while several log entries are applied in one transaction.

    Lives as long as one call of `apply_entries`.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._deferring = True
        self._rows: dict[str, list[_Row]] = {table: [] for table in _INSERTS}
        self._results: dict[tuple[bytes, str], bytes] = {}  # of the requests in `_rows`
        self._repositories: dict[str, Repository] = {}
        self._changed: dict[str, _Row] = {}  # values for UPDATE_REPOSITORY
        self.read_window()

    def read_window(self) -> None:
        """Loads what request deduplication needs: the time of the oldest stored result, and the
        last reset of log time.
        """
        row = self._connection.execute("SELECT min(age_ms) FROM requests").fetchone()
        self._oldest_ms: int | None = row[0]
        self.rewind = last_rewind(self._connection)

    def defer(self, *, on: bool) -> None:
        """Turns the buffering of row writes on or off, after writing the buffered rows to
        SQLite.
        """
        self.flush()
        self._repositories.clear()
        self._deferring = on

    def flush(self) -> None:
        """Writes the buffered inserts and updates to SQLite."""
        for table, rows in self._rows.items():
            if rows:
                self._connection.executemany(_INSERTS[table], rows)
                rows.clear()
        self._results.clear()
        if self._changed:
            self._connection.executemany(UPDATE_REPOSITORY, list(self._changed.values()))
            self._changed.clear()

    def insert(self, table: str, row: _Row) -> None:
        """Inserts a row into the history table `transactions` or `ref_changes`, or buffers it,
        which is safe because no ref update reads these tables.
        """
        if self._deferring:
            self._rows[table].append(row)
        else:
            self._connection.execute(_INSERTS[table], row)

    # ---- repositories

    def repository(self, repository_id: str) -> Repository | None:
        """Returns a repository's row as last written in this batch of log entries; None if it must
        be read from the database.
        """
        return self._repositories.get(repository_id)

    def update(self, repository: Repository, values: _Row) -> None:
        """Updates a repository's row in SQLite, or buffers the update until the batch of log
        entries ends.

        `values` are the parameters of the statement UPDATE_REPOSITORY.
        """
        if self._deferring:
            self._repositories[repository.repository_id] = repository
            self._changed[repository.repository_id] = values
        else:
            self._connection.execute(UPDATE_REPOSITORY, values)

    # ---- kept answers

    def result(self, request_id: bytes, scope: str) -> bytes | None:
        """Returns the serialized result stored for a request id, or None."""
        kept = self._results.get((request_id, scope))
        if kept is not None:
            return kept
        row = self._connection.execute(
            "SELECT result FROM requests WHERE request_id = ? AND scope = ?", (request_id, scope)
        ).fetchone()
        return None if row is None else row[0]

    def store_result(
        self, request_id: bytes, scope: str, log_index: int, age_ms: int, result: bytes
    ) -> None:
        """Stores a request's result, so that a retry gets the same one."""
        self.insert("requests", (request_id, scope, log_index, age_ms, result))
        if self._deferring:
            self._results[request_id, scope] = result
        if self._oldest_ms is None or age_ms < self._oldest_ms:
            self._oldest_ms = age_ms

    def delete_old_results(self, before_ms: int, count_max: int) -> None:
        """Deletes up to `count_max` of the request results that were stored for retries before
        `before_ms`, oldest first.
        """
        if self._oldest_ms is None or self._oldest_ms >= before_ms:
            return
        self.flush()
        old = self._connection.execute(
            "SELECT request_id, scope FROM requests WHERE age_ms < ?"
            " ORDER BY age_ms, request_id, scope LIMIT ?",
            (before_ms, count_max),
        ).fetchall()
        self._connection.executemany("DELETE FROM requests WHERE request_id = ? AND scope = ?", old)
        row = self._connection.execute("SELECT min(age_ms) FROM requests").fetchone()
        self._oldest_ms = row[0]

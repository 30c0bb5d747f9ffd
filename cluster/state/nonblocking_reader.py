"""Reads a group's state without ever waiting, for a thread that must not block.

A reader (`reader.py`) takes a transaction per call, and may have to wait for SQLite or read much.
This reads single rows by their keys, and small repositories whole, and checks cheaply whether
anything can have changed since it was asked last. Whatever is in the way (no state yet, another
generation's file, a busy or damaged one) is answered with "cannot say": then a reader in a thread
is asked, and says what is wrong.

Like a reader it checks CURRENT, and for a refused disk before every answer.
"""

import os
import sqlite3
from collections.abc import Callable

from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.database import check_format, connect_reader
from quorepo.cluster.state.generations import current_generation, out_of_service_file, state_path
from quorepo.cluster.state.lookups.by_key import (
    changes_in,
    lost_races_in,
    path_in,
    repository_in,
    snapshot_in,
)
from quorepo.cluster.state.rows import (
    KnownPacks,
    PathRow,
    RepositoryChanges,
    RepositoryRow,
    RepositorySnapshot,
)
from quorepo.cluster.state.sums.checks import check_applied
from quorepo.cluster.wrong_disk import FILE_NAME
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedState, FatalError, QuorepoError

# Equal versions mean equal content. A version is (how often a file was opened, SQLite's count of
# the changes that this connection saw others make).
StateVersion = tuple[int, int]


class NonblockingReader:
    """Does small reads of one group's state without ever blocking. Only one thread may use it."""

    def __init__(self, layout: GroupLayout, changes: Changes | None = None) -> None:
        """With the core's `changes`, it also refuses a state that has gone back in time."""
        self._layout = layout
        self._changes = changes
        self._wrong_disk = f"{layout.data_dir}/{FILE_NAME}"
        self._out_of_service = out_of_service_file(layout)
        self._connection: sqlite3.Connection | None = None
        self._is_closed = False
        self._generation = self._opened = 0
        self._named = (0, 0)  # the CURRENT that was read last: inode, time

    def close(self) -> None:
        """Closes the SQLite connection permanently, so that a request that is still running after
        shutdown cannot reopen it.
        """
        self._is_closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def version(self) -> StateVersion | None:
        """Returns a value that changes whenever the group's SQLite state does; None if the state
        cannot be read now.

        Reads at equal versions give equal results.
        """
        if self._is_closed or exists(self._wrong_disk, on_error=True):
            return None
        if exists(self._out_of_service, on_error=True):
            return None
        try:
            # CURRENT is never written in place, so the same file has the same content.
            current = os.stat(self._layout.state_name)
            named = current.st_ino, current.st_mtime_ns
            if self._connection is None or named != self._named:
                generation = current_generation(self._layout)
                if generation is None:
                    return None
                if self._connection is None or generation != self._generation:
                    self._open(generation)
                self._named = named
            assert self._connection is not None
            (version,) = self._connection.execute("PRAGMA data_version").fetchone()
        except sqlite3.Error, OSError, QuorepoError, FatalError:
            self._disconnect()
            return None
        return self._opened, version

    def path(self, path: str) -> PathRow | None:
        """Looks up the repository at a normalized path without blocking.

        It reads the state file that the last call of `version` opened.

        Returns None if it is unknown, or cannot be read now.
        """
        return self.read(lambda connection: path_in(connection, path))

    def repository(self, repository_id: str) -> RepositoryRow | None:
        """Returns a repository's row, even if deleted; None if unknown or not readable now."""
        return self.read(lambda connection: repository_in(connection, repository_id))

    def snapshot(
        self, repository_id: str, refs_max: int, known: KnownPacks | None = None
    ) -> RepositorySnapshot | None:
        """Returns a consistent view of a repository's row, refs and packs; None if it is absent,
        has more than `refs_max` refs, or cannot be read now.
        """
        return self.read_together(
            lambda connection: snapshot_in(
                connection, repository_id, self._generation, refs_max, known
            )
        )

    def changes_since(self, known: KnownPacks, changes_max: int) -> RepositoryChanges | None:
        """Returns a repository's ref changes and current packs, given the revision and packs from
        an earlier read (`known`).

        Returns None where `StateReader.changes_since` does, and if the state cannot be read now.
        """
        if known.generation != self._generation:
            return None
        row = known.repository
        return self.read_together(
            lambda connection: changes_in(
                connection, row.repository_id, row.revision, known.generation, changes_max, known
            )
        )

    def changed(
        self, repository_id: str, counter: int, request_id: bytes, limit: int
    ) -> dict[bytes, bytes | None] | None:
        """Returns the old values of the first `limit` refs that a request changed, by name. Empty
        if another request made that revision; None if the state cannot be read now."""
        if self.version() is None:
            return None
        return self.read(
            lambda connection: dict(
                connection.execute(
                    "SELECT name, old_oid FROM ref_changes JOIN transactions"
                    " USING (repository_id, counter) WHERE repository_id = ? AND counter = ?"
                    " AND request_id = ? ORDER BY position LIMIT ?",
                    (repository_id, counter, request_id, limit),
                ).fetchall()
            )
        )

    def lost_races(self, repository_id: str, ref: bytes, age_ms: int, limit: int) -> list[bytes]:
        """Returns the ids of recent requests that failed on `ref` with a stale old value (see
        `by_key.lost_races_in`). Empty if the state cannot be read now."""
        if self.version() is None:
            return []
        found = self.read(
            lambda connection: lost_races_in(connection, repository_id, ref, age_ms, limit)
        )
        return found or []

    def read[Row](self, function: Callable[[sqlite3.Connection], Row | None]) -> Row | None:
        """Runs a short query on the state without blocking; None if it cannot be read now.

        It reads the state file that the last call of `version` opened.
        """
        if self._connection is None:
            return None
        try:
            found = function(self._connection)
            if self._changes is not None:  # afterwards, because the state may go back at any time
                index_min = self._changes.applied_index(self._layout.group, self._generation)
                check_applied(self._connection, index_min)
        except sqlite3.Error, DamagedState:
            self._disconnect()
            return None
        return found

    def read_together[Row](
        self, function: Callable[[sqlite3.Connection], Row | None]
    ) -> Row | None:
        """Runs short queries on the state in one transaction without blocking; None if it cannot be
        read now.

        `function` may raise only what `read` catches.
        """

        def in_transaction(connection: sqlite3.Connection) -> Row | None:
            connection.execute("BEGIN")
            found = function(connection)
            connection.execute("COMMIT")
            return found

        return self.read(in_transaction)

    def _open(self, generation: int) -> None:
        self._disconnect()
        path = state_path(self._layout, generation)
        connection = connect_reader(path, busy_timeout_s=0)
        try:
            check_format(connection, path, self._layout.group)
        except BaseException:
            connection.close()
            raise
        self._connection, self._generation = connection, generation
        self._opened += 1

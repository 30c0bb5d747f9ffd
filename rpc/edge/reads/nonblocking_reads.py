"""Finds the repository at a path on the event loop, without waiting.

Most reads ask for a repository that did not change since the last one. Whether that is so is a
matter of microseconds (`cluster/state/changes.py`, and where something did change
`cluster/state/nonblocking_reader.py`), where a transaction in a thread costs a fifth of a whole
call.
"""

import dataclasses
from collections.abc import Callable, Mapping
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.lookups.paths import counter_at_rename
from quorepo.cluster.state.nonblocking_reader import NonblockingReader, StateVersion
from quorepo.cluster.state.rows import (
    KnownPacks,
    PathRow,
    RepositoryChanges,
    RepositoryRow,
    RepositorySnapshot,
)

_REMEMBERED_MAX = 10_000  # paths; about 500 bytes each


@dataclasses.dataclass(frozen=True, slots=True)
class Found:
    """The result of looking up a repository path, such as `team/app`: the database rows of the path
    and of its repository.
    """

    path: PathRow
    row: RepositoryRow


class _Known(NamedTuple):
    """A cached path lookup, with the versions of the states that it was read from."""

    number: int | None  # of changes, before all of this was read
    directory: StateVersion
    group: StateVersion
    found: Found
    renamed_at: int | None  # the revision at its last rename; None: not read yet


class NonblockingReads:
    """Reads this node's SQLite states on the event loop, and returns None if that would block."""

    def __init__(
        self,
        readers: Mapping[int, NonblockingReader],
        directory: int,
        changes: Changes | None = None,
    ) -> None:
        """`readers` is by group id; `directory` is the group that has the paths. `changes` is the
        core's counter of changes; without it, every lookup reads the states."""
        self._readers = readers
        self._changes = changes
        self._directory = directory
        self._remembered: dict[str, _Known] = {}

    def close(self) -> None:
        """Closes this reader's connections to the groups' SQLite databases."""
        for reader in self._readers.values():
            reader.close()

    def ask[T](self, group: int, query: Callable[[Connection], T]) -> T | None:
        """Runs `query` on a group's SQLite state directly on the event loop; None if it would
        block, and so needs a thread.
        """
        reader = self._readers[group]
        return None if reader.version() is None else reader.read(query)

    def ask_in_transaction[T](self, group: int, query: Callable[[Connection], T]) -> T | None:
        """Runs a query of several SQL statements in one read transaction of a group's state, on the
        event loop; None if it would block, and so needs a thread.
        """
        reader = self._readers[group]
        return None if reader.version() is None else reader.read_together(query)

    def changed(
        self, group: int, repository_id: str, counter: int, request_id: bytes, limit: int
    ) -> dict[bytes, bytes | None] | None:
        """Returns the old values, by name, of up to `limit` refs that the request with this id
        changed at the revision `counter`; None if the read would block.
        """
        return self._readers[group].changed(repository_id, counter, request_id, limit)

    def lost_races(
        self, group: int, repository_id: str, ref: bytes, age_ms: int, limit: int
    ) -> list[bytes]:
        """Returns the ids of recent requests that failed to update `ref` because their expected old
        value was out of date; empty if the read would block.
        """
        return self._readers[group].lost_races(repository_id, ref, age_ms, limit)

    def snapshot(self, group: int, known: KnownPacks, refs_max: int) -> RepositorySnapshot | None:
        """Reads a repository's row, refs and list of packs on the event loop; None if it is gone,
        has too many refs, or the read would block.
        """
        return self._readers[group].snapshot(known.repository.repository_id, refs_max, known)

    def changes_since(
        self, group: int, known: KnownPacks, changes_max: int
    ) -> RepositoryChanges | None:
        """Returns the changes to a repository's refs and packs since the revision that `known`
        describes; None if they cannot be determined.
        """
        return self._readers[group].changes_since(known, changes_max)

    def lookup(self, path: str) -> Found | None:
        """Looks up the repository at a normalized path in this node's current state. Returns None
        if there is none or the lookup would wait; ask in a reader thread then."""
        known = self._remembered.get(path)
        number = None if self._changes is None else self._changes.number
        if known is not None and number is not None and number == known.number:
            return known.found  # the core has counted no change since

        directory = self._readers[self._directory]
        directory_now = directory.version()
        if directory_now is None:
            return None

        row: PathRow | None
        if known is not None and known.directory == directory_now:
            row = known.found.path
            renamed_at = known.renamed_at
        else:
            row = directory.path(path)
            renamed_at = None

        in_group = None if row is None else self._find_in_group(row, known)
        if in_group is None:
            self._remembered.pop(path, None)
            return None
        group_now, found = in_group

        if len(self._remembered) >= _REMEMBERED_MAX:
            self._remembered.clear()
        self._remembered[path] = _Known(number, directory_now, group_now, found, renamed_at)
        return found

    def _find_in_group(
        self, row: PathRow, known: _Known | None
    ) -> tuple[StateVersion, Found] | None:
        """Returns the version of the group's state, and the repository that a path's row names.
        Returns None if the repository is missing or deleted, or the read would wait."""
        reader = self._readers.get(row.group)
        if reader is None:
            return None

        # Take the version before the repository's row, so that the row can only be newer.
        now = reader.version()
        if now is None:
            return None
        if known is not None and known.group == now and known.found.path == row:
            return now, known.found

        repository = reader.repository(row.repository_id)
        if repository is None or repository.deleted:
            return None
        return now, Found(row, repository)

    def renamed_at(self, path: str, repository_id: str) -> int | None:
        """Returns the revision counter at which a cached repository was last renamed; None if
        unknown.
        """
        known = self._remembered.get(path)
        if known is None or known.found.path.repository_id != repository_id:
            return None
        if known.renamed_at is None:
            read = self.ask(self._directory, lambda state: counter_at_rename(state, repository_id))
            known = self._remembered[path] = known._replace(renamed_at=read)
        return known.renamed_at

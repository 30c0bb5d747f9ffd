"""Builds the in-memory table of a repository's refs: by patching the previous table, from a saved
file, or from SQLite rows.

Building a table reads every ref once; after that each revision costs what it changed, on a node
that has just started too.
"""

import dataclasses
import threading
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from cachetools import LRUCache

from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import (
    KnownPacks,
    PackRow,
    RepositoryChanges,
    RepositoryRow,
    RepositorySnapshot,
)
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.git.protocol.peeled_file import BRANCHES, Peeled, peel_without_load
from quorepo.storage.git.protocol.ref_table import RefTable
from quorepo.storage.git.protocol.ref_table_file import RefsOrigin, read_ref_table, write_ref_table
from quorepo.storage.packs.pack_set import PackCache, PackSetDescription, describe

# With fewer refs reading all of them takes no longer than finding out what changed.
_PATCHED_REFS_MIN = 500
_CHANGES_MAX = 10_000
# A smaller table is not worth a file. A file is rewritten after this many changes.
_STORED_REFS_MIN = 2_000
_STORED_CHANGES_MAX = 1_000


@dataclasses.dataclass(frozen=True, slots=True)
class StoredTable:
    """A repository's in-memory sorted table of refs, with its revision and the number of changes
    since it was last written to disk.
    """

    origin: RefsOrigin
    table: RefTable
    unsaved: int

    @property
    def is_due(self) -> bool:
        """Whether the ref table has enough refs and unsaved changes to be worth writing to disk."""
        return len(self.table) >= _STORED_REFS_MIN and self.unsaved >= _STORED_CHANGES_MAX

    def patched(
        self, found: RepositoryChanges, peeled: Mapping[bytes, bytes | None]
    ) -> StoredTable:
        """Returns a copy of the ref table with the ref changes in `found` applied. `peeled` has a
        value for each id of `to_peel`.
        """
        values = {
            name: None if oid is None else (oid, peeled.get(oid))
            for name, oid in found.refs.items()
        }
        table, object_format = self.table, found.repository.object_format
        if table.object_format is not object_format:  # it was empty and undecided
            table = RefTable((), object_format)
        table = table.patched(values) if values else table
        origin = dataclasses.replace(self.origin, counter=found.repository.counter)
        return StoredTable(origin, table, self.unsaved + len(values))


def to_peel(found: RepositoryChanges) -> set[bytes]:
    """Returns the object ids to peel after a repository's changes: those new ref values that may be
    annotated tags.

    Verification lets a branch point only to a commit.
    """
    return {oid for name, oid in found.refs.items() if oid and not name.startswith(BRANCHES)}


def may_be_tags(refs: Collection[tuple[bytes, bytes | None]]) -> set[bytes]:
    """Returns the object ids of these refs (name, id) that may be annotated tags."""
    oids = {oid for name, oid in refs if oid and not name.startswith(BRANCHES)}
    if oids:
        oids -= {oid for name, oid in refs if name.startswith(BRANCHES)}
    return oids


class RefTables:
    """Builds and updates the in-memory sorted tables of refs of one Raft group's repositories, and
    caches them on disk. Thread-safe.
    """

    def __init__(
        self, reader: StateReader, layout: GroupLayout, pack_cache: PackCache, peeled: PeeledCache
    ) -> None:
        self._reader = reader
        self._layout = layout
        self._pack_cache = pack_cache
        self._peeled = peeled

    def updated_table(
        self, repository_id: str, known: StoredTable | None, known_packs: KnownPacks | None
    ) -> tuple[RepositoryRow, list[PackRow], StoredTable] | None:
        """Returns a repository's current database row, packs and ref table, by applying recent ref
        changes to `known` or to the table saved on disk.

        None when neither helps. Reads packs where a tag was pushed.
        """
        if known is None:
            known = self._read(repository_id)
        if known is None or len(known.table) < _PATCHED_REFS_MIN:
            return None
        origin = known.origin
        since = (origin.incarnation, origin.counter)
        found = self._reader.changes_since(
            repository_id, since, origin.generation, _CHANGES_MAX, known_packs
        )
        if found is None:
            return None
        if (peeled := self._peel_all(found, to_peel(found))) is None:
            return None
        return found.repository, found.packs, self.saved(known.patched(found, peeled))

    def built(
        self, snapshot: RepositorySnapshot
    ) -> tuple[RepositoryRow, list[PackRow], StoredTable] | None:
        """Builds a repository's ref table from a read of all its refs, and returns it with the
        repository's database row and packs.

        None if a tag cannot be peeled yet.
        """
        peeled = self._peel_all(snapshot, may_be_tags(snapshot.refs))
        if peeled is None:
            return None
        row = snapshot.repository
        return row, snapshot.packs, self.made(row, snapshot.generation, snapshot.refs, peeled)

    def made(
        self,
        row: RepositoryRow,
        generation: int,
        refs: Iterable[tuple[bytes, bytes]],
        peeled: Peeled,
    ) -> StoredTable:
        """Builds a repository's in-memory ref table from all its `refs`, (name, id) pairs sorted by
        name, and saves it to disk if that is worthwhile.
        """
        table = RefTable.of([(name, oid, peeled.get(oid)) for name, oid in refs], row.object_format)
        origin = RefsOrigin(row.repository_id, row.incarnation, row.counter, generation)
        return self.saved(StoredTable(origin, table, len(table)))

    def _peel_all(
        self, found: RepositoryChanges | RepositorySnapshot, oids: set[bytes]
    ) -> Peeled | None:
        """Peels values; None if that needs a load or a worker: the caller is not authorized yet."""
        if not oids:
            return {}
        row, digests = found.repository, [pack.digest for pack in found.packs]
        repository = describe(self._layout, row.repository_id, digests, row.object_format)
        peeled = self.peel_without_load(repository, oids, row.forked_from)
        return peeled if len(peeled) == len(oids) else None

    def peel_without_load(
        self, repository: PackSetDescription, oids: set[bytes], source_id: str | None
    ) -> Peeled:
        """Peels those tags among `oids` that can be read without loading packs from cold storage,
        and omits the rest.
        """
        found = self._peeled.known(oids)
        if left := oids - found.keys():
            more = peel_without_load(repository, left, self._pack_cache, source_id or "")
            self._peeled.remember(more)
            found |= more
        return found

    def saved(self, stored: StoredTable) -> StoredTable:
        """Writes a ref table to disk if enough refs have changed since the last write, and returns
        it.
        """
        if not stored.is_due:
            return stored
        write_ref_table(self._path(stored.origin.repository_id), stored.origin, stored.table)
        return dataclasses.replace(stored, unsaved=0)

    def _read(self, repository_id: str) -> StoredTable | None:
        found = read_ref_table(self._path(repository_id))
        if found is None or found[0].repository_id != repository_id:
            return None
        return StoredTable(*found, 0)

    def _path(self, repository_id: str) -> Path:
        return self._layout.repository(repository_id) / "refs-table"


class PeeledCache:
    """An LRU cache of what tags point to, by object id, which all repositories share."""

    def __init__(self, entries_max: int) -> None:
        self._entries: LRUCache[bytes, bytes | None] = LRUCache(entries_max)
        self._lock = threading.Lock()

    def known(self, oids: Iterable[bytes]) -> Peeled:
        """Returns the peeled values of those `oids` that are cached."""
        with self._lock:
            return {oid: self._entries[oid] for oid in oids if oid in self._entries}

    def remember(self, values: Peeled) -> None:
        """Caches what these tags point to, and drops the least recently used entries if the cache
        is full.
        """
        with self._lock:
            self._entries.update(values)

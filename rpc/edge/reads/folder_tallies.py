"""Keeps count of the repositories and files in some folders, as this node's states change.

A folder is read once. From then on only the repositories that changed are read. The counts are not
replicated, because paths and files lie in different groups. Must not know quotas.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Collection, Mapping
from sqlite3 import Connection

from quorepo.cluster.state import usage_lookups as lookups
from quorepo.cluster.state.access_lookups import paths_of
from quorepo.cluster.state.lfs_lookups import lfs_totals
from quorepo.cluster.state.machine import Position, load_position
from quorepo.cluster.state.purge_lookups import last_purge_index, retention_ended_at
from quorepo.cluster.state.recovery_schema import purged_repositories
from quorepo.rpc.edge.request.rights import Resource

_LAG_MS = 10_000  # of one group behind the other


@dataclasses.dataclass(eq=False, slots=True)
class Tally:
    """A folder's usage: its repositories, and the bytes of their distinct packs and LFS files."""

    folder: str
    repositories: int = 0
    total_bytes: int = 0
    sizes: dict[bytes, int] = dataclasses.field(default_factory=dict)  # by SHA-256

    def add(self, sizes: Mapping[bytes, int]) -> None:
        """Counts those of the files that are new."""
        self.total_bytes += sum(size for key, size in sizes.items() if key not in self.sizes)
        self.sizes.update(sizes)


class FolderTallies:
    """Keeps the repository count and total bytes of some folders up to date, incrementally.

    Its methods block, and must not run at the same time.
    """

    def __init__(self) -> None:
        self.by_folder: dict[str, Tally] = {}
        self._paths: dict[str, str] = {}  # of the counted repositories, by id
        self._lfs_counters: dict[str, int] = {}  # at which a repository's LFS files were read
        self._unplaced: set[str] = set()  # they live, and this node lacks their path so far
        self._seen: tuple[int, Position] | None = None  # of the directory and the storage group

    def has(self, folder: str, repository_id: str) -> bool:
        """Whether the repository is counted in the folder."""
        path = self._paths.get(repository_id)
        return path is not None and path.startswith(folder.removeprefix("/"))

    def update(self, directory: Connection, storage: Connection, folders: Collection[str]) -> None:
        """Brings all tallies up to these states, and makes those of `folders` that are missing."""
        seen, self._seen = self._seen, None  # after an error, everything is counted anew
        index, now = load_position(directory).applied_index, load_position(storage)
        if not (seen and self.by_folder and self._follow(directory, storage, *seen, now)):
            self.by_folder, self._paths, self._lfs_counters = {}, {}, {}
            # This node may not have applied the paths of the newest repositories yet.
            lately = dataclasses.replace(
                now, applied_index=0, log_time_ms=now.log_time_ms - _LAG_MS
            )
            if folders:
                self._unplaced = lookups.changed_since(storage, lately, now) or set()
        for folder in folders:
            if folder not in self.by_folder:
                self.by_folder[folder] = self._count(directory, storage, folder)
        self._seen = index, now

    def _count(self, directory: Connection, storage: Connection, folder: str) -> Tally:
        tally = Tally(folder)
        for paths in lookups.paths_below(directory, folder):
            living = lookups.living_among(storage, paths)
            self._paths.update((key, paths[key]) for key in living)
            tally.repositories += len(living)
            tally.add(lookups.files_of(storage, living))
        return tally

    def _follow(
        self, directory: Connection, storage: Connection, index: int, then: Position, now: Position
    ) -> bool:
        """Applies the changes since `then` to the tallies; returns False if they are unknown."""
        moved = lookups.moved_since(directory, index)
        changed = lookups.changed_since(storage, then, now)
        if moved is None or changed is None or retention_ended_at(storage, then.applied_index):
            return False
        changed |= moved | self._unplaced
        living, self._unplaced = lookups.living_among(storage, changed), set()
        has_purged = last_purge_index(storage) > then.applied_index
        purged = set(purged_repositories(storage) if has_purged else ())
        doubtful: dict[Tally, set[bytes]] = collections.defaultdict(set)
        for key, digest in lookups.removed_since(storage, then):
            for tally in self._tallies_of(self._paths.get(key)):
                doubtful[tally].add(digest)
        for key in changed:
            before = self._tallies_of(self._paths.pop(key, None))
            path = next(iter(paths_of(directory, key)), None) if key in living else None
            if key in living and path is None:
                self._unplaced.add(key)
            after = self._tallies_of(path)
            if path and after:
                self._paths[key] = path
                self._add(storage, key, after - before, after & before, then.log_time_ms)
            else:
                self._lfs_counters.pop(key, None)
            for tally in before - after:
                tally.repositories -= 1
                doubtful[tally].update(lookups.files_of(storage, [key]))
                if key in purged:  # its rows are gone, so its files are not known
                    del self.by_folder[tally.folder]
        for tally, digests in doubtful.items():
            for digest in digests:
                if not any(self.has(tally.folder, h) for h in lookups.holders_of(storage, digest)):
                    tally.total_bytes -= tally.sizes.pop(digest, 0)
        return True

    def _add(
        self, storage: Connection, key: str, entered: set[Tally], kept: set[Tally], since_ms: int
    ) -> None:
        sizes, counter = lookups.packs_of(storage, [key]), lfs_totals(storage, key).counter
        if counter and (entered or counter != self._lfs_counters.get(key)):
            self._lfs_counters[key] = counter
            sizes |= lookups.lfs_files_of(storage, [key], 0 if entered else since_ms)
        for tally in entered | kept:
            tally.repositories += tally in entered
            tally.add(sizes)

    def _tallies_of(self, path: str | None) -> set[Tally]:
        folders = Resource(path).scopes if path else ()
        return {self.by_folder[folder] for folder in folders if folder in self.by_folder}

"""Tracks the number of repositories and the bytes stored in some folders, for quotas, as this
node's states change.

A folder is read once, in pages. From then on only the repositories that changed are read: each file
has a reference count, so a deletion never searches for its other holders. The counts are not
replicated, because paths and files lie in different groups.
"""

import dataclasses
import weakref
from collections.abc import Collection, Iterable, Mapping
from sqlite3 import Connection

import msgspec

from quorepo.cluster.state.lookups.timelines import timeline_starts
from quorepo.cluster.state.lookups.usage import (
    changed_since,
    lfs_by_origin,
    lfs_files_of,
    lfs_totals_of,
    living_among,
    moved_since,
    packs_by_origin,
    paths_below,
)
from quorepo.cluster.state.machine.apply import Position, load_position
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.rpc.edge.request.rights import Resource

_LAG_MS = 10_000  # of one group behind the other
_PAGE = 1000  # repositories


@dataclasses.dataclass(eq=False, slots=True)
class FolderUsage:
    """A folder's usage: its repositories, and the bytes of their distinct packs and LFS files."""

    folder: str
    repositories: int = 0
    total_bytes: int = 0
    sizes: dict[bytes, int] = dataclasses.field(default_factory=dict)  # by SHA-256
    more_holders: dict[bytes, int] = dataclasses.field(default_factory=dict)  # beyond the first
    last_path: str = ""  # that the first count has read
    is_complete: bool = False

    def add(self, sizes: Mapping[bytes, int]) -> None:
        """Adds a repository's packs or LFS files, by digest, to the folder's usage; a file that
        several repositories share counts once.
        """
        for digest, size in sizes.items():
            if digest in self.sizes:
                self.more_holders[digest] = self.more_holders.get(digest, 0) + 1
            else:
                self.sizes[digest] = size
                self.total_bytes += size

    def remove(self, digests: Iterable[bytes]) -> None:
        """Removes a repository's packs or LFS files from the folder's usage; a file's size is
        subtracted once no repository has it.
        """
        for digest in digests:
            if not (more := self.more_holders.pop(digest, 0)):
                self.total_bytes -= self.sizes.pop(digest, 0)
            elif more > 1:
                self.more_holders[digest] = more - 1


class _Files(msgspec.Struct, frozen=True, gc=False):
    """A repository's packs or LFS files, and the folder usages that include them.

    There may be a million, so the garbage collector must not visit them.
    """

    tallies: tuple[FolderUsage, ...] = ()
    inherited: frozenset[bytes] = frozenset()  # sibling forks share this object
    own: tuple[bytes, ...] = ()
    lfs_counter: int = 0

    def release(self) -> None:
        for tally in self.tallies:
            tally.remove((*self.inherited, *self.own))


_NO_FILES = _Files()


class Totals(msgspec.Struct, frozen=True):
    """A snapshot of some folders' repository counts and bytes, with the log positions that it
    reflects.
    """

    by_folder: dict[str, tuple[int, int]]  # repositories and bytes
    unplaced: set[str]
    directory_index: int
    storage: Position
    timelines: list[dict[int, int]]  # `timeline_starts` of each group
    generations: tuple[int, ...] = ()  # of the state files that were counted, by group


class FolderUsageTracker:
    """Keeps the repository count and total bytes of some folders up to date, incrementally.

    Its methods block, and must not run at the same time.

    With `earlier` totals it needs no first count, but yields only upper bounds: a repository that
    has changed since then is counted on top of them. Totals that do not fit the states are ignored.
    """

    def __init__(self, earlier: Totals | None = None) -> None:
        self._earlier = earlier
        self.by_folder: dict[str, FolderUsage] = {}
        self._packs: dict[str, _Files] = {}  # of all counted repositories, by id
        self._lfs_files: dict[str, _Files] = {}
        self._inherited = weakref.WeakValueDictionary[tuple[bytes, ...], frozenset[bytes]]()
        self._unplaced: set[str] = set()  # they live, and this node lacks their path so far
        self._seen: tuple[int, Position] | None = None  # of the directory and the storage group

    def has(self, folder: str, repository_id: str) -> bool:
        """Returns whether a repository is included in a folder's count of repositories and
        bytes.
        """
        return self.by_folder[folder] in self._packs.get(repository_id, _NO_FILES).tallies

    def incomplete(self, folders: Iterable[str]) -> list[str]:
        """Returns the folders whose initial count of repositories and bytes has not finished."""
        return [f for f in folders if f not in self.by_folder or not self.by_folder[f].is_complete]

    def track(self, folders: Iterable[str]) -> None:
        """Sets the folders whose repositories and bytes are counted. Nested ones then share the
        reads of their first count.
        """
        self.by_folder = {f: self.by_folder.get(f) or FolderUsage(f) for f in folders}

    def totals(self, directory: Connection, storage: Connection) -> Totals | None:
        """Returns each folder's repository count and bytes, to save across a restart; None if all
        folders are quick to count again.
        """
        self.update(directory, storage, ())
        tallies = [tally for tally in self.by_folder.values() if tally.is_complete]
        if self._seen is None or all(tally.repositories < _PAGE for tally in tallies):
            return None
        by_folder = {tally.folder: (tally.repositories, tally.total_bytes) for tally in tallies}
        return Totals(by_folder, set(self._unplaced), *self._seen, _timelines(directory, storage))

    def update(self, directory: Connection, storage: Connection, folders: Collection[str]) -> None:
        """Updates each folder's repository count and bytes from the latest changes, and counts one
        more batch in folders that are not fully counted.
        """
        seen, self._seen = self._seen, None  # after an error, everything is counted again
        index, now = load_position(directory).applied_index, load_position(storage)
        earlier, self._earlier = self._earlier, None
        if (
            earlier is not None
            and earlier.timelines == _timelines(directory, storage)
            and earlier.directory_index <= index
            and earlier.storage.applied_index <= now.applied_index
        ):
            for folder, usage in earlier.by_folder.items():
                self.by_folder[folder] = FolderUsage(folder, *usage, is_complete=True)
            self._unplaced = earlier.unplaced
            seen = earlier.directory_index, earlier.storage
        if not (seen and self.by_folder and self._follow(directory, storage, *seen, now)):
            self.by_folder, self._packs, self._lfs_files = {}, {}, {}
            # This node may not have applied the paths of the newest repositories yet.
            lately = dataclasses.replace(
                now, applied_index=0, log_time_ms=now.log_time_ms - _LAG_MS
            )
            self._unplaced = changed_since(storage, lately, now) or set()
        for folder in self.incomplete(folders):
            tally = self.by_folder.setdefault(folder, FolderUsage(folder))
            paths = paths_below(directory, folder, tally.last_path, _PAGE)
            living = living_among(storage, [k for k in paths if not self.has(folder, k)])
            self._count(storage, {key: paths[key] for key in living}, 0)
            tally.last_path, tally.is_complete = max(paths.values(), default=""), len(paths) < _PAGE
        self._seen = index, now

    def _follow(
        self, directory: Connection, storage: Connection, index: int, then: Position, now: Position
    ) -> bool:
        """Applies the changes since `then` to the usages; returns False if they are unknown."""
        moved = moved_since(directory, index)
        changed = changed_since(storage, then, now)
        if moved is None or changed is None:
            return False
        if changed := changed | moved | self._unplaced:
            living = living_among(storage, changed)
            paths = {key: path for key in living for path in paths_of(directory, key)}
            self._unplaced = living - paths.keys()
            self._count(storage, dict.fromkeys(changed, "") | paths, then.log_time_ms)
        return True

    def _count(self, storage: Connection, paths: Mapping[str, str], since_ms: int) -> None:
        """Replaces the counts of some repositories. The path of a deleted one is empty."""
        parents = {key: path.rpartition("/")[0] for key, path in paths.items() if path}
        above = {parent: self._tallies_above(parent) for parent in set(parents.values())}
        placed = {key: above[parent] for key, parent in parents.items() if above[parent]}
        packs = packs_by_origin(storage, placed)
        lfs_totals = lfs_totals_of(storage, placed)
        for key in paths:
            old, tallies = self._packs.pop(key, _NO_FILES), placed.get(key, ())
            old.release()
            for tally in old.tallies:
                tally.repositories -= 1
            for tally in tallies:
                tally.repositories += 1
            if tallies:
                self._packs[key] = self._hold(tallies, *packs[key])
            if key in lfs_totals:
                self._count_lfs(storage, key, *lfs_totals[key], since_ms)
            elif key in self._lfs_files:
                self._lfs_files.pop(key).release()

    def _count_lfs(
        self, storage: Connection, key: str, counter: int, files: int, since_ms: int
    ) -> None:
        """Counts a repository's new LFS files, or all of them if it has moved or lost one."""
        old, tallies = self._lfs_files.get(key, _NO_FILES), self._packs[key].tallies
        if old.tallies == tallies:
            if old.lfs_counter == counter:
                return
            recent = lfs_files_of(storage, [key], since_ms)
            new = {oid: recent[oid] for oid in set(recent).difference(old.inherited, old.own)}
            if len(old.inherited) + len(old.own) + len(new) == files:
                for tally in tallies:
                    tally.add(new)
                self._lfs_files[key] = _Files(tallies, old.inherited, (*old.own, *new), counter)
                return
        old.release()
        self._lfs_files[key] = self._hold(tallies, *lfs_by_origin(storage, key), counter)

    def _hold(
        self,
        tallies: tuple[FolderUsage, ...],
        inherited: dict[bytes, int],
        own: dict[bytes, int],
        lfs_counter: int = 0,
    ) -> _Files:
        for tally in tallies:
            tally.add(inherited | own)
        shared = self._inherited.setdefault(tuple(inherited), frozenset(inherited))
        return _Files(tallies, shared, tuple(own), lfs_counter)

    def _tallies_above(self, parent: str) -> tuple[FolderUsage, ...]:
        folders = dict.fromkeys(Resource(f"{parent}/").scopes)
        return tuple(self.by_folder[folder] for folder in folders if folder in self.by_folder)


def _timelines(*states: Connection) -> list[dict[int, int]]:
    return [timeline_starts(state) for state in states]

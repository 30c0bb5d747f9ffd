"""Gives history queries the commits, trees and blobs of one repository at one revision.

Owns the caches and the budget of a query. Object ids are content, so a cache may be shared by
all revisions of one repository; that an object exists is checked where a query begins.
"""

import itertools
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from typing import Any

from msgspec import Struct

from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.git.objects.tree_entries import named_entry, named_entry_pattern
from quorepo.storage.git.objects.tree_modes import FOLDER, MODE_OF, ModeAndId
from quorepo.storage.git.objects.wide_trees import FindEntries, may_have
from quorepo.storage.git.tables.commit_graph import Commit, has_commit_graphs, read_commit
from quorepo.storage.git.tables.commit_reader import CommitCache, CommitReader
from quorepo.storage.git.tables.fork_reach import UNREADABLE_STEP
from quorepo.storage.history.ancestors import Ancestors
from quorepo.storage.packs import read_budget
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE, TYPE_NAMES
from quorepo.storage.packs.read_budget import ObjectTooLarge, TooMuchWork, current_budget
from quorepo.storage.workers.excerpts import excerpt, start_of, whole

# (first line in the old file, lines of it, first line in the new file, lines of it), from 1; with
# no lines, the line before.
Hunk = tuple[int, int, int, int]

# Entries of one tree by name, in git's order.
Tree = Mapping[bytes, ModeAndId]


_TREE_ENTRIES_CACHED_MAX = 200_000  # about 150 bytes each
_VERSION_ITEMS_CACHED_MAX = 80_000  # about 130 bytes each
_ANCESTORS_CACHED_MAX = 300_000  # commits of all tips together
_UNCHANGED_COMMITS_CACHED_MAX = 50_000  # of all paths together; about 100 bytes each
_SIZES_CACHED_MAX = 30_000  # about 130 bytes each
ENTRIES_PER_STEP = 500  # of a tree that is looked through, whether or not it had to be read
_EMPTY: Tree = {}

# These apply only outside the workers.
_HELD_BYTES_PER_STEP = 16 * 1024
_WIDE_BYTES = 1024 * 1024  # a larger tree is searched for a path, not parsed: about 25,000 entries
_SEARCHES_MAX = 64  # of one wide tree; they take as long as a worker needs to find all names
_LINES_MAX = 50_000  # of a file in a query: libgit2 compares them in one call that holds the GIL
# What `charge_memory` counts for each of these, in bytes of memory or in as much time.
_PARSED_FACTOR = 5
_ROW_BYTES = 100
_LINE_BYTES = 20
_LOOKUP_BYTES = 400


class UnstoredTree(Struct):
    """A tree that exists only in memory, such as a trial merge's result, with the type and content
    of those of its objects that the repository lacks.
    """

    oid: bytes
    objects: dict[bytes, tuple[int, bytes]]


class VersionCache(dict[Hashable, list[Any]]):
    """An in-memory cache of results that later history queries reuse: blame's results per file
    version, the next pages of a list of changed paths, and the renames that a log followed.
    """

    items_held = 0


class Caches:
    """Parsed commits and trees of one repository; shared by its revisions, and by threads."""

    def __init__(self, earlier: Caches | None = None) -> None:
        """Creates empty caches, but takes over the costly results from `earlier`."""
        self.commits = CommitCache()
        self.trees: dict[bytes, Tree] = {}
        self.lookups: dict[tuple[bytes, bytes], ModeAndId | None] = {}  # by tree and path
        self.tree_entries = 0  # the size of both
        self.versions: VersionCache = earlier.versions if earlier else VersionCache()
        self.plain_sizes: dict[bytes, int] = earlier.plain_sizes if earlier else {}
        self.unchanged_since: dict[bytes, dict[bytes, bytes]] = {}
        self.unchanged_commits = 0
        self.ancestors: dict[bytes, Ancestors] = {}

    def reserve_tree_entries(self, entries: int) -> None:
        """Counts the tree entries that are about to be cached, and first clears the cached trees
        and path lookups if they are over their limit.
        """
        if self.tree_entries > _TREE_ENTRIES_CACHED_MAX:
            self.trees, self.lookups, self.tree_entries = {}, {}, 0
        self.tree_entries += entries

    def estimated_bytes(self) -> int:
        """Returns about how much memory the caches hold."""
        ids = self.unchanged_commits + sum(map(len, list(self.ancestors.values())))
        items = self.tree_entries + self.versions.items_held + len(self.plain_sizes)
        return self.commits.estimated_bytes() + 200 * items + 100 * ids


class History:
    """Reads a repository's objects at one revision for one query, with caches and a work budget."""

    def __init__(
        self,
        objects: PackSet,
        caches: Caches | None = None,
        budget: int | None = None,
        reached: Callable[[Collection[bytes]], set[bytes]] | None = None,
    ) -> None:
        """Creates a reader that raises TooMuchWork after `budget` commits and trees. For a fork,
        `reached` selects the stored objects that its refs reach or once reached."""
        self.objects = objects
        self.reached = reached
        self.hash_bytes = objects.object_format.hash_bytes
        self.empty_tree = objects.object_format.empty_tree  # readable, even if it is not stored
        self.reader = CommitReader(objects, (caches := caches or Caches()).commits)
        self._caches = caches
        # A worker has a limit on its memory, and can be killed. Other processes count more.
        self._is_bounded = current_budget() is not None
        if not self._is_bounded and objects.needs_budget:
            self._is_bounded = True
            budget = budget or read_budget.SHORT_READ.steps
        self._left: float | None = budget
        self._expected: Collection[bytes] = ()
        self._searches: dict[bytes, int] = {}
        self._line_counts: dict[bytes, int] = {}
        self._wide: dict[bytes, dict[bytes, ModeAndId | None]] = {}
        self._findall = named_entry_pattern(self.hash_bytes).findall

    def read(self, oid: bytes) -> tuple[int, bytes]:
        """Returns the type and content of a tree or a blob. Raises NotFound, CorruptPack."""
        return (TREE, b"") if oid == self.empty_tree else whole(self.objects, oid)

    def size(self, oid: bytes) -> int:
        """Returns the size of a tree or a blob, in bytes. Raises NotFound, CorruptPack."""
        return 0 if oid == self.empty_tree else self.objects.object_size(oid)

    def including(self, tree: UnstoredTree | None) -> History:
        """Returns a `History` that can also read the objects of the in-memory `tree`, and that
        continues with the remaining work budget.
        """
        if tree is None:
            return self
        return _Including(self.objects, tree, None if self._left is None else int(self._left))

    def require_commit_graph(self) -> None:
        """Raises TooMuchWork if the query has a budget and the commit graph would have to be built
        first.
        """
        if self._left is not None and not has_commit_graphs(self.objects):
            raise TooMuchWork

    def spend(self, steps: float = 1) -> None:
        """Deducts `steps` from this query's work budget or, if it has none, from the budget of the
        request that runs it outside a worker. Raises TooMuchWork when it is used up.
        """
        if self._left is not None:
            self._left -= steps
            if self._left < 0:
                raise TooMuchWork
        elif self._is_bounded:
            read_budget.spend(steps)

    def require(self, steps: float) -> None:
        """Raises TooMuchWork unless at least `steps` units of the query's work budget are left.
        Spends none.
        """
        if self._left is not None and self._left < steps:
            raise TooMuchWork

    def check_budget(self, steps: Iterable[float]) -> None:
        """Raises TooMuchWork if the query's budget does not cover the sum of `steps`. It spends
        nothing: it keeps a query from starting work that would be thrown away."""
        left = self._left
        if left is not None and any(total > left for total in itertools.accumulate(steps)):
            raise TooMuchWork

    def charge_memory(self, size: int) -> None:
        """Deducts an allocation of `size` bytes from the query's work budget in advance; does
        nothing in a worker, which has a memory limit instead. Raises TooMuchWork.
        """
        if self._is_bounded:
            self.spend(size / _HELD_BYTES_PER_STEP)

    def charge_listing(self, entries: Tree, prefix: bytes) -> None:
        """Deducts from the query's work budget the memory that a list of the full paths of these
        tree entries will need. Raises TooMuchWork.
        """
        if self._is_bounded:
            self.charge_memory(len(entries) * (len(prefix) + _ROW_BYTES) + sum(map(len, entries)))

    def commit(self, oid: bytes) -> Commit:
        """Returns a commit's tree, parents and date. Raises NotFound, CorruptPack."""
        return self.reader.get(oid)

    def reaches(self, descendant: bytes, ancestor: bytes) -> bool:
        """Returns whether `ancestor` is reachable from `descendant`, or equal to it. The next query
        about `descendant` resumes the walk. Raises NotFound, CorruptPack.
        """
        get, known = self.reader.get, self._caches.ancestors
        ancestors = known.get(descendant) or Ancestors([descendant], get)
        known[descendant] = ancestors
        try:
            found = ancestors.find(ancestor, get, self.spend)
        finally:
            if sum(map(len, list(known.values()))) > _ANCESTORS_CACHED_MAX:
                known.clear()
        if found is None:
            found = Ancestors([descendant], get).find(ancestor, get, self.spend)
        return bool(found)

    def parents_of(self, oid: bytes) -> tuple[bytes, ...]:
        """Returns the parents of one commit, without the commit graph. Raises NotFound,
        CorruptPack.
        """
        known = self._caches.commits.get(oid)
        if known is not None:
            return known.parents
        return read_commit(self.objects, oid).parents

    def date_of(self, oid: bytes) -> int:
        """Returns a commit's committer date, without the commit graph. It caches nothing."""
        self.spend()
        return (self._caches.commits.get(oid) or read_commit(self.objects, oid)).date

    def tree(self, oid: bytes | None) -> Tree:
        """Returns the entries of a tree by name; an empty mapping if `oid` is None. Raises
        NotFound, InvalidArgument.
        """
        if oid is None:
            return _EMPTY
        caches = self._caches
        tree = caches.trees.get(oid)
        if tree is None:
            self.spend()
            kind, content = self.read(oid)
            if kind != TREE:
                raise self.wrong_kind(oid, kind, TREE)
            self.charge_memory(_PARSED_FACTOR * len(content))
            tree = {name: (MODE_OF[mode], entry) for mode, name, entry in self._findall(content)}
            caches.reserve_tree_entries(
                max(len(tree), len(content) // 100) + 4
            )  # names may be long
            caches.trees[oid] = tree
        return tree

    def is_wide(self, tree: bytes) -> bool:
        """Returns whether a tree is too large for this process to parse just to look up a name."""
        return self._is_bounded and tree not in self._caches.trees and self.size(tree) > _WIDE_BYTES

    def child(self, tree: bytes, name: bytes) -> ModeAndId | None:
        """Returns (mode, id) of the entry `name` of a tree, or None, and caches the parsed tree for
        later lookups unless it is very large. `named` does not cache it.
        """
        known = self._caches.trees.get(tree)
        if known is not None:
            return known.get(name)
        if tree in self._wide:
            return self._named_by_worker(tree, name)
        if not self.is_wide(tree):
            return self.tree(tree).get(name)

        self._searches[tree] = searches = self._searches.get(tree, 0) + 1
        if searches > _SEARCHES_MAX and self._expected:
            return self._named_by_worker(tree, name)
        return self.named(tree, name)

    def expect(self, paths: Collection[bytes]) -> None:
        """Declares the paths that will be looked up, so that one worker job can find all their
        names in a very large tree.
        """
        self._expected = paths

    def named(self, tree: bytes, name: bytes) -> ModeAndId | None:
        """Returns (mode, id) of the entry with that name in one tree, or None. Raises NotFound,
        InvalidArgument.

        A tree that is not cached is searched for the name, not parsed entry by entry.
        """
        known = self._caches.trees.get(tree)
        if known is None:
            self.spend()
            try:
                kind, content = self.read(tree)
            except ObjectTooLarge:
                return self._named_by_worker(tree, name)
            if kind != TREE:
                raise self.wrong_kind(tree, kind, TREE)
            found = named_entry(content, name, self.hash_bytes)
            if found is not None or not may_have(content, name):
                return found
            known = self.tree(tree)
        return known.get(name)

    def _named_by_worker(self, tree: bytes, name: bytes) -> ModeAndId | None:
        known = self._wide.setdefault(tree, {})
        if name not in known:
            if (kind := self.objects.object_type(tree)) != TREE:
                raise self.wrong_kind(tree, kind, TREE)
            names = sorted({name, *b"/".join(self._expected).split(b"/")})
            found = excerpt(self.objects, FindEntries(tree, names))
            known.update(zip(names, found, strict=True))
        return known[name]

    def entry(self, tree: bytes | None, components: list[bytes]) -> ModeAndId | None:
        """Returns (mode, id) of the entry at a path below a tree, or None."""
        self.charge_memory(_LOOKUP_BYTES * len(components))
        found = None if tree is None else (FOLDER, tree)
        for component in components:
            if found is None or found[0] != FOLDER:
                return None
            found = self.tree(found[1]).get(component)
        return found

    def uncached_entry(self, tree: bytes, path: bytes) -> ModeAndId | None:
        """Returns (mode, id) of the entry at a path below a tree, or None, without caching the
        trees; it suits walks, which need one entry from many versions of a tree.
        """
        found: ModeAndId | None = (FOLDER, tree)
        names = path.split(b"/")
        self.charge_memory(_LOOKUP_BYTES * len(names))
        for name in names:
            if found is None or found[0] != FOLDER:
                return None
            found = self.named(found[1], name)
        return found

    def cached_entry(self, tree: bytes, path: bytes) -> ModeAndId | None:
        """Returns (mode, id) of the entry at a path below a tree, or None, and caches the result
        for the next query.
        """
        caches = self._caches
        lookups = caches.lookups
        if (tree, path) in lookups:
            self.charge_memory(_LOOKUP_BYTES + len(path))
            return lookups[tree, path]

        found = self.uncached_entry(tree, path)
        caches.reserve_tree_entries(len(path) // 100 + 2)
        caches.lookups[tree, path] = found
        return found

    def same_at(self, one: ModeAndId, other: ModeAndId, components: list[bytes]) -> bool:
        """Returns whether two trees have the same entry at a path. The first tree must have it.

        It stops at the first folder that both share. Raises NotFound.
        """
        self.charge_memory(_LOOKUP_BYTES * len(components))
        for component in components:
            if not one[0] == other[0] == FOLDER:
                return False
            mine = self.tree(one[1]).get(component)
            theirs = self.tree(other[1]).get(component)
            if mine is None or theirs is None:
                return False
            if mine == theirs:
                return True
            one, other = mine, theirs
        return False

    def blob(self, oid: bytes) -> bytes:
        """Returns the content of a blob. Raises NotFound, InvalidArgument."""
        kind, content = self.read(oid)
        if kind != BLOB:
            raise self.wrong_kind(oid, kind, BLOB)

        if self._is_bounded and self._left is not None:  # queries work on lines
            if (lines := self._line_counts.get(oid)) is None:  # blame reads each version twice
                lines = self._line_counts[oid] = content.count(b"\n")
            if lines > _LINES_MAX:
                raise TooMuchWork
            self.charge_memory(_LINE_BYTES * lines)
        return content

    def cached_or_computed[T](self, key: Hashable, compute: Callable[[], list[T]]) -> list[T]:
        """Returns the list that an earlier query cached under `key`, or calls `compute` and caches
        its result. Blame uses it for each version of a file. The next blame of that file passes
        mostly the same versions.
        """
        found = self.cached_result(key)
        if found is None:
            found = compute()
            self.cache_result(key, found, len(found))
        return found

    def cached_result(self, key: Hashable) -> list[Any] | None:
        """Returns a result that an earlier query cached under `key`; None if it is gone."""
        return self._caches.versions.get(key)

    def cache_result(self, key: Hashable, found: list[Any], items: int) -> None:
        """Caches a query's result under `key` for later queries; `items` is its size in memory, in
        units of about 130 bytes (one hunk).
        """
        cache = self._caches.versions
        if cache.items_held > _VERSION_ITEMS_CACHED_MAX:
            cache.clear()
            cache.items_held = 0
        cache[key] = found
        cache.items_held += items + 2  # the key takes as much memory as two

    def non_lfs_size(self, oid: bytes) -> int | None:
        """Returns the cached size of a blob that is known not to be an LFS
        pointer; otherwise None."""
        return self._caches.plain_sizes.get(oid)

    def cache_non_lfs_size(self, oid: bytes, size: int) -> None:
        """Caches the size of a blob that is no LFS pointer. Commits share most of their blobs."""
        sizes = self._caches.plain_sizes
        if len(sizes) >= _SIZES_CACHED_MAX:
            sizes.clear()
        sizes[oid] = size

    def unchanged_since(self, path: bytes) -> dict[bytes, bytes]:
        """Returns a cache, filled by earlier commit walks, that maps a commit to the ancestor since
        which `path` has not changed. `record_unchanged` fills it.
        """
        return self._caches.unchanged_since.setdefault(path, {})

    def record_unchanged(self, path: bytes, commits: list[bytes], since: bytes) -> None:
        """Records that in these commits `path` is unchanged since the commit `since`."""
        caches = self._caches
        if caches.unchanged_commits > _UNCHANGED_COMMITS_CACHED_MAX:
            caches.unchanged_since = {}
            caches.unchanged_commits = 0
        caches.unchanged_since.setdefault(path, {}).update(dict.fromkeys(commits, since))
        caches.unchanged_commits += len(commits)

    def root_of(self, oid: bytes, kind: int | None = None) -> tuple[bytes | None, bytes]:
        """Returns (commit id, root tree) for a commit, and (None, id) for a tree.

        `kind` is the object's type, if the caller knows it.

        Raises:
            InvalidArgument: a blob or a tag.
            NotFound
        """
        kind = kind or self.objects.object_type(oid)
        if kind == TREE:
            return None, oid
        if kind != COMMIT:
            raise self.wrong_kind(oid, kind, COMMIT)
        start = start_of(self.objects, oid, 5 + 2 * self.hash_bytes)[1]
        return oid, bytes.fromhex(start[5:].decode("ascii"))

    def wrong_kind(self, oid: bytes, kind: int, wanted: int) -> InvalidArgument:
        """Returns the error for an object whose type is not the wanted one."""
        have, want = (TYPE_NAMES[number].decode() for number in (kind, wanted))
        return InvalidArgument(f"object {oid.hex()} is a {have}, not a {want}")

    def need(self, oid: bytes) -> None:
        """Raises NotFound unless the client may read this object by its id: the repository must
        store it and, if it hides unreachable objects as a fork does, a ref must reach it or once
        have reached it.
        """
        if not self.readable_ids([oid]):
            raise NotFound(f"object {oid.hex()} does not exist", next_step=self.unreadable_step)

    @property
    def unreadable_step(self) -> str:
        """The advice for an id that is not among `readable_ids`; empty if nothing is withheld."""
        return UNREADABLE_STEP if self.reached else ""

    def readable_ids(self, oids: Collection[bytes]) -> set[bytes]:
        """Returns the `oids` that are stored, and that this caller may read by their ids."""
        stored = {oid for oid in oids if oid in self.objects}
        return self.reached(stored) if self.reached and stored else stored


class _Including(History):
    """Has its own caches, because other requests must not find the unstored objects."""

    def __init__(self, objects: PackSet, tree: UnstoredTree, budget: int | None) -> None:
        super().__init__(objects, budget=budget)
        self._unstored = tree.objects

    def read(self, oid: bytes) -> tuple[int, bytes]:
        if (found := self._unstored.get(oid)) is None:
            return super().read(oid)
        self.charge_memory(len(found[1]))
        return found

    def size(self, oid: bytes) -> int:
        return len(self._unstored[oid][1]) if oid in self._unstored else super().size(oid)

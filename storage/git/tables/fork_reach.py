"""Finds which objects are or were reachable from the refs of a fork.

A fork shares its source's packs, and these also hold objects that no ref of the fork ever reached.
The walk in this module tells the two apart. Between two prunes the set of reached objects only
grows, so one walk serves all revisions.

The same walk limits a reader to a part of the past. Refusing a tree or a blob takes reading all
trees, so readers share the walk through those of the present refs (`CachedWalks`).
"""

import heapq
import math
from collections import deque
from collections.abc import Callable, Container, Iterable
from itertools import chain
from typing import NamedTuple

from cachetools import LRUCache
from msgspec import Struct, field

from quorepo.storage.caches import trim
from quorepo.storage.errors import CorruptPack, NotFound
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_reader import CommitReader, tree_entry_pattern
from quorepo.storage.git.tables.pack_changes import MARKS_PER_STEP, closed_pack_with
from quorepo.storage.packs import read_budget
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE, PackFile
from quorepo.storage.workers.jobs import JobContext

_WALKS_CACHED_MAX = 64
_OBJECTS_CACHED_MAX = 2_000_000  # of all walks of a worker together; about 120 bytes each
MARKS_PER_OBJECT = 120  # take as much memory
_STEPS_PER_MARKING = 128  # a shorter walk opens no table
_LOOKUPS_PER_STEP = 8  # of a read budget

# The same for an object that is withheld and one that never existed.
UNREADABLE_STEP = (
    "if a force push or a deletion removed it before your access began, ask a writer for a ref to "
    "it, or for a job's token from `quorepo access token --commit ID`"
)


class ReadablePast(NamedTuple):
    """What a caller may read of a repository's past: all that these starting points reach.

    It is a part of each key under which the results of walks are cached.
    """

    since_ms: int = 0  # the values that refs had at this log time or later count
    hidden: tuple[bytes, ...] = ()  # prefixes of the refs that never count
    commits: tuple[bytes, ...] = ()  # count whether or not a ref reached them


type Epoch = tuple[int, int, ReadablePast]  # after the incarnation and the prune epoch


class RefValues(Struct):
    """The object ids that a fork's refs point to or once pointed to, from which reachability is
    computed. Within one `epoch` the list only grows.
    """

    epoch: Epoch
    oids: list[bytes]
    present: list[bytes] = field(default_factory=list)  # those that refs point to now, if known
    walk_s: float = 0.0  # after which `ReachabilityCheck` stops its walk
    verdicts: dict[bytes, bool] = field(default_factory=dict)  # for the objects it stopped at


class ReachabilityWalk:
    """Finds whether a fork's refs reach an object, by a walk with the newest commits first.

    Each call of `has` resumes the walk. An instance is valid for one `RefValues.epoch`, and is not
    thread-safe.

    A long walk to a commit of a closed pack takes a shortcut: by that pack's table, it marks the
    ancestors of the queued commits. Marks only confirm a commit. Only the walk refuses one.
    """

    def __init__(self, skipped: Container[bytes] = ()) -> None:
        """The walk neither finds nor passes the objects in `skipped`."""
        self.found: set[bytes] = set()
        self._skipped = skipped
        self._unread: list[bytes] = []  # found; the walk has yet to read them
        self._commits: list[tuple[int, tuple[bytes, ...]]] = []  # heap of (-generation, parents)
        self._trees: deque[bytes] = deque()
        self._entered: set[bytes] = set()
        # Pruned, or newer than the revision that was asked. Other packs may have them.
        self._absent: list[bytes] = []
        self._absent_from: list[bytes] = []  # digests
        self._marks = bytearray()  # by rank in a closed pack: 1 for a commit that is reached
        self._marked_pack = b""  # its digest
        self._steps_until_marking = _STEPS_PER_MARKING

    def size(self) -> int:
        """Estimates the walk's memory use, expressed as a number of visited objects, for limiting
        the size of a cache.
        """
        return len(self.found) + len(self._marks) // MARKS_PER_OBJECT

    def add(self, oids: Iterable[bytes]) -> None:
        """Marks these objects as reachable, and queues the new ones for the walk."""
        new = [oid for oid in set(oids) - self.found if oid not in self._skipped]
        self._unread += new
        self.found.update(new)

    def read_commits(self, reader: CommitReader, spend: Callable[[], None]) -> None:
        """Finds all commits, without reading a tree. `spend` is as in `has`."""
        while self._unread or self._commits:
            if self._unread:
                self._read_next(reader, spend)
            else:
                self.add(heapq.heappop(self._commits)[1])

    def has(
        self, reader: CommitReader, oid: bytes, spend: Callable[[], None] = lambda: None
    ) -> bool:
        """Returns whether the stored object `oid` is reachable, continuing the walk as needed. Only
        a tree or a blob makes the walk read trees. `spend` is called before each step; if it
        raises, the next query continues there.
        """
        if oid in self.found:
            return True
        kind = reader.objects.object_type(oid)
        is_content = kind in (TREE, BLOB)
        # No commit reaches a tag, or a commit of its own or a higher generation.
        floor = reader.get(oid).generation if kind == COMMIT else -1 if is_content else math.inf
        if (digests := [pack.digest for pack in reader.objects.packs]) != self._absent_from:
            self._unread += self._absent
            self._absent, self._absent_from = [], digests
        if kind == COMMIT and self._marks:
            self._add_if_marked(reader.objects, oid)

        while oid not in self.found:
            if kind == COMMIT and self._steps_until_marking <= 0:
                self._mark(reader.objects, oid)
                self._add_if_marked(reader.objects, oid)
            elif self._unread:
                self._read_next(reader, spend)
            elif is_content and self._trees:
                spend()
                self._enter(reader.objects)
            elif self._commits and -self._commits[0][0] > floor:
                self.add(heapq.heappop(self._commits)[1])
            else:
                return False
        return True

    def _mark(self, objects: PackSet, oid: bytes) -> None:
        """Marks what the queued commits reach in the closed pack, if that has the commit `oid`."""
        read_budget.leave_event_loop()
        # A longer queue takes longer to look up, so that is then done less often.
        queued = len(self._unread) + len(self._commits)
        self._steps_until_marking = max(_STEPS_PER_MARKING, queued, len(objects.packs))
        if (closed := closed_pack_with(objects, [oid])) is None:
            return

        pack, table = closed
        if pack.digest != self._marked_pack:
            read_budget.spend(table.commit_count / MARKS_PER_STEP)
            self._marks = bytearray(table.commit_count)
            self._marked_pack = pack.digest

        read_budget.spend(queued / _LOOKUPS_PER_STEP)
        parents = chain.from_iterable(parents for _, parents in self._commits)
        table.mark_ancestors(self._marks, table.ranked(chain(self._unread, parents)))

    def _add_if_marked(self, objects: PackSet, oid: bytes) -> None:
        if (closed := closed_pack_with(objects, [oid])) is None:
            return
        pack, table = closed
        rank = table.rank(oid)
        if pack.digest == self._marked_pack and rank is not None and self._marks[rank]:
            self.add([oid])

    def _read_next(self, reader: CommitReader, spend: Callable[[], None]) -> None:
        spend()
        self._steps_until_marking -= 1
        following = self._read(reader, self._unread[-1])
        self._unread.pop()
        self.add(following)

    def _read(self, reader: CommitReader, oid: bytes) -> list[bytes]:
        """Queues an object by its type. Returns the target of a tag."""
        try:
            commit = reader.get(oid)
        except NotFound:
            self._absent.append(oid)
        except CorruptPack:  # it is no commit
            kind = reader.objects.object_type(oid)
            if kind == TAG:
                return [reader.tag_target(oid)]
            if kind == COMMIT:
                raise
            if kind == TREE:
                self._trees.append(oid)
        else:
            heapq.heappush(self._commits, (-commit.generation, commit.parents))
            self._trees.append(commit.tree)
        return []

    def _enter(self, objects: PackSet) -> None:
        """Reads the next tree. A gitlink names a commit of another repository: it reaches none."""
        tree = self._trees[0]
        entries = []
        if tree not in objects:
            self._absent.append(tree)
        elif tree not in self._entered:
            pattern = tree_entry_pattern(objects.object_format.hash_bytes)
            entries = pattern.findall(objects.get(tree)[1])
            self._entered.add(tree)
        self.found.add(self._trees.popleft())
        for mode, oid in entries:
            if oid not in self.found and oid not in self._skipped and KIND_OF[mode] != COMMIT:
                self.found.add(oid)
                if KIND_OF[mode] == TREE:
                    self._trees.appendleft(oid)


class ReachableOnly(PackSet):
    """A view of a repository's objects that hides those which a given test (`is_reached`) finds
    unreachable.
    """

    def __init__(self, whole: PackSet, is_reached: Callable[[bytes], bool]) -> None:
        super().__init__((), whole.object_format, whole._cache)
        self._whole = whole
        self._is_reached = is_reached

    def locate(self, oid: bytes) -> tuple[PackFile, int] | None:
        """Returns an object's pack and offset; None if it is absent or hidden as unreachable."""
        located = self._whole.locate(oid)
        return located if located is not None and self._is_reached(oid) else None


class _SharedWalk(ReachabilityWalk):
    """A walk from the values that a repository's refs had at one moment."""

    def __init__(self, roots: Iterable[bytes]) -> None:
        super().__init__()
        self.roots = frozenset(roots)
        self.add(self.roots)


_walks: LRUCache[tuple[object, ...], ReachabilityWalk] = LRUCache(_WALKS_CACHED_MAX)


class CachedWalks:
    """Finds whether a reader's ref values reach an object, by walks that a worker's jobs resume.

    The reader's `own` walk decides commits and tags. For trees and blobs, all readers of a
    repository share one walk, and each adds only a walk through the rest of its past. The two
    together cover all that the reader may read, so they can refuse an object. But refs may have
    moved since the shared walk began, so it confirms one only if the reader reaches all its roots.
    """

    def __init__(self, context: JobContext, reader: CommitReader, values: RefValues) -> None:
        self._reader = reader
        self._values = values
        self._own_key = (context.repository.key, values.epoch)
        self._shared_key = (context.repository.key, *values.epoch[:2])

        # This job's walks stay, however large they are.
        keys = (self._own_key, self._shared_key, (*self._own_key, "rest"))
        kept = [(key, _walks.pop(key)) for key in keys if key in _walks]
        trim(_walks, _OBJECTS_CACHED_MAX, ReachabilityWalk.size)
        _walks.update(kept)

        self.own = _walks.setdefault(self._own_key, ReachabilityWalk())
        self.own.add(values.oids)
        self._rest: ReachabilityWalk | None = None
        self._trusts_shared = False

    def has(self, oid: bytes, spend: Callable[[], None]) -> bool:
        """Returns whether the stored object `oid` is reachable. `spend` is as in
        `ReachabilityWalk.has`.
        """
        reader = self._reader
        if oid in self.own.found or reader.objects.object_type(oid) not in (TREE, BLOB):
            return self.own.has(reader, oid, spend)

        shared = _walks.get(self._shared_key)
        if not isinstance(shared, _SharedWalk) or (self._values.present and not shared.roots):
            shared = self._begin_shared()
        if self._rest_above(shared, spend).has(reader, oid, spend):
            return True
        if not shared.has(reader, oid, spend):
            return False
        if self._reaches_roots(shared, spend):
            return True

        self._begin_shared()  # from roots that this reader has, so the next attempt is the last
        return self.has(oid, spend)

    def _begin_shared(self) -> _SharedWalk:
        """Replaces the shared walk, and drops the walks that have skipped what it had found."""
        for key in [key for key in _walks if key[0] == self._own_key[0] and key[-1] == "rest"]:
            del _walks[key]
        self._rest = None
        shared = _walks[self._shared_key] = _SharedWalk(self._values.present)
        return shared

    def _rest_above(self, shared: _SharedWalk, spend: Callable[[], None]) -> ReachabilityWalk:
        """Returns the walk through the reader's objects that `shared` does not reach."""
        if self._rest is None:
            shared.read_commits(self._reader, spend)
            self._rest = _walks.setdefault((*self._own_key, "rest"), ReachabilityWalk(shared.found))
            self._rest.add(self._values.oids)
        return self._rest

    def _reaches_roots(self, shared: _SharedWalk, spend: Callable[[], None]) -> bool:
        self._trusts_shared = self._trusts_shared or all(
            root in self._reader.objects and self.own.has(self._reader, root, spend)
            for root in shared.roots - self.own.found
        )
        return self._trusts_shared

"""Finds which objects are or were reachable from the refs of a fork.

A fork shares its source's packs, and these also hold objects that no ref of the fork ever reached.
The walk in this module tells the two apart. Between two prunes the set of reached objects only
grows, so one walk serves all revisions.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable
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
    walk_s: float = 0.0  # after which `ReachabilityCheck` stops its walk
    verdicts: dict[bytes, bool] = field(default_factory=dict)  # for the objects it stopped at


class ReachabilityWalk:
    """Finds whether a fork's refs reach an object, by a walk with the newest commits first.

    Each call of `has` resumes the walk. An instance is valid for one `RefValues.epoch`, and is not
    thread-safe.

    A long walk to a commit of a closed pack takes a shortcut: by that pack's table, it marks the
    ancestors of the queued commits. Marks only confirm a commit. Only the walk refuses one.
    """

    def __init__(self) -> None:
        self.found: set[bytes] = set()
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
        new = set(oids) - self.found
        self._unread += new
        self.found |= new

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
                spend()
                self._steps_until_marking -= 1
                following = self._read(reader, self._unread[-1])
                self._unread.pop()
                self.add(following)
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
            if oid not in self.found and KIND_OF[mode] != COMMIT:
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


_walks: LRUCache[tuple[object, ...], ReachabilityWalk] = LRUCache(_WALKS_CACHED_MAX)


def cached_walk(context: JobContext, values: RefValues) -> ReachabilityWalk:
    """Returns this worker's cached, resumable walk over a fork's reachable objects, after adding
    the ref targets in `values` as starting points.
    """
    key = (context.repository.key, values.epoch)
    reach = _walks.pop(key, None) or ReachabilityWalk()
    trim(_walks, _OBJECTS_CACHED_MAX, ReachabilityWalk.size)
    _walks[key] = reach
    reach.add(values.oids)
    return reach

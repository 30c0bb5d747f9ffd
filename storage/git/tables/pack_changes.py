"""A precomputed table, one per pack, of the trees and blobs that each commit changed; it saves
fetches, logs and blame from reading trees.

Owns the derived file `objects/info/quorepo-<digest of the pack>.changes4` (`derived.py`): for each
commit its own entry and those of the trees and files that none of its parents has at the same path,
each with the previous version at that path. With it a fetch of a thousand commits is a union of a
thousand short lists, and no tree is read; a blame finds the versions of a file by it. The file also
has the hashes of the paths that differ from a commit's first parent, for the history of a path, and
the offset and base of each entry, for a clone with gaps. `pack_changes_build.py` makes it; without
it, readers fall back to reading trees.

The *number* of an entry is its place in the order of the file. The *rank* of a commit is its place
in an order that has parents first, by generation if the pack is closed. A commit is *complete* when
all that it changed is in the pack; nothing is known here of one that is not. A tree that a commit
puts at several paths is compared at only one of them. A complete commit is *exhaustive* if it is
known to have none.
"""

import hashlib
import mmap
import struct
import sys
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from itertools import chain, compress, count, groupby, islice
from weakref import WeakKeyDictionary

from quorepo.storage.disk.layout import CHANGES_KIND
from quorepo.storage.git.tables.commit_graph import CommitGraph, commit_graph_of
from quorepo.storage.git.tables.derived import has_derived, read_verified
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.packs.read_budget import leave_event_loop

# A smaller pack gets a table only in a larger repository, where a fetch may span many such packs.
CHANGES_OBJECTS_MIN = 2000
SMALL_CHANGES_OBJECTS_MIN = 64
NOTHING = 0xFFFFFFFF
INCOMPLETE, COMPLETE, EXHAUSTIVE = 0, 1, 2  # tables of 0.14.0 and earlier have no EXHAUSTIVE
ANY_PATH = 0  # replaces the hashes of a commit that changed too many paths

_MAGIC = b"QUOCHG\0\4"
# Magic, pack digest, checksum, byte order, then counts: commits, entries, items, extras, paths.
_HEADER = struct.Struct("=8s32s32sLLLLLL")
_BYTE_ORDER = 0x01020304
_NUMBER_BYTES = 4
_ANCHOR_RANKS, _ANCHORS_MAX = 1024, 4
MARKS_PER_STEP = 64  # commits that `ancestors` or `descendants` marks for one step of a read budget
SEARCHED_HASHES_MAX = 8  # searches for more path hashes take longer than one pass over the table
# In memory: a table's views, a merge's parents, and for each commit the anchors and the links of
# `storage/history/log/first_parents.py`.
_TABLE_BYTES, _EXTRA_BYTES, _COMMIT_BYTES = 3000, 200, _ANCHORS_MAX + 17


@dataclass
class ChangeTables:
    """The arrays that record what each commit of a pack changed; `array("I")` unless noted."""

    ranks: array[int] = field(default_factory=lambda: array("I"))  # by position in the graph
    starts: array[int] = field(default_factory=lambda: array("I"))  # by rank, and one more
    parents: array[int] = field(default_factory=lambda: array("I"))  # first parent's rank, by rank
    extras: array[int] = field(default_factory=lambda: array("I"))  # rank, rank of another parent
    entries: array[int] = field(default_factory=lambda: array("I"))  # numbers, by item
    earlier: array[int] = field(default_factory=lambda: array("I"))  # numbers or NOTHING, by item
    first: array[int] = field(default_factory=lambda: array("I"))  # rank or NOTHING, by number
    bases: array[int] = field(default_factory=lambda: array("I"))  # number or NOTHING, by number
    path_starts: array[int] = field(default_factory=lambda: array("I"))  # by rank, and one more
    paths: array[int] = field(default_factory=lambda: array("I"))  # each `path_hash`, or ANY_PATH
    offsets: array[int] = field(default_factory=lambda: array("Q"))  # by number, and the end
    complete: bytearray = field(default_factory=bytearray)  # by rank: INCOMPLETE, COMPLETE, ...
    types: bytearray = field(default_factory=bytearray)  # by number


def path_hash(path: bytes) -> int:
    """Returns the CRC-32 of a file path, the form in which the index of each commit's changed paths
    stores it. Two paths may have the same hash.
    """
    return zlib.crc32(path)


def runs_of(marks: bytearray, low: int = 0) -> Iterator[tuple[int, int]]:
    """Yields (start, stop) for each run of consecutive bytes equal to 1 in `marks`, from index
    `low` on.
    """
    find = marks.find
    while (start := find(1, low)) >= 0:
        if (low := find(0, start)) < 0:
            low = len(marks)
        yield start, low


class PackChanges:
    """An immutable index of the trees and blobs that each commit of one pack changed."""

    def __init__(self, contents: mmap.mmap, graph: CommitGraph) -> None:
        """Reads the tables in place from a mapped file, which must have passed `_checked`."""
        *_, commits, entries, items, extras, paths = _HEADER.unpack_from(contents)
        self.graph = graph
        self._contents = contents
        self._position = _HEADER.size
        self.ranks = self._table(commits)  # by position in the graph
        self._starts = self._table(commits + 1)
        self._parents = self._table(commits)
        pairs = self._table(2 * extras).tolist()
        self._items = self._position
        self._entries = self._table(items)
        self._earlier = self._table(items)
        self._first = self._table(entries)
        self.bases = self._table(entries)  # by number: that of a delta's base, or NOTHING
        self._path_starts = self._table(commits + 1)
        self._hashes = self._position
        self._paths = self._table(paths)
        self.offsets = self._table(2 * (entries + 1)).cast("B").cast("Q")  # the last is the end
        view = memoryview(contents)
        self._completeness = self._position
        self._complete = view[self._position : self._position + commits]
        self.types = view[self._position + commits : self._position + commits + entries]
        self._extras: dict[int, list[int]] = {}
        for rank, parent in zip(pairs[::2], pairs[1::2], strict=True):
            self._extras.setdefault(rank, []).append(parent)
        self.commit_count: int = commits
        self.kept_bytes: int = _TABLE_BYTES + _EXTRA_BYTES * extras + _COMMIT_BYTES * commits
        self._anchors: dict[int, bytes] = {}  # never changed in place, because threads share it
        # Whether all that its commits have is in it: their parents, trees and files.
        inside = commits - self._parents.tolist().count(NOTHING) + extras
        self.is_closed = bytes(self._complete).count(0) == 0 and inside == graph.parent_count()

    def rank(self, oid: bytes) -> int | None:
        """Returns a commit's rank: its index among the pack's commits in topological order, parents
        first; None if it is not in the pack.
        """
        position = self.graph.position(oid)
        return None if position is None else self.ranks[position]

    def ranked(self, oids: Iterable[bytes]) -> dict[int, bytes]:
        """Returns those of these commits that are in the pack, keyed by their topological index
        (`rank`).
        """
        return {self.ranks[at]: oid for oid, at in self.graph.positions(set(oids)).items()}

    def is_complete(self, rank: int) -> bool:
        """Returns whether the pack contains all objects that a commit changed; `rank` is the
        commit's topological index in the pack.
        """
        return bool(self._complete[rank])

    def changed(self, ranks: Iterable[int]) -> dict[int, int]:
        """Maps each object that some commits introduced to the version that it replaced at its
        path, or to NOTHING; the commits are given by topological index, and objects as pack entry
        numbers. The commits' own entries are included.
        """
        found: dict[int, int] = {}
        starts, entries, earlier = self._starts, self._entries, self._earlier
        # Consecutive ranks are one slice. It is read backwards, so that the oldest commit decides.
        for _, run in groupby(enumerate(sorted(ranks, reverse=True)), key=sum):
            steps = list(run)
            items = slice(starts[steps[-1][1]], starts[steps[0][1] + 1])
            found.update(
                zip(entries[items].tolist()[::-1], earlier[items].tolist()[::-1], strict=True)
            )
        return found

    def ancestors(self, ranks: Sequence[int]) -> bytearray:
        """Returns one flag byte for each commit of the pack in topological order: 1 for the commits
        at the indexes `ranks` and their ancestors.
        """
        if not ranks:
            return bytearray(self.commit_count)
        # Most of the walk is the same for all fetches, so it is kept for a few commits far apart.
        anchor, parents = max(ranks), self._parents
        below = anchor - anchor % _ANCHOR_RANKS
        while anchor > below and parents[anchor] != NOTHING:
            anchor = parents[anchor]
        marks = self._anchors.get(anchor)
        if marks is None:
            marks = bytes(self.mark_ancestors(bytearray(self.commit_count), [anchor]))
            self._anchors = dict([*self._anchors.items(), (anchor, marks)][-_ANCHORS_MAX:])
        return self.mark_ancestors(bytearray(marks), ranks)

    def mark_ancestors(self, marks: bytearray, ranks: Iterable[int]) -> bytearray:
        """Sets the flag byte in `marks` for the commits at the topological indexes `ranks` and for
        their ancestors, and returns `marks`. All ancestors of a marked commit are marked.
        """
        parents, extras = self._parents, self._extras
        pending = list(ranks)
        while pending:
            rank = pending.pop()
            while rank != NOTHING and not marks[rank]:
                marks[rank] = 1
                if rank in extras:
                    pending += extras[rank]
                rank = parents[rank]
        return marks

    def descendants(self, rank: int, high: int) -> bytearray:
        """Returns one flag byte for each commit of the pack in topological order: 1 for the commit
        at the index `rank` and its descendants up to the index `high`.
        """
        marks = bytearray(self.commit_count)
        marks[rank] = 1
        merges = self._extras
        for child, parent in enumerate(self._parents[rank + 1 : high + 1], rank + 1):
            if parent != NOTHING and marks[parent]:
                marks[child] = 1
            elif child in merges:
                marks[child] = any(map(marks.__getitem__, merges[child]))
        return marks

    def not_introduced_by(self, numbers: Iterable[int], marks: bytearray) -> list[int]:
        """Filters out the pack entries whose objects were introduced by a flagged commit, and
        returns the rest of `numbers`; `marks` has one flag byte per commit. The entries must come
        from `changed`.
        """
        first = self._first
        return [number for number in numbers if not marks[first[number]]]

    def entries_of(self, marks: bytearray, low: int = 0) -> Iterator[int]:
        """Yields the pack entry numbers of the flagged commits and of the trees and blobs that they
        changed; `marks` has one flag byte per commit, and those before index `low` are ignored. An
        entry may come more than once.
        """
        entries, starts = self._entries, self._starts
        return chain.from_iterable(entries[starts[a] : starts[b]] for a, b in runs_of(marks, low))

    def number_at(self, offset: int) -> int:
        """Returns the entry number (the index in file order) of the pack entry that starts at this
        byte offset. Unlike `PackFile.number_at`, it need not first sort the offsets of a pack
        without `.entries`.
        """
        return bisect_left(self.offsets, offset)

    def may_change(self, rank: int, hashes: frozenset[int]) -> bool:
        """Returns whether the commit at the topological index `rank` may differ from its first
        parent at the paths with these hashes.
        """
        paths = self._paths[self._path_starts[rank] : self._path_starts[rank + 1]]
        return ANY_PATH in paths or not hashes.isdisjoint(paths)

    def last_rank_changing(self, hashes: Set[int], low: int, high: int) -> int:
        """Finds the last commit in the topological index range `low` to `high` that may have
        changed one of the paths with these hashes, and returns its index, or `low - 1` if there is
        none. It does not look for ANY_PATH.
        """
        starts = self._path_starts
        start, end = starts[low], starts[high + 1]
        if len(hashes) > SEARCHED_HASHES_MAX:
            are_wanted = map(hashes.__contains__, self._paths[start:end][::-1])
            found = next(compress(count(end - 1, -1), are_wanted), -1)
        else:
            found = -1
            for value in hashes:
                found = max(found, self._last_place(value, max(start, found), end))

        if found < 0:
            return low - 1
        return bisect_right(starts, found, low, high + 1) - 1

    def _last_place(self, value: int, start: int, end: int) -> int:
        """Returns the last index in the table of paths that may hold `value`, or a negative one."""
        wanted, table = value.to_bytes(_NUMBER_BYTES, sys.byteorder), self._hashes
        place = self._contents.rfind(
            wanted, table + start * _NUMBER_BYTES, table + end * _NUMBER_BYTES
        )
        return (place - table) // _NUMBER_BYTES

    def changing(self, rank: int, hashes: Set[int]) -> Set[int]:
        """Returns those of `hashes` (hashes of file paths) whose paths a commit may have changed
        relative to its first parent; `rank` is the commit's topological index.
        """
        paths = self._paths[self._path_starts[rank] : self._path_starts[rank + 1]]
        return hashes if ANY_PATH in paths else set(filter(hashes.__contains__, paths))

    def ranks_changing(self, value: int) -> Iterator[int]:
        """Yields the topological index of each commit in the pack that changed a file path whose
        hash is `value`. With ANY_PATH, it yields the commits that changed too many paths to list.
        """
        for place in self._places(value, self._hashes, 0, len(self._paths)):
            yield bisect_right(self._path_starts, place) - 1

    def first(self, number: int) -> int:
        """Returns the topological index of a commit that introduced the object in the pack entry
        `number`, or the sentinel NOTHING.
        """
        return self._first[number]

    def introduced_by(self, number: int, rank: int) -> Iterator[int]:
        """Yields the topological indexes, up to `rank`, of the commits that introduced the object
        of the pack entry `number`.
        """
        first, starts = self._first[number], self._starts
        if first <= rank:
            yield first
            # In the order of ranks: a walk back through a history passes every item once.
            for item in self._places(number, self._items, starts[first + 1], starts[rank + 1]):
                yield bisect_right(starts, item) - 1

    def is_introduced_once(self, number: int, rank: int) -> bool:
        """Returns whether exactly one commit up to the topological index `rank` introduced the
        object of the pack entry `number`. The pack must be closed.
        """
        start = self._completeness + self._first[number] + 1
        if self._contents.find(bytes([COMPLETE]), start, self._completeness + rank + 1) >= 0:
            return False  # that commit may have introduced it in a tree that was not compared
        return len(list(islice(self.introduced_by(number, rank), 2))) == 1

    def follow_linear_run(self, rank: int, floor: int, length_max: int) -> tuple[int, int]:
        """Walks back through a merge-free stretch of history from the commit at the topological
        index `rank`, and returns (the index of the last commit, the number of commits). It stops at
        a merge, at `length_max` commits, or before an index of `floor` or less. The count includes
        both ends.
        """
        parents, merges = self._parents, self._extras
        for length in range(1, length_max):
            parent = parents[rank]
            if parent <= floor or parent == NOTHING or rank in merges:
                return rank, length
            rank = parent
        return rank, length_max

    def first_parents(self) -> array[int]:
        """Returns, for each commit in topological order, the index of its first parent that is in
        the pack, or NOTHING.
        """
        return array("I", self._parents.tobytes())

    def parents(self, rank: int) -> list[int]:
        """Returns the topological indexes of a commit's parents that are in the pack, given its own
        index `rank`.
        """
        first = self._parents[rank]
        return [] if first == NOTHING else [first, *self._extras.get(rank, ())]

    def number(self, rank: int) -> int:
        """Returns the pack entry number of the commit at the topological index `rank`; the pack
        must contain all objects that this commit changed.
        """
        return int(self._entries[self._starts[rank]])

    def before(self, rank: int, number: int) -> int:
        """Returns the previous version of a tree or blob that a commit changed; both versions are
        pack entry numbers, and `rank` is the commit's topological index.

        NOTHING if it replaced nothing, or if the table does not determine it. An object is listed
        once, with its predecessor at one path, even if the commit has put it or its folder at
        several paths. So the result is known only if the commit has one parent, and an object for
        each changed path.
        """
        low, high = self._starts[rank], self._starts[rank + 1]
        start, end = self._path_starts[rank], self._path_starts[rank + 1]
        objects = high - low - 2  # the commit and its root tree have no path
        if rank in self._extras or objects != end - start or self._paths[start] == ANY_PATH:
            return NOTHING
        item = next(self._places(number, self._items, low, high))
        return self._earlier[item]

    def _places(self, value: int, table: int, low: int, high: int) -> Iterator[int]:
        """Yields each index from `low` to `high` where the table at offset `table` has `value`."""
        wanted = value.to_bytes(_NUMBER_BYTES, sys.byteorder)
        position, end = table + low * _NUMBER_BYTES, table + high * _NUMBER_BYTES
        while (position := self._contents.find(wanted, position, end)) >= 0:
            place, rest = divmod(position - table, _NUMBER_BYTES)
            if not rest:
                yield place
            position += 1

    def _table(self, count: int) -> memoryview:
        start = self._position
        self._position += count * _NUMBER_BYTES
        return memoryview(self._contents)[start : self._position].cast("I")


_changes: WeakKeyDictionary[PackFile, PackChanges] = WeakKeyDictionary()


def loaded_changes(pack: PackFile) -> PackChanges | None:
    """Returns a pack's table of the objects that each commit changed, if this process has already
    loaded it.
    """
    return _changes.get(pack)


def pack_changes(objects: PackSet, pack: PackFile) -> PackChanges | None:
    """Loads a pack's table of the objects that each commit changed; returns None if its file is not
    built yet.
    """
    changes = _changes.get(pack)
    if changes is None and pack.object_count >= min(CHANGES_OBJECTS_MIN, SMALL_CHANGES_OBJECTS_MIN):
        if not has_derived(pack, CHANGES_KIND):
            return None
        leave_event_loop()
        graph = commit_graph_of(objects, pack)
        contents = read_verified(pack, CHANGES_KIND, lambda file: _checked(file, pack, graph))
        if contents is None:
            return None
        changes = _changes[pack] = PackChanges(contents, graph)
        pack.account_memory(changes.kept_bytes)
    return changes


def closed_pack_with(
    objects: PackSet, commits: Iterable[bytes]
) -> tuple[PackFile, PackChanges] | None:
    """Returns the largest pack and its table of what each commit changed, if that pack has these
    commits and all their ancestors.
    """
    pack = max(objects.packs, key=lambda pack: pack.object_count, default=None)
    if pack is None or any(pack.find(oid) is None for oid in commits):
        return None
    table = pack_changes(objects, pack)
    return (pack, table) if table and table.is_closed else None


def changes_checksum(head: bytes) -> tuple[int, bytes]:
    """Parses the header of the file that lists what each commit of a pack changed, and returns the
    offset of its body and the expected SHA-256.
    """
    return _HEADER.size, _HEADER.unpack_from(head)[2]


def _checked(contents: mmap.mmap, pack: PackFile, graph: CommitGraph) -> bool:
    """Whether the file is complete, belongs to this pack, and has this machine's byte order."""
    if len(contents) < _HEADER.size:
        return False
    magic, digest, checksum, order, *counts = _HEADER.unpack_from(contents)
    commits, entries, items, extras, paths = counts
    numbers = 4 * (commits + entries + 1) + 2 * (extras + items) + paths
    size = _HEADER.size + numbers * _NUMBER_BYTES + commits + entries
    if (magic, digest, order, size) != (_MAGIC, pack.digest, _BYTE_ORDER, len(contents)):
        return False
    if (commits, entries) != (graph.count, pack.object_count):
        return False
    with memoryview(contents) as view:
        return bool(hashlib.sha256(view[_HEADER.size :]).digest() == checksum)


def encode_changes(pack: PackFile, tables: ChangeTables) -> bytes:
    """Encodes the tables of what each commit of a pack changed, as the content of their file."""
    body = b"".join(
        bytes(table)
        for table in (
            *(tables.ranks, tables.starts, tables.parents, tables.extras, tables.entries),
            *(tables.earlier, tables.first, tables.bases, tables.path_starts, tables.paths),
            *(tables.offsets, tables.complete, tables.types),
        )
    )
    counts = (len(tables.ranks), len(tables.first), len(tables.entries), len(tables.extras) // 2)
    checksum = hashlib.sha256(body).digest()
    return (
        _HEADER.pack(_MAGIC, pack.digest, checksum, _BYTE_ORDER, *counts, len(tables.paths)) + body
    )

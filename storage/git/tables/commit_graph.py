"""A commit graph for each pack, like git's commit-graph: each commit's tree, parents, date and
generation number.

Owns the content of the derived file `objects/info/quorepo-<digest of the pack>.commits`
(`derived.py`). It is never asked whether an object exists: it belongs to one pack, by digest, and
carries a checksum; what is not exactly as expected is rebuilt from the pack. Packs of few objects
get no file unless their commits have very many parents. They are scanned when first needed, and
count as memory of the open pack (`storage/packs/pack_memory.py`).

The generation is git's "corrected commit date" (gitformat-commit-graph(5)): the committer date, or
one more than the largest generation of a parent. So it grows from parent to child however
committers' clocks were set, and it does not depend on which packs hold the commits.

    magic 8, hash bytes u16, pack digest 32, commits u32, parents in all u32, SHA-256 of the rest 32
    256 × u32: how many ids begin with this byte or a smaller one
    ids, sorted; per commit: tree, date u64, generation u64, first and end of its parents u32, u32
    parents, as ids
"""

import hashlib
import mmap
import struct
import sys
from array import array
from binascii import Error as HexError
from binascii import unhexlify
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from itertools import chain
from typing import NamedTuple
from weakref import WeakKeyDictionary

from quorepo.storage.disk.layout import COMMITS_KIND, GroupLayout
from quorepo.storage.errors import CorruptPack, LimitExceeded
from quorepo.storage.git.tables.derived import (
    has_derived,
    read_verified,
    stage_derived,
    write_derived,
)
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.packs.pack_memory import ID_BYTES
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, PackFile
from quorepo.storage.packs.read_budget import (
    ObjectTooLarge,
    leave_event_loop,
    leave_to_worker,
    spend,
)
from quorepo.storage.packs.shared_pack import SharedPack
from quorepo.storage.workers.excerpts import Excerpt, excerpt, start_of

_MAGIC = b"QUOCOM\0\1"
_HEADER = struct.Struct(">8sH32sLL32s")
_FANOUT = struct.Struct(">256L")
# Packs of fewer objects are scanned by every process that reads them.
GRAPH_OBJECTS_MIN = 2000
# But such a pack gets a file if its parsed commits take more than any ordinary pack's.
_HEAVY_OBJECTS_MIN, _HEAVY_BYTES_MIN = 200, 2 * 1024 * 1024
_PARSED_BYTES_MAX = 32 * 1024 * 1024  # of one repository's graphs, outside the workers
# In memory: a parsed commit without its parents, a fork's copy of one, and a mapped graph.
_COMMIT_BYTES, _COPIED_BYTES, _MAPPED_BYTES = 400, 170, 11_000
_PARENTS_PER_STEP = 10  # of a read budget
_SCANNED_AT_ONCE_MAX = 100
_SCANNED_IDS_MAX = 128  # a search in this many bytes takes as long as one step of a bisection
_GENERATION_MAX = (1 << 64) - 1
# A step of a walk visits all parents of a commit, so only workers walk past one that has more.
_WALKED_PARENTS_MAX = 100
_PARENTS_MAX = 50_000  # of a commit above `OBJECT_BYTES_MAX`, outside the workers
_HEADERS_BYTES = 16 * 1024  # of nearly every commit, with its signature


class Commit(NamedTuple):
    """A commit's tree, parents, committer date in seconds since 1970, and generation number."""

    tree: bytes
    parents: tuple[bytes, ...]
    date: int
    generation: int = 0


class CommitGraph:
    """A table of one pack's commits for fast history walks, like git's commit-graph.

    Immutable once it is published; `get` is all that walks need. `parsed` has the commits, and
    `parsed_bytes` their size in memory, unless the graph is read from a file.
    """

    def __init__(self, commits: dict[bytes, Commit]) -> None:
        self.get: Callable[[bytes], Commit | None] = commits.get
        self.count = len(commits)
        self._commits: Mapping[bytes, Commit] | _MappedCommits = commits
        self._sorted: list[bytes] | None = None
        self.parsed = commits
        self.parsed_bytes = _COMMIT_BYTES * self.count + ID_BYTES * self.parent_count()

    @classmethod
    def from_file(cls, contents: mmap.mmap) -> CommitGraph:
        """Reads a graph from its verified file."""
        _, width, _, count, _, _ = _HEADER.unpack_from(contents)
        graph = cls({})
        graph.count = count
        graph._commits = mapped = _MappedCommits(contents, width, count)
        graph.get = mapped.get
        return graph

    def oids(self) -> list[bytes]:
        """Returns the sorted ids of all commits."""
        commits = self._commits
        return commits.oids() if isinstance(commits, _MappedCommits) else sorted(commits)

    def parent_count(self) -> int:
        """Returns the total number of parents of all commits in the graph, including parents in
        other packs.
        """
        commits = self._commits
        if isinstance(commits, _MappedCommits):
            return commits.parent_count
        return sum([len(commit.parents) for commit in commits.values()])

    def oid_at(self, position: int) -> bytes:
        """Returns the commit id at this index of the sorted `oids`."""
        commits = self._commits
        if isinstance(commits, _MappedCommits):
            return commits._id_at(position)
        if self._sorted is None:
            self._sorted = self.oids()
        return self._sorted[position]

    def position(self, oid: bytes) -> int | None:
        """Returns a commit's index in the sorted `oids`, or None if the graph lacks it."""
        commits = self._commits
        if isinstance(commits, _MappedCommits):
            return commits.find(oid)
        if oid not in commits:
            return None
        if self._sorted is None:
            self._sorted = self.oids()
        return bisect_left(self._sorted, oid)

    def positions(self, oids: Set[bytes]) -> dict[bytes, int]:
        """Maps each of `oids` that the graph contains to its index among the sorted commit ids."""
        commits = self._commits
        if isinstance(commits, _MappedCommits):
            return {oid: place for oid in oids if (place := commits.find(oid)) is not None}
        here = commits.keys() & oids
        if here and self._sorted is None:
            self._sorted = self.oids()
        return {oid: bisect_left(self._sorted or (), oid) for oid in here}


class _MappedCommits:
    def __init__(self, contents: bytes | mmap.mmap, width: int, count: int) -> None:
        self._contents = contents
        self._width = width
        self._fanout = _FANOUT.unpack_from(contents, _HEADER.size)
        self._ids = _HEADER.size + _FANOUT.size
        self._record = _record(width)
        self._records = self._ids + count * width
        self._parents = self._records + count * self._record.size
        self._positions = range(count)
        self.parent_count = (len(contents) - self._parents) // width

    def find(self, oid: bytes) -> int | None:
        first = oid[0]
        low = self._fanout[first - 1] if first else 0
        high = self._fanout[first]
        while high - low > _SCANNED_IDS_MAX:
            middle = (low + high) // 2
            low, high = (low, middle) if oid < self._id_at(middle) else (middle, high)
        ids, width = self._ids, self._width
        place = self._contents.find(oid, ids + low * width, ids + high * width)
        while place >= 0 and (place - ids) % width:
            place = self._contents.find(oid, place + 1, ids + high * width)
        return None if place < 0 else (place - ids) // width

    def oids(self) -> list[bytes]:
        return [self._id_at(position) for position in self._positions]

    def get(self, oid: bytes) -> Commit | None:
        position = self.find(oid)
        if position is None:
            return None
        tree, date, generation, first, end = self._record.unpack_from(
            self._contents, self._records + position * self._record.size
        )
        if end - first > _WALKED_PARENTS_MAX:
            leave_to_worker()
        width, start = self._width, self._parents
        parents = [
            self._contents[start + number * width : start + (number + 1) * width]
            for number in range(first, end)
        ]
        return Commit(tree, tuple(parents), date, generation)

    def _id_at(self, position: int) -> bytes:
        start = self._ids + position * self._width
        return self._contents[start : start + self._width]


_graphs: WeakKeyDictionary[PackFile, CommitGraph] = WeakKeyDictionary()
# Forks share a pack's parsed commits, but each counts the generations again. Those depend on
# its other packs, where damage may hide a parent.
_scanned: WeakKeyDictionary[SharedPack, dict[bytes, Commit]] = WeakKeyDictionary()


def commit_graph_of(objects: PackSet, pack: PackFile) -> CommitGraph:
    """Returns the commit graph of one pack of `objects`, loading or building it if needed."""
    if pack not in _graphs:
        commit_graphs(objects)
    return _graphs[pack]


def commit_graphs(objects: PackSet) -> list[CommitGraph]:
    """Returns the graph of each pack that holds commits, loading or building it if needed."""
    missing = [pack for pack in objects.packs if pack not in _graphs]
    if missing:
        _provide(objects, missing)
    graphs = [_graphs[pack] for pack in objects.packs]
    return [graph for graph in graphs if graph.count]


def scan_in_memory(stored: PackSet, objects: PackSet) -> None:
    """Builds in-memory commit graphs for new packs that are not stored yet: those that are in
    `objects` but not in `stored`. It writes no files for them, because they belong to no repository
    yet.
    """
    found = {pack: scan_commits(objects, pack) for pack in objects.packs[len(stored.packs) :]}
    _assign_generations(list(found.values()), [graph.get for graph in commit_graphs(stored)])
    _graphs.update({pack: CommitGraph(commits) for pack, commits in found.items()})


def stage_commit_graph(layout: GroupLayout, stored: PackSet, pack: PackFile) -> None:
    """Builds the graph of a pack in quarantine whose objects are all among `stored`, and writes its
    file if the pack is large.

    The generations of a small pack ignore the other packs, so they only order its own commits.
    """
    commits = scan_commits(stored, pack)
    is_large = pack.object_count >= GRAPH_OBJECTS_MIN
    others = commit_graphs(stored) if is_large else []
    _assign_generations([commits], [graph.get for graph in others])
    _graphs[pack] = CommitGraph(commits)

    if is_large and _verify_source_packs(stored, []):
        content = _encode(pack.digest, pack.object_format.hash_bytes, commits)
        stage_derived(layout, pack.digest, COMMITS_KIND, content)


def has_commit_graphs(objects: PackSet) -> bool:
    """Returns whether the commit graphs of all packs load in milliseconds, because each large pack
    has one in memory or on disk.
    """
    return all(
        pack in _graphs or pack.object_count < GRAPH_OBJECTS_MIN or has_derived(pack, COMMITS_KIND)
        for pack in objects.packs
    )


def are_graphs_nearly_cached(objects: PackSet) -> bool:
    """Returns whether so few commit graphs are missing from memory that loading them takes only
    about a millisecond.
    """
    missing = [pack for pack in objects.packs if pack not in _graphs]
    return sum(pack.object_count for pack in missing) <= _SCANNED_AT_ONCE_MAX


def _provide(objects: PackSet, missing: Sequence[PackFile]) -> None:
    leave_event_loop()
    for pack in missing:
        if _may_have_file(pack) and (graph := _read(pack)) is not None:
            _keep(pack, graph)

    found: dict[PackFile, CommitGraph] = {}  # their generations are still to be assigned
    bytes_left = _bytes_left(objects)
    for pack in missing:
        if pack in _graphs:
            continue
        graph = found[pack] = _scan(objects, pack, bytes_left)
        bytes_left -= graph.parsed_bytes
        # Stored as early as possible, so that one such pack is in memory at a time, and a read that
        # is cancelled has still made progress.
        if _is_heavy(pack, graph) and _has_all_parents(objects, found):
            _finish(objects, found)
            found = {}
            bytes_left = _bytes_left(objects)
    _finish(objects, found)


def _bytes_left(objects: PackSet) -> int:
    graphs = filter(None, map(_graphs.get, objects.packs))
    return _PARSED_BYTES_MAX - sum(graph.parsed_bytes for graph in graphs)


def _may_have_file(pack: PackFile) -> bool:
    return pack.object_count >= min(GRAPH_OBJECTS_MIN, _HEAVY_OBJECTS_MIN)


def _is_heavy(pack: PackFile, graph: CommitGraph) -> bool:
    """Returns whether a pack of few objects gets a file too, for the parents of its commits."""
    is_small = _HEAVY_OBJECTS_MIN <= pack.object_count < GRAPH_OBJECTS_MIN
    return is_small and graph.parsed_bytes > _HEAVY_BYTES_MIN


def _scan(objects: PackSet, pack: PackFile, bytes_max: int) -> CommitGraph:
    """Returns a new graph of a pack's commits, whose generations are still to be assigned."""
    if (scanned := _scanned.get(pack.shared)) is not None:
        return CommitGraph(dict(scanned))

    if pack.object_count >= GRAPH_OBJECTS_MIN:  # later forks map its file
        spend(pack.object_count)
        return CommitGraph(scan_commits(objects, pack, bytes_max))

    graph = CommitGraph(scan_commits(objects, pack, bytes_max))
    if not _is_heavy(pack, graph):
        # Cached now, so that a read whose budget ends at a later pack has still made progress.
        _scanned[pack.shared] = graph.parsed
        pack.shared.account_memory(graph.parsed_bytes)
    return graph


def _known(objects: PackSet) -> list[Callable[[bytes], Commit | None]]:
    return [graph.get for graph in map(_graphs.get, objects.packs) if graph and graph.count]


def _has_all_parents(objects: PackSet, found: Mapping[PackFile, CommitGraph]) -> bool:
    """Returns whether the generations of `found` depend on no pack that is still to be scanned."""
    known = [graph.get for graph in found.values()] + _known(objects)
    for graph in found.values():
        parents = set(chain.from_iterable(commit.parents for commit in graph.parsed.values()))
        if not all(any(get(oid) for get in known) for oid in parents):
            return False
    return True


def _finish(objects: PackSet, found: Mapping[PackFile, CommitGraph]) -> None:
    """Assigns the generations of scanned graphs, stores the large ones, and keeps them all."""
    _assign_generations([graph.parsed for graph in found.values()], _known(objects))

    width = objects.object_format.hash_bytes
    large = [
        pack
        for pack, graph in found.items()
        if pack.object_count >= GRAPH_OBJECTS_MIN or _is_heavy(pack, graph)
    ]
    stored = {}
    if large and _verify_source_packs(objects, large):
        for pack in large:
            write_derived(pack, COMMITS_KIND, _encode(pack.digest, width, found[pack].parsed))
            stored[pack] = _read(pack)
    for pack, graph in found.items():
        _keep(pack, stored.get(pack) or graph)


def _keep(pack: PackFile, graph: CommitGraph) -> None:
    """Keeps a pack's graph, and counts the memory that `_scan` has not counted."""
    scanned = _scanned.get(pack.shared)
    if not graph.parsed:
        pack.account_memory(_MAPPED_BYTES if graph.count else 0)
    elif scanned is None:
        pack.account_memory(graph.parsed_bytes)
    elif scanned is not graph.parsed:
        pack.account_memory(_COPIED_BYTES * graph.count)
    _graphs[pack] = graph


def _verify_source_packs(objects: PackSet, packs: Sequence[PackFile]) -> bool:
    """Returns whether the packs from which commit graphs are computed have valid checksums:
    `packs`, and all other packs without a stored commit graph.

    The latter may hold the parents of the commits in `packs`.
    """
    sources = (one for one in objects.packs if one in packs or not has_derived(one, COMMITS_KIND))
    return all(pack.is_sound() for pack in sources)


def scan_commits(
    objects: PackSet, pack: PackFile, bytes_max: int = sys.maxsize
) -> dict[bytes, Commit]:
    """Parses all commits of a pack, and leaves their generations 0.

    Under a read budget, it raises TooMuchWork if they take more than `bytes_max` of memory.
    """
    width = pack.object_format.hash_bytes
    commits: dict[bytes, Commit] = {}
    for offset, kind in zip(pack.iter_offsets(), entry_types(objects, pack), strict=True):
        if kind == COMMIT:
            oid = pack.oid_at(offset)
            try:
                commit = parse_commit(objects.get_at(pack, offset)[1], oid, width)
            except ObjectTooLarge:
                commit = _read_large(objects, oid)
            parents = len(commit.parents)
            bytes_max -= _COMMIT_BYTES + ID_BYTES * parents
            if parents > _WALKED_PARENTS_MAX or bytes_max < 0:
                leave_to_worker()
            if parents >= _PARENTS_PER_STEP:
                spend(parents // _PARENTS_PER_STEP)
            commits[oid] = commit
    return commits


def read_commit(objects: PackSet, oid: bytes) -> Commit:
    """Reads and parses a commit of any size directly from its pack, bypassing the commit graph, so
    its generation number is 0.

    Raises NotFound, CorruptPack, TooMuchWork.
    """
    try:
        content = objects.get(oid)[1]
    except ObjectTooLarge:
        return _read_large(objects, oid)

    commit = parse_commit(content, oid, len(oid))
    if len(commit.parents) > _WALKED_PARENTS_MAX:
        spend(len(commit.parents) // _PARENTS_PER_STEP)
    return commit


def _read_large(objects: PackSet, oid: bytes) -> Commit:
    start = start_of(objects, oid, _HEADERS_BYTES)[1]
    if b"\n\n" in start:
        return parse_commit(start, oid, len(oid))
    return excerpt(objects, ParseCommit(oid))


class ParseCommit(Excerpt[Commit]):
    """The worker job that parses a commit whose headers are too large to parse in the edge
    process.
    """

    def of(self, kind: int, content: bytes) -> Commit:
        """Parses a commit's content; raises LimitExceeded if it has too many parents."""
        commit = parse_commit(content, self.oid, len(self.oid))
        if len(commit.parents) > _PARENTS_MAX:
            raise LimitExceeded(
                f"commit {self.oid.hex()} has more than {_PARENTS_MAX} parents",
                limit="parents of a commit",
                next_step="read it with git",
            )
        return commit


def _assign_generations(
    found: Sequence[dict[bytes, Commit]], known: Sequence[Callable[[bytes], Commit | None]]
) -> None:
    """Assigns every commit in `found` its generation; parents may be in any of them or in
    `known`.
    """
    generations: dict[bytes, int] = {}
    unknown: dict[bytes, Commit] = {}
    for commits in found:
        unknown.update(commits)

    def generation_of(oid: bytes) -> int:
        generation = 0  # beyond the border of a shallow history
        for get in known:
            if (commit := get(oid)) is not None:
                generation = commit.generation
                break
        generations[oid] = generation  # many commits may have this parent
        return generation

    for start in unknown:
        pending = [start]
        while pending:
            oid = pending[-1]
            if oid in generations:
                pending.pop()
                continue
            commit = unknown[oid]
            first = [p for p in commit.parents if p in unknown and p not in generations]
            if first:
                pending += first
                continue
            highest = max(
                (generations[p] if p in generations else generation_of(p) for p in commit.parents),
                default=-1,
            )
            generations[oid] = min(max(commit.date, highest + 1), _GENERATION_MAX)
            pending.pop()
    for commits in found:
        for oid, commit in commits.items():
            if commit.generation != generations[oid]:
                commits[oid] = Commit(commit.tree, commit.parents, commit.date, generations[oid])


def parse_commit(content: bytes, oid: bytes, hash_bytes: int) -> Commit:
    """Parses the content of the commit `oid`, and leaves its generation number 0. Raises
    CorruptPack when it is no commit.
    """
    width = 2 * hash_bytes
    if not content.startswith(b"tree "):
        raise CorruptPack(f"object {oid.hex()} is not a commit")
    try:
        tree = unhexlify(content[5 : 5 + width])
        position = 6 + width
        parents = []
        while content.startswith(b"parent ", position):
            parents.append(unhexlify(content[position + 7 : position + 7 + width]))
            position += 8 + width
    except HexError:
        raise CorruptPack(f"object {oid.hex()} refers to a malformed object id") from None
    return Commit(tree, tuple(parents), _committer_date(content, position))


def _committer_date(content: bytes, position: int) -> int:
    """Returns the committer's Unix time; 0 if it is unreadable, which fsck may allow."""
    start = content.find(b"\ncommitter ", position - 1)
    if start < 0:
        return 0
    end = content.find(b"\n", start + 1)
    line = content[start : end if end >= 0 else len(content)]
    words = line[line.rfind(b">") + 1 :].split()
    if not words or not words[0].isdigit() or len(words[0]) > 18:
        return 0
    return int(words[0])


def _record(width: int) -> struct.Struct:
    return struct.Struct(f">{width}sQQLL")


def _read(pack: PackFile) -> CommitGraph | None:
    contents = read_verified(pack, COMMITS_KIND, lambda file: _is_intact(file, pack))
    return None if contents is None else CommitGraph.from_file(contents)


def _is_intact(contents: mmap.mmap, pack: PackFile) -> bool:
    """Returns whether a graph's file is undamaged and belongs to this pack."""
    width = pack.object_format.hash_bytes
    if len(contents) < _HEADER.size + _FANOUT.size:
        return False

    magic, hash_bytes, digest, count, parents, checksum = _HEADER.unpack_from(contents)
    size = _HEADER.size + _FANOUT.size + count * (width + _record(width).size) + parents * width
    if (magic, hash_bytes, digest, size) != (_MAGIC, width, pack.digest, len(contents)):
        return False

    with memoryview(contents) as view:
        return bool(hashlib.sha256(view[_HEADER.size :]).digest() == checksum)


def encode_closed_graph(digest: bytes, width: int, commits: dict[bytes, Commit]) -> bytes:
    """Encodes the commit graph file of a pack that contains all parents of its `commits`, and sets
    their generation numbers.
    """
    _assign_generations([commits], ())
    return _encode(digest, width, commits)


def _encode(digest: bytes, width: int, commits: Mapping[bytes, Commit]) -> bytes:
    record = _record(width)
    oids = sorted(commits)
    records: list[bytes] = []
    parents: list[bytes] = []
    for oid in oids:
        commit = commits[oid]
        first = len(parents)
        parents += commit.parents
        records.append(
            record.pack(commit.tree, commit.date, commit.generation, first, len(parents))
        )
    fanout = _FANOUT.pack(*_cumulated(oids))
    body = b"".join([fanout, *oids, *records, *parents])
    checksum = hashlib.sha256(body).digest()
    header = _HEADER.pack(_MAGIC, width, digest, len(oids), len(parents), checksum)
    return header + body


def _cumulated(oids: Iterable[bytes]) -> Iterable[int]:
    counts = array("L", bytes(256 * array("L").itemsize))
    for oid in oids:
        counts[oid[0]] += 1
    total = 0
    for count in counts:
        total += count
        yield total


def graph_checksum(head: bytes) -> tuple[int, bytes]:
    """Parses the header of a commit graph file, and returns the offset of its body and the expected
    SHA-256.
    """
    return _HEADER.size, _HEADER.unpack_from(head)[-1]

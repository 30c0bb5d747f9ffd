"""Finds the objects that a set of tips reaches, mostly from the packs' tables.

A negotiation confirms its wants with it. What the tips do not reach may still be readable: the edge
decides that (`rpc/edge/reads/forks.py`).
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, islice

from quorepo.storage.errors import NotFound
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import Commit, commit_graph_of
from quorepo.storage.git.tables.commit_reader import CommitReader, WalkRoots, tree_entry_pattern
from quorepo.storage.git.tables.pack_changes import CHANGES_OBJECTS_MIN, pack_changes
from quorepo.storage.git.tables.walk import ancestors
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TAG, TREE, PackFile

_COMMITS_AT_ONCE = 16
_FIRST_TIPS_MAX = 500
_FIRST_WALK_COMMITS_MAX = 256
_CHECKOUT_OBJECTS_MIN = 16
# These take about as long as parsing so many entries of a tree.
_LOOKUP_ENTRIES = 16  # and one more for each pack
_TREE_READ_ENTRIES = 16


class _Tips:
    """Reads the visible tips on demand.

    Most wants lie behind a branch, and refs are sorted, so branches come before thousands of pull
    requests and tags. The first tips therefore often suffice.
    """

    def __init__(self, reader: CommitReader, oids: Sequence[bytes]) -> None:
        self._oids = oids
        self._reader = reader

    @cached_property
    def roots(self) -> WalkRoots:
        """All tips and the targets of their tags, by type."""
        return self._reader.roots(self._oids)

    @cached_property
    def peeled(self) -> set[bytes]:
        """The tags and commits among `roots`."""
        return {*self.roots.tags, *self.roots.commits}

    @cached_property
    def newest(self) -> bytes | None:
        """The newest commit among the first tips."""
        get = self._reader.get
        return max(self._first_commits, key=lambda oid: get(oid).generation, default=None)

    @cached_property
    def _first_commits(self) -> list[bytes]:
        return self._reader.roots(self._oids[:_FIRST_TIPS_MAX]).commits

    def commits(self, grafts: Container[bytes]) -> Iterator[bytes]:
        """Yields all visible commits down to `grafts`. Some come twice."""
        if len(self._oids) > _FIRST_TIPS_MAX:
            first_walk = ancestors(self._reader, self._first_commits, grafts)
            yield from islice(first_walk, _FIRST_WALK_COMMITS_MAX)
        yield from ancestors(self._reader, self.roots.commits, grafts)

    def objects(self) -> Iterator[list[bytes]]:
        """Yields all visible trees and files, those of the newest commits first."""
        reader, roots = self._reader, self.roots
        yield roots.trees + roots.blobs
        trees = (reader.get(oid).tree for oid in ancestors(reader, roots.commits))
        yield from _contents(reader.objects, chain(roots.trees, trees), bool)


class _VisibleCommits:
    """The commits that some tips reach, computed lazily from the newest ones backwards.

    In the largest pack, if that is closed and has a table, it marks ranks instead of walking.
    """

    def __init__(self, reader: CommitReader, tips: _Tips, found: set[bytes]) -> None:
        """`found` has objects that are known to be visible. It gets the visited commits too."""
        self._found = found
        pack = max(reader.objects.packs, key=lambda pack: pack.object_count)
        changes = pack_changes(reader.objects, pack)
        self._closed = changes if changes and changes.is_closed else None
        self._reader = reader
        self._tips = tips
        self._inside: set[bytes] = set()
        self._walk = tips.commits(grafts=self._inside)

    def find(self, commits: Iterable[bytes]) -> bytes | None:
        """Returns one of these commits that a tip reaches. It walks only if none is known to be."""
        unknown = []
        for oid in commits:
            if oid in self._found:
                return oid
            rank = self._closed.rank(oid) if self._closed else None
            if rank is not None and self._marks[rank]:
                return oid
            unknown.append((oid, rank))

        while unknown and self._advance():
            for oid, rank in unknown:
                if oid in self._found or (rank is not None and self._marks[rank]):
                    return oid
        return None

    @cached_property
    def _marks(self) -> bytearray:
        """The ranks that are known to be reached. They start with the first parents of the newest
        tip, which lead to most of the history without a visit to each pull request."""
        assert self._closed
        get = self._reader.get
        line = [self._tips.newest] if self._tips.newest else []
        while line and self._closed.rank(line[0]) is None:
            self._found.add(line[0])
            line = list(get(line[0]).parents[:1])
        return self._closed.ancestors(list(self._closed.ranked(line)))

    def _advance(self) -> bool:
        """Visits the next few commits. Returns False if there are none."""
        oid = None
        for oid in islice(self._walk, _COMMITS_AT_ONCE):
            self._found.add(oid)
            if self._closed and (rank := self._closed.rank(oid)) is not None:
                self._inside.add(oid)
                self._closed.mark_ancestors(self._marks, [rank])
        return oid is not None


class _ReadAhead:
    """Reads the tree that a client seems to check out, to save a lookup for each file.

    The first guess is the newest tip. The next is the newest commit that introduced a wanted
    object. A guess may be wrong, or the checkout sparse, so reading gets only as much time as the
    lookups.
    """

    def __init__(self, reader: CommitReader, tips: _Tips) -> None:
        self._reader = reader
        self._tips = tips
        self._walk: Iterator[list[bytes]] | None = None
        self._next_guess: Commit | None = None
        self._entries_left = -_CHECKOUT_OBJECTS_MIN * _LOOKUP_ENTRIES

    def suggest(self, oid: bytes) -> None:
        """Notes a commit that introduced a wanted object. The commit must be visible."""
        commit = self._reader.get(oid)
        if self._next_guess is None or commit.generation > self._next_guess.generation:
            self._next_guess = commit

    def advance(self) -> Iterator[bytes]:
        """Yields the visible objects that it finds in the time of one lookup."""
        self._entries_left += _LOOKUP_ENTRIES + len(self._reader.objects.packs)
        while self._entries_left > 0:
            if self._walk is None:
                tip = self._tips.newest
                self._walk = self._contents_of(self._reader.get(tip) if tip else None)

            if (step := next(self._walk, None)) is not None:
                self._entries_left -= _TREE_READ_ENTRIES + len(step)
                yield from step
            else:
                self._walk = self._contents_of(self._next_guess)
                self._next_guess = None
                self._entries_left = -_CHECKOUT_OBJECTS_MIN * _LOOKUP_ENTRIES

    def _contents_of(self, commit: Commit | None) -> Iterator[list[bytes]]:
        return _contents(self._reader.objects, [commit.tree] if commit else [], bool)


class VisibleObjects:
    """The set of objects that `tips` reach, computed lazily.

    A tree or file is visible if a visible commit has it. The packs that hold it suggest such
    commits. If none of those is visible, it reads all visible trees before it says no. A reused
    instance continues its walks, and takes about 100 bytes for each object found.
    """

    def __init__(self, reader: CommitReader, tips: Sequence[bytes]) -> None:
        self._reader = reader
        self._tips = _Tips(reader, tips)
        self._found = set(tips)
        self._commits: _VisibleCommits | None = None
        self._pack_walks: dict[PackFile, Iterator[list[bytes]]] = {}
        self._full_walk = self._tips.objects()
        self._has_all_trees = False
        self._read_ahead = _ReadAhead(reader, self._tips)

    def __len__(self) -> int:
        return len(self._found)

    def __contains__(self, oid: object) -> bool:
        """Whether a tip reaches the object. It may be newer than this walk's packs."""
        assert isinstance(oid, bytes)
        objects = self._reader.objects
        if self.is_reachable_by_tables(oid):
            return True
        if oid not in objects or objects.object_type(oid) in (COMMIT, TAG):
            return False
        self._has_all_trees = not self._is_found_by(self._full_walk, oid)
        return not self._has_all_trees

    def is_reachable_by_tables(self, oid: bytes) -> bool:
        """Tries to prove that a visible ref reaches a stored object, from the packs' precomputed
        lists of each commit's changes and without reading all trees. For a commit or a tag, False
        is final.
        """
        objects = self._reader.objects
        if oid in self._found:
            return True
        if oid not in objects:
            return False

        if not self._has_all_trees:
            self._found.update(self._read_ahead.advance())
            if oid in self._found:
                return True

        commits = self._commits = self._commits or _VisibleCommits(
            self._reader, self._tips, self._found
        )
        holders = []
        for pack in () if self._has_all_trees else objects.packs:
            if (offset := pack.find(oid)) is not None:
                if commit := commits.find(_brought_by(objects, pack, offset)):
                    self._read_ahead.suggest(commit)
                    return True
                holders.append(pack)

        kind = objects.object_type(oid)
        if kind in (COMMIT, TAG):  # only refs and tags lead to a tag
            return oid in self._tips.peeled or (kind == COMMIT and commits.find([oid]) is not None)

        for pack in holders:
            if pack not in self._pack_walks:
                trees = _trees_without_table(self._reader, pack, commits)
                self._pack_walks[pack] = _contents(objects, trees, pack.find)
            if self._is_found_by(self._pack_walks[pack], oid):
                return True
        return False

    def _is_found_by(self, walk: Iterator[list[bytes]], oid: bytes) -> bool:
        for step in walk:
            self._found.update(step)
            if oid in self._found:
                return True
        return False


def _brought_by(objects: PackSet, pack: PackFile, offset: int) -> Iterator[bytes]:
    """Yields the commits that introduced an entry, as far as its pack's table knows."""
    if changes := pack_changes(objects, pack):
        for rank in changes.introduced_by(changes.number_at(offset), changes.commit_count - 1):
            yield pack.oid_numbered(changes.number(rank))


def _trees_without_table(
    reader: CommitReader, pack: PackFile, visible: _VisibleCommits
) -> Iterator[bytes]:
    """Yields the root trees of a pack's visible commits that no table knows completely."""
    changes, graph = pack_changes(reader.objects, pack), commit_graph_of(reader.objects, pack)
    # In a large pack whose table is not built yet, the newest commits are a better guess.
    if changes.is_closed if changes else pack.object_count >= CHANGES_OBJECTS_MIN:
        return
    for position, oid in enumerate(graph.oids()):
        is_known = changes and changes.is_complete(changes.ranks[position])
        if not is_known and visible.find([oid]):
            yield reader.get(oid).tree


def _contents(
    objects: PackSet, roots: Iterable[bytes], enters: Callable[[bytes], object]
) -> Iterator[list[bytes]]:
    """Yields, tree by tree, the roots and the new objects below them. It reads only the trees that
    `enters` accepts."""
    entries = tree_entry_pattern(objects.object_format.hash_bytes).findall
    seen: set[bytes] = set()
    for root in roots:
        yield [root]
        pending = [root]
        while pending:
            if not enters(tree := pending.pop()):
                continue
            found = []
            for mode, oid in entries(objects.get(tree)[1]):
                if oid not in seen and KIND_OF[mode] != COMMIT:
                    seen.add(oid)
                    found.append(oid)
                    if KIND_OF[mode] == TREE:
                        pending.append(oid)
            yield found


def check_wants(
    reader: CommitReader,
    wants: Sequence[bytes],
    tips: Sequence[bytes],
    visible: VisibleObjects | None = None,
    *,
    reads_all_trees: bool = True,
) -> None:
    """Raises NotFound, with git's own message, if an object that a fetch wants is missing or is not
    reachable from the ref `tips`.

    `visible` lets it reuse an earlier walk from the same tips. Without `reads_all_trees` it also
    refuses the trees and files that the packs' tables do not confirm.
    """
    for want in wants:
        if want not in reader.objects:
            raise not_our_ref(want)
    wanted_tips = set(wants).intersection(tips)
    others = [want for want in wants if want not in wanted_tips]
    if not others:
        return
    if visible is None:
        visible = VisibleObjects(reader, tips)
    is_visible = visible.__contains__ if reads_all_trees else visible.is_reachable_by_tables
    for want in others:
        if not is_visible(want):
            raise not_our_ref(want)


def not_our_ref(oid: bytes, next_step: str = "") -> NotFound:
    """Returns the refusal of a want, in git's own words."""
    return NotFound(f"upload-pack: not our ref {oid.hex()}", next_step=next_step, want=oid.hex())

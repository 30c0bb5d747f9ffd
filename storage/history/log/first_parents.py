"""Speeds up the log of a path, by skipping the commits in which the path is the same as in their
first parent.

The history of a path consists mostly of such commits. They are passed by their ranks in a pack's
table of changes, about fifty times as fast as by their ids.
"""

from array import array
from collections import deque
from collections.abc import Iterable, Set
from itertools import count
from weakref import WeakKeyDictionary

from quorepo.storage.git.tables.commit_graph import Commit
from quorepo.storage.git.tables.pack_changes import (
    ANY_PATH,
    NOTHING,
    SEARCHED_HASHES_MAX,
    PackChanges,
    pack_changes,
)
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.packs.read_budget import leave_event_loop

_UNKNOWN = NOTHING - 1
_RANKS_PER_STEP = 512  # of a budget
_ON_TRUNK, _STOP = 1, 2


class _Links:
    """The dates and first parents of a table's commits by rank, as far as walks have needed them.

    The *trunk* is the line of first parents from a closed pack's newest commit. Most other lines
    soon join it. It is flagged by rank, so a search of bytes can follow it.

    It takes 17 bytes for each commit. Threads share it: they all write the same values.
    """

    def __init__(self, table: PackChanges) -> None:
        leave_event_loop()
        self.dates = array("q", [-1]) * table.commit_count
        self.positions = array("I", [0]) * table.commit_count  # in the commit graph
        deque(map(self.positions.__setitem__, table.ranks, count()), 0)

        # The table lacks the parents that are in other packs, so its first one may be the second.
        unknown = array("I", [_UNKNOWN]) * table.commit_count
        self.parents = table.first_parents() if table.is_closed else unknown
        self.trunk = bytearray(table.commit_count)
        rank = table.commit_count - 1 if table.is_closed and table.commit_count else NOTHING
        while rank != NOTHING:
            self.trunk[rank] = _ON_TRUNK
            rank = self.parents[rank]

        for rank in table.ranks_changing(ANY_PATH):  # never skip these, which include the roots
            self.parents[rank] = NOTHING
            if self.trunk[rank]:
                self.trunk[rank] = _STOP

    def down_trunk(self, rank: int, goal: int) -> int:
        """Follows the trunk from `rank` to the first stop, or the first rank not above `goal`."""
        reached = self.trunk.rfind(_ON_TRUNK, 0, goal + 1)
        return max(reached, self.trunk.rfind(_STOP, reached + 1, rank + 1))


_links: WeakKeyDictionary[PackChanges, _Links] = WeakKeyDictionary()


class FirstParents:
    """Follows first parents within one pack for one query, addressing commits by their topological
    index (*rank*) instead of their ids.
    """

    def __init__(self, history: History, pack: PackFile, table: PackChanges) -> None:
        self.pack = pack
        self.table = table
        self._history = history
        self._links = _links.get(table) or _links.setdefault(table, _Links(table))
        # The last conversions, because a walk mostly asks next about the object that it was given.
        self._last_rank: tuple[bytes, int | None] = b"", None
        self._last_number: tuple[bytes, int | None] = b"", None

    def rank(self, oid: bytes) -> int | None:
        """Returns a commit's topological index (*rank*) in the pack; None if the pack lacks it."""
        if self._last_rank[0] != oid:
            self._last_rank = oid, self.table.rank(oid)
        return self._last_rank[1]

    def oid(self, rank: int) -> bytes:
        """Returns the id of the commit at this topological index in the pack."""
        oid = self.table.graph.oid_at(self._links.positions[rank])
        self._last_rank = oid, rank
        return oid

    def date(self, rank: int) -> int:
        """Returns the committer date of the commit at this topological index in the pack."""
        date = self._links.dates[rank]
        if date < 0:
            date = self._links.dates[rank] = self._commit(rank).date
        return date

    def number(self, oid: bytes) -> int | None:
        """Returns an object's position among the pack's entries; None if the pack lacks it."""
        if self._last_number[0] != oid:
            offset = self.pack.find(oid)
            self._last_number = oid, None if offset is None else self.table.number_at(offset)
        return self._last_number[1]

    def oid_numbered(self, number: int) -> bytes:
        """Returns the id of the object at this position among the pack's entries."""
        oid = self.pack.oid_numbered(number)
        self._last_number = oid, number
        return oid

    def skip(
        self,
        rank: int,
        hashes: Set[int],
        *,
        floor: int = -1,
        date_min: int = 0,
        passed: bytearray | None = None,
    ) -> int:
        """Skips along first parents over the commits that change none of the paths with these
        `hashes`, and returns the topological index of the commit at which it stops. It starts at
        the index `rank`. It also stops at an index not above `floor`, at a commit older than
        `date_min`, and at one whose parent is outside the pack.

        It also stops at a rank that is flagged in `passed`. It flags those that it passes, but may
        omit that without a `date_min`: the caller then has no other commit that could lead there.
        """
        parents, trunk = self._links.parents, self._links.trunk
        searches = min(len(hashes), 2 * SEARCHED_HASHES_MAX)
        while rank > floor:
            low = max(floor + 1, rank - _RANKS_PER_STEP)
            changing = self.table.last_rank_changing(hashes, low, rank)
            self._history.spend(searches * (rank - changing) / _RANKS_PER_STEP)

            meets_passed = passed is not None and passed.find(1, changing + 1, rank + 1) >= 0
            if trunk[rank] and not (date_min or meets_passed):
                rank = self._links.down_trunk(rank, changing)
            while rank > changing:
                parent = parents[rank]
                if parent == _UNKNOWN:
                    parent = self._learn(rank)
                if parent == NOTHING or (date_min and self.date(rank) < date_min):
                    return rank
                if passed is not None:
                    if passed[rank]:
                        return rank
                    passed[rank] = 1
                rank = parent
            if rank == changing >= low:
                break
        return rank

    def _learn(self, rank: int) -> int:
        """Records and returns a commit's first parent; NOTHING if the pack lacks it."""
        inside = self.table.parents(rank)
        is_inside = inside and self.oid(inside[0]) == self._commit(rank).parents[0]
        parent = self._links.parents[rank] = inside[0] if is_inside else NOTHING
        return parent

    def _commit(self, rank: int) -> Commit:
        self._history.spend()
        commit = self.table.graph.get(self.oid(rank))
        assert commit is not None
        return commit


def first_parent_walkers(history: History, *, only_closed: bool = False) -> list[FirstParents]:
    """Returns a fast first-parent walker for each of the repository's packs that has a derived
    table of the paths that its commits changed.
    """
    objects = history.objects
    return [
        FirstParents(history, pack, table)
        for pack in objects.packs
        if (table := pack_changes(objects, pack)) and (table.is_closed or not only_closed)
    ]


def walker_with(lines: Iterable[FirstParents], commit: bytes) -> tuple[FirstParents, int] | None:
    """Returns the first of the per-pack commit walkers `lines` whose pack contains `commit`, with
    the commit's topological index in that pack; None if there is none.
    """
    for line in lines:
        if (rank := line.rank(commit)) is not None:
            return line, rank
    return None

"""Skips the commits that leave some paths as their first parent has them.

The history of a path consists mostly of such commits. They are passed by their ranks in a pack's
table of changes, about fifty times as fast as by their ids. Must not know what a walk lists.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Collection
from itertools import count
from weakref import WeakKeyDictionary

from quorepo.storage.git.tables.pack_changes import NOTHING, PackChanges
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.read_budget import give_up

_UNKNOWN = NOTHING - 1
_RANKS_PER_STEP = 512  # of a budget


class _Links:
    """The dates and first parents of a table's commits by rank, as far as walks have needed them.

    It takes 16 bytes for each commit. Threads share it: they all write the same values.
    """

    def __init__(self, table: PackChanges) -> None:
        give_up()
        self.parents = array("I", [_UNKNOWN]) * table.commit_count  # NOTHING: never skip it
        self.dates = array("Q", [0]) * table.commit_count
        self.positions = array("I", [0]) * table.commit_count  # in the commit graph
        deque(map(self.positions.__setitem__, table.ranks, count()), 0)


_links: WeakKeyDictionary[PackChanges, _Links] = WeakKeyDictionary()


class FirstParents:
    """Follows first parents within one pack, for one walk. `passed` has a flag for each rank."""

    def __init__(self, history: History, table: PackChanges) -> None:
        self.table = table
        self.passed = bytearray(table.commit_count)
        self._history = history
        self._links = _links.get(table) or _links.setdefault(table, _Links(table))

    def oid(self, rank: int) -> bytes:
        """Returns the commit of a rank."""
        return self.table.graph.oid_at(self._links.positions[rank])

    def skip(self, rank: int, hashes: Collection[int], date_min: int) -> int:
        """Passes commits from `rank` on, and returns the first one that may change the paths with
        these hashes, is older than `date_min`, was passed before, or leads out of the pack."""
        parents, dates, passed = self._links.parents, self._links.dates, self.passed
        while True:
            low = max(0, rank - _RANKS_PER_STEP)
            changing = self.table.last_with(hashes, low, rank)
            self._history.spend(len(hashes) * (rank - changing) // _RANKS_PER_STEP)
            while rank > changing:
                parent = parents[rank]
                if parent == _UNKNOWN:
                    parent = self._learn(rank)
                if parent == NOTHING or dates[rank] < date_min or passed[rank]:
                    return rank
                passed[rank] = 1
                rank = parent
            if rank == changing >= low:
                return rank

    def _learn(self, rank: int) -> int:
        """Records a commit's date and first parent, and returns the parent."""
        self._history.spend()
        table = self.table
        commit = table.graph.get(self.oid(rank))
        assert commit is not None
        inside = table.parents(rank)  # lacks the parents that are in other packs
        parent = NOTHING
        has_hashes = not table.may_change(rank, frozenset())  # a large commit has no hashes
        if inside and has_hashes and self.oid(inside[0]) == commit.parents[0]:
            parent = inside[0]
        self._links.dates[rank] = commit.date  # first, since another thread may be reading
        self._links.parents[rank] = parent
        return parent

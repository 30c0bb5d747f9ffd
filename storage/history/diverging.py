"""Counts how far one commit is ahead of and behind another, as `git rev-list --left-right` does.

One walk passes each commit's sides on to its parents, descendants first, until only common commits
are left. A long walk continues by ranks in a closed pack's table of changes, which is much faster.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping

from quorepo.storage.git.tables.pack_changes import PackChanges
from quorepo.storage.history.history_source import History
from quorepo.storage.history.ranked_walks import closed_pack_with, commits_until_check

_LEFT, _RIGHT, _BOTH = 1, 2, 3
_RANKS_PER_STEP, _STEPS_PER_LINE = 128, 0.25  # of a budget


class _Frontier[Key: (bytes, int)]:
    """The commits that a walk has reached but not visited, by id or by rank.

    `sides` says which tips reach each, and `one_sided` counts those that only one tip reaches.
    """

    def __init__(self, height: Callable[[Key], int]) -> None:
        """Creates an empty frontier. A commit's `height` must exceed that of its parents."""
        self.sides: dict[Key, int] = {}
        self.one_sided = 0
        self._height: Callable[[Key], int] = height
        self._queue: list[tuple[int, Key]] = []

    def add(self, commits: Iterable[Key], side: int) -> None:
        """Notes that `side` reaches these commits."""
        for commit in commits:
            before = self.sides.get(commit)
            if before is None:
                heapq.heappush(self._queue, (-self._height(commit), commit))
                self.sides[commit] = side
                self.one_sided += side != _BOTH
            elif before not in (side, _BOTH):
                self.sides[commit] = _BOTH
                self.one_sided -= 1

    def pop(self) -> tuple[Key, int]:
        """Removes the highest commit, and returns it with its side."""
        _, commit = heapq.heappop(self._queue)
        side = self.sides.pop(commit)
        self.one_sided -= side != _BOTH
        return commit, side

    def top_height(self) -> int:
        """Returns the height of the highest commit, or -1 if there is none."""
        return -self._queue[0][0] if self._queue else -1


def count_diverging(
    history: History, left: bytes, right: bytes, at_most: int = 0
) -> tuple[int, int]:
    """Counts the commits that only `left` reaches, and those that only `right` reaches.

    Unless `at_most` is 0, it limits their sum, and the left ones count first.
    """
    history.need_graph()
    counts = _count_sides(history, left, right)
    if not at_most:
        return counts[_LEFT], counts[_RIGHT]

    lefts = min(counts[_LEFT], at_most)
    return lefts, min(counts[_RIGHT], at_most - lefts)


def _count_sides(history: History, left: bytes, right: bytes) -> dict[int, int]:
    get = history.reader.get
    frontier: _Frontier[bytes] = _Frontier(lambda oid: get(oid).generation)
    frontier.add([left], _LEFT)
    frontier.add([right], _RIGHT)

    counts = dict.fromkeys((_LEFT, _RIGHT, _BOTH), 0)
    until_check = commits_until_check(history, 0)
    while frontier.one_sided:
        if not until_check:
            if closed := closed_pack_with(history, frontier.sides):
                _count_by_ranks(history, closed[1], frontier.sides, counts)
                break
            until_check = commits_until_check(history, len(frontier.sides))

        until_check -= 1
        history.spend()
        oid, side = frontier.pop()
        counts[side] += 1
        frontier.add(get(oid).parents, side)
    return counts


def _count_by_ranks(
    history: History, table: PackChanges, sides: Mapping[bytes, int], counts: dict[int, int]
) -> None:
    """Finishes a walk from the commits in `sides`, and adds to `counts`."""
    frontier: _Frontier[int] = _Frontier(int)
    for rank, oid in table.ranked(sides).items():
        frontier.add([rank], sides[oid])

    while frontier.one_sided:
        rank, side = frontier.pop()
        # No commit of the frontier can reach one above them all, so a line there needs no queue.
        rank, length = table.line_above(rank, frontier.top_height(), _RANKS_PER_STEP)
        history.spend(_STEPS_PER_LINE + length / _RANKS_PER_STEP)
        counts[side] += length
        frontier.add(table.parents(rank), side)

"""Compares two histories: counts the commits that only one has, and finds their merge bases.

One walk passes each commit's sides on to its parents, descendants first, until none of interest is
left. A long walk continues by ranks in a closed pack's table of changes, which is much faster.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Mapping

from quorepo.storage.git.tables.pack_changes import PackChanges, closed_pack_with
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.first_parents import FirstParents
from quorepo.storage.history.log.ranked_walks import commits_until_check
from quorepo.storage.packs.packfile import PackFile

# Sides, which combine by `|`. A common commit is stale if another common commit reaches it.
_LEFT, _RIGHT, _BOTH, _STALE = 1, 2, 3, 7
_RANKS_PER_STEP, _STEPS_PER_LINE = 128, 0.25  # of a budget


class _Frontier[Key: (bytes, int)]:
    """The commits that a walk has reached but not visited, by id or by rank.

    `sides` says which tips reach each, and `wanted_count` counts those whose side is `wanted`.
    """

    def __init__(self, height: Callable[[Key], int], wanted: Container[int]) -> None:
        """Creates an empty frontier. A commit's `height` must exceed that of its parents."""
        self.sides: dict[Key, int] = {}
        self.wanted_count = 0
        self._wanted = wanted
        self._height: Callable[[Key], int] = height
        self._queue: list[tuple[int, Key]] = []

    def add(self, commits: Iterable[Key], side: int) -> None:
        """Notes that `side` reaches these commits."""
        for commit in commits:
            before = self.sides.get(commit)
            if before is None:
                heapq.heappush(self._queue, (-self._height(commit), commit))
                self.sides[commit] = side
                self.wanted_count += side in self._wanted
            elif before != side:
                after = self.sides[commit] = before | side
                self.wanted_count += (after in self._wanted) - (before in self._wanted)

    def pop(self) -> tuple[Key, int]:
        """Removes the highest commit, and returns it with its side."""
        _, commit = heapq.heappop(self._queue)
        side = self.sides.pop(commit)
        self.wanted_count -= side in self._wanted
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
    counts = _Walk(history, (_LEFT, _RIGHT)).run([left], [right]).counts
    if not at_most:
        return counts[_LEFT], counts[_RIGHT]

    lefts = min(counts[_LEFT], at_most)
    return lefts, min(counts[_RIGHT], at_most - lefts)


def count_between(history: History, tips: Iterable[bytes], exclusions: Iterable[bytes]) -> int:
    """Counts the commits that `tips` reach and `exclusions` do not."""
    return _Walk(history, (_LEFT,)).run(tips, exclusions).counts[_LEFT]


def best_common_ancestors(
    history: History, lefts: Iterable[bytes], rights: Iterable[bytes]
) -> list[bytes]:
    """Returns the common ancestors that no other common ancestor reaches, in any order."""
    return _Walk(history, (_LEFT, _RIGHT, _BOTH)).run(lefts, rights).best


class _Walk:
    """Visits all commits of the `wanted` sides, and counts the one-sided ones among them."""

    def __init__(self, history: History, wanted: Container[int]) -> None:
        self.counts = dict.fromkeys((_LEFT, _RIGHT, _STALE), 0)
        self.best: list[bytes] = []  # the common commits that are not stale
        self._history = history
        self._wanted = wanted

    def run(self, lefts: Iterable[bytes], rights: Iterable[bytes]) -> _Walk:
        history, get = self._history, self._history.reader.get
        history.require_commit_graph()
        frontier: _Frontier[bytes] = _Frontier(lambda oid: get(oid).generation, self._wanted)
        frontier.add(lefts, _LEFT)
        frontier.add(rights, _RIGHT)

        until_check = commits_until_check(history, len(frontier.sides))
        while frontier.wanted_count:
            if not until_check:
                if closed := closed_pack_with(history.objects, frontier.sides):
                    self._finish_by_ranks(*closed, frontier.sides)
                    break
                until_check = commits_until_check(history, len(frontier.sides))

            until_check -= 1
            history.spend()
            oid, side = frontier.pop()
            if side == _BOTH:
                self.best.append(oid)
                side = _STALE
            self.counts[side] += 1
            frontier.add(get(oid).parents, side)
        return self

    def _finish_by_ranks(
        self, pack: PackFile, table: PackChanges, sides: Mapping[bytes, int]
    ) -> None:
        frontier: _Frontier[int] = _Frontier(int, self._wanted)
        for rank, oid in table.ranked(sides).items():
            frontier.add([rank], sides[oid])

        while frontier.wanted_count:
            rank, side = frontier.pop()
            if side == _BOTH:
                if _BOTH in self._wanted:
                    self.best.append(FirstParents(self._history, pack, table).oid(rank))
                side = _STALE

            # No commit of the frontier reaches one above them all, so a line there needs no queue.
            rank, length = table.follow_linear_run(rank, frontier.top_height(), _RANKS_PER_STEP)
            self._history.spend(_STEPS_PER_LINE + length / _RANKS_PER_STEP)
            self.counts[side] += length
            frontier.add(table.parents(rank), side)

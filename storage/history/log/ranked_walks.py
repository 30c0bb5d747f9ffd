"""Speeds up long commit walks in a pack that contains all ancestors of its commits, by addressing
commits by their precomputed topological indexes (*ranks*) instead of their ids.

Most of a large history is in one closed pack. Once a walk has left the newer packs behind, it needs
neither ids nor the commit graph, and a commit costs a tenth of the time or less.
"""

import heapq
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence

from quorepo.storage.git.tables.pack_changes import MARKS_PER_STEP, PackChanges
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.first_parents import FirstParents

_COMMITS_PER_TABLE_CHECK = 128  # a shorter walk opens no table
_RANKS_PER_STEP = 16  # of a budget


def commits_until_check(history: History, queued: int) -> int:
    """Returns how many commits a history walk visits before it checks again whether the rest of the
    history lies in one pack, where it can walk faster (`closed_pack_with`). That check takes longer
    with more queued commits and more packs, so it then runs less often.
    """
    return max(_COMMITS_PER_TABLE_CHECK, queued, len(history.objects.packs))


def count_reached(history: History, table: PackChanges, tips: Iterable[bytes]) -> int:
    """Counts the commits that `tips` reach. It visits only those that the closed `table` lacks."""
    newer: set[bytes] = set()
    ranks: list[int] = []
    pending = list(tips)
    while pending:
        oid = pending.pop()
        if oid in newer:
            continue
        history.spend()
        if (rank := table.rank(oid)) is not None:
            ranks.append(rank)
        else:
            newer.add(oid)
            pending += history.commit(oid).parents

    history.spend(max(ranks, default=0) / MARKS_PER_STEP)
    return len(newer) + table.ancestors(ranks).count(1)


def reaching(
    history: History, table: PackChanges, target: bytes, ranks: Mapping[bytes, int]
) -> set[bytes]:
    """Returns those commits in `ranks` that have `target` as an ancestor, or are `target`. `ranks`
    maps commits of one pack to their topological indexes. That pack must be closed (contain all
    their ancestors), and its `table` must have `target`.
    """
    low = table.rank(target)
    assert low is not None
    high = max([low, *ranks.values()])
    history.spend((high - low) / MARKS_PER_STEP)
    marks = table.descendants(low, high)
    return {oid for oid, rank in ranks.items() if marks[rank]}


def ranks_by_date(
    history: History,
    line: FirstParents,
    waiting: Sequence[bytes],
    reached: Iterable[bytes],
    since: int | None,
    first_parent: bool,
) -> Iterator[int]:
    """Continues a `git log` walk whose remaining history lies in one pack, and yields each commit's
    topological index in that pack, newest committer date first.

    `waiting` is the walk's queue, in order, and `reached` has all commits that it ever queued.
    """
    table = line.table
    is_reached = bytearray(table.commit_count)
    for rank in table.ranked(reached):
        is_reached[rank] = 1

    ranks = {oid: rank for rank, oid in table.ranked(waiting).items()}
    numbers = itertools.count()
    queue = [(-line.date(ranks[oid]), next(numbers), ranks[oid]) for oid in waiting]
    while queue:
        rank = heapq.heappop(queue)[2]
        while since is None or line.date(rank) >= since:
            history.spend(1 / _RANKS_PER_STEP)
            yield rank

            parents = table.parents(rank)
            if first_parent:
                del parents[1:]
            if len(parents) == 1 and not queue and not is_reached[parents[0]]:
                rank = parents[0]  # it is next, whatever its date
                continue

            for parent in parents:
                if not is_reached[parent]:
                    is_reached[parent] = 1
                    heapq.heappush(queue, (-line.date(parent), next(numbers), parent))
            break

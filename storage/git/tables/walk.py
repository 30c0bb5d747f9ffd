"""Commit walks for fetch negotiation: the commits between wants and haves, and whether every want
reaches a common commit.

All walks are iterative and ordered by generation (`commit_graph.py`), highest first: no commit
comes before a descendant of it that the walk reaches, however clocks were set. `grafts` are
commits taken as parentless: where the client's history is, or shall be, cut off.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from quorepo.storage.git.tables.commit_reader import CommitReader

_WANTED = 1
_CLIENT_HAS = 2

Tick = Callable[[int], None]


@dataclass
class CommitRange:
    """The result of walking from a fetch's wants to its haves.

    `new` lists the commits to send, newest first. `boundary` lists their parents that the client
    already has, trees included. `common` holds every visited commit that the client has.
    """

    new: list[bytes] = field(default_factory=list)
    boundary: list[bytes] = field(default_factory=list)
    common: set[bytes] = field(default_factory=set)


def commits_between(
    reader: CommitReader,
    wants: Iterable[bytes],
    haves: Iterable[bytes],
    grafts: Container[bytes] = frozenset(),
    tick: Tick | None = None,
    step: Callable[[], None] | None = None,
) -> CommitRange:
    """Returns the commits that are reachable from `wants` but not from `haves`.

    `tick` gets the number found so far. `step` is called for every commit that the walk passes.
    """
    get = reader.get
    marks = dict.fromkeys(wants, _WANTED) | dict.fromkeys(haves, _CLIENT_HAS)
    queue = [(-get(oid).generation, oid) for oid in marks]
    heapq.heapify(queue)
    wanted_queued = list(marks.values()).count(_WANTED)
    found: list[bytes] = []
    reached: list[bytes] = []  # the parents of those
    while wanted_queued:
        if step is not None:
            step()
        _, oid = heapq.heappop(queue)
        flag = marks[oid]
        parents = () if oid in grafts else get(oid).parents
        if flag == _WANTED:
            wanted_queued -= 1
            found.append(oid)
            reached += parents
            if tick is not None:
                tick(len(found))
        for parent in parents:
            before = marks.get(parent)
            if before is None:
                marks[parent] = flag
                heapq.heappush(queue, (-get(parent).generation, parent))
                wanted_queued += flag == _WANTED
            elif before == _WANTED and flag == _CLIENT_HAS:
                # All its descendants come first, so it still is in the queue.
                marks[parent] = _CLIENT_HAS
                wanted_queued -= 1
    common = {oid for oid, flag in marks.items() if flag == _CLIENT_HAS}
    return CommitRange(found, list(dict.fromkeys(filter(common.__contains__, reached))), common)


def ancestors(
    reader: CommitReader,
    tips: Iterable[bytes],
    grafts: Container[bytes] = frozenset(),
    seen: set[bytes] | None = None,
) -> Iterator[bytes]:
    """Yields `tips` and all their ancestors, newest first. Commits in `seen` are not walked."""
    visited = set() if seen is None else seen
    queue: list[tuple[int, bytes]] = []
    pending: Sequence[bytes] = list(tips)
    while True:
        for oid in pending:
            if oid not in visited:
                visited.add(oid)
                heapq.heappush(queue, (-reader.get(oid).generation, oid))
        if not queue:
            return
        _, oid = heapq.heappop(queue)
        yield oid
        pending = reader.parents(oid, grafts)


def wants_reach_common(
    reader: CommitReader,
    wants: Sequence[bytes],
    common: Sequence[bytes],
    grafts: Container[bytes] = frozenset(),
    visits_max: int = 100_000,
) -> bool:
    """Returns whether every want reaches a common commit, so that more haves would gain nothing.

    git's `ok_to_give_up`: a parent of a common commit is common too, and nothing older than the
    oldest common commit is visited. Returns False when that takes more than `visits_max` visits:
    the client then continues until it says `done` by itself.
    """
    if not common:
        return False

    reached = set(common)  # commits that are common, or known to reach a common one
    for oid in common:
        reached.update(reader.parents(oid, grafts))
    oldest = min(reader.get(oid).generation for oid in common)

    visits = 0
    for want in wants:
        child_of: dict[bytes, bytes] = {want: want}
        queue = [(-reader.get(want).generation, want)]  # a heap, newest first
        while queue:
            negative_generation, oid = heapq.heappop(queue)
            visits += 1
            if visits > visits_max:
                return False

            if oid in reached:
                _add_path(reached, child_of, oid)  # so the walks of later wants end sooner
                break
            if -negative_generation < oldest:
                continue

            for parent in reader.parents(oid, grafts):
                if parent not in child_of:
                    child_of[parent] = oid
                    heapq.heappush(queue, (-reader.get(parent).generation, parent))
        else:
            return False  # this want reaches no common commit
    return True


def _add_path(reached: set[bytes], child_of: dict[bytes, bytes], oid: bytes) -> None:
    """Marks the commits between the want and `oid` as reaching a common commit."""
    while child_of[oid] != oid:
        oid = child_of[oid]
        reached.add(oid)

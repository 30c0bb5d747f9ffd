"""Hides from a fork's users the objects that no ref of the fork ever reached.

A view with `since_ms` counts as a fork that was made at that time.

This process does the short walks, and caches the results of the long ones that workers do.
`storage/git/tables/fork_reach.py` has the walk.
"""

import contextlib
import itertools
import threading
from collections.abc import Collection, Iterator, Mapping

from cachetools import LRUCache

from quorepo.cluster.state.lookups.forks import ref_values
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.caches import trim
from quorepo.storage.git.tables.commit_graph import has_commit_graphs
from quorepo.storage.git.tables.commit_reader import CommitReader, commits_and_tags
from quorepo.storage.git.tables.fork_reach import Epoch, ReachabilityWalk, RefValues
from quorepo.storage.packs.read_budget import (
    TooMuchWork,
    charge,
    is_on_event_loop,
    leave_event_loop,
)

_STEPS_MAX = 1500  # commits that one query passes in this process: 10 to 20 ms
_HEAD_STEPS_MAX = 200  # likewise from HEAD alone; enough for the walk to try the packs' tables
_WALKED_MAX = 20_000  # commits of one fork that this process keeps
_ANSWERS_MAX = 100_000  # of workers, about one fork
_FORKS_CACHED_MAX = 256
_IDS_CACHED_MAX = 300_000  # of all forks together; about 150 bytes each
_USES_PER_TRIM = 32


class NeedsLongWalk(Exception):
    """Raised when checking the reachability of `oids` takes so long that it needs a worker.

    Run the read inside `with_long_walks`, which handles this exception.
    """

    def __init__(self, oids: Collection[bytes]) -> None:
        super().__init__()
        self.oids = oids


class _Fork:
    """The cached reachability results of one fork, valid until the next prune or restore."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.counter: int | None = None  # `values` are complete up to this revision
        self.values: set[bytes] = set()
        self.reach = ReachabilityWalk()
        # By object: None if it is known to be reached, else the counter up to which it is not.
        self.answers: dict[bytes, int | None] = {}

    def growth(self) -> int:
        """Returns how many ids the checks have added to the values of the refs."""
        return self.reach.size() - len(self.values) + len(self.answers)

    def known(self, oid: bytes, counter: int) -> bool | None:
        """Returns whether an object is reachable at a revision; None if that is not cached."""
        unreached_until = self.answers.get(oid, -1)
        if unreached_until is None or oid in self.reach.found:
            return True
        return False if unreached_until >= counter else None


class Forks:
    """Checks and caches which objects a fork's refs ever reached, so that the rest stay hidden.

    Its methods may block. Inside `run_with_budget`, they raise TooMuchWork instead.
    """

    def __init__(self, memory: MemoryCaches, readers: Mapping[int, StateReader]) -> None:
        self._ids_max = memory.limit(_IDS_CACHED_MAX)
        self._readers = readers
        self._forks: LRUCache[tuple[str, Epoch], _Fork] = LRUCache(_FORKS_CACHED_MAX)
        self._uses = itertools.count(1)
        self._lock = threading.Lock()

    def values(self, view: RepositoryView) -> RefValues | None:
        """Returns a fork's present and past ref values, the starting points of a worker's
        reachability check; None if the view does not hide unreachable objects.
        """
        if not view.hides_unreached:
            return None
        with self._current(view) as fork:
            return RefValues(_epoch(view), list(fork.values))

    def readable(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns those `oids` that are stored, and that the caller of `view` may read by their
        ids. Raises NeedsLongWalk.
        """
        stored = stored_among(view, oids)
        return self.reached(view, stored) if view.hides_unreached else stored

    def reached(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns those stored `oids` that are reachable from a fork's refs, or once were. Raises
        NeedsLongWalk.
        """
        fork = self._fork(view)
        verdicts = {oid: fork.known(oid, view.row.counter) for oid in oids}
        if unknown := [oid for oid, verdict in verdicts.items() if verdict is None]:
            verdicts |= self._walk(view, unknown)

        if unknown := [oid for oid, verdict in verdicts.items() if verdict is None]:
            leave_event_loop()
            raise NeedsLongWalk(unknown)
        return {oid for oid, verdict in verdicts.items() if verdict}

    def _walk(self, view: RepositoryView, oids: list[bytes]) -> dict[bytes, bool]:
        """Decides the commits and tags among `oids`, as far as short walks suffice.

        HEAD comes first, because the values of all refs must be read for each reader's time.
        """
        reader = CommitReader(view.packs)
        for _ in oids:
            charge(0)  # for the lookup of its type
        oids = commits_and_tags(view.packs, oids)

        from_head = ReachabilityWalk()
        from_head.add(filter(None, [view.resolve(b"HEAD")]))
        decided = _short_walk(from_head, reader, oids, _HEAD_STEPS_MAX)
        verdicts = {oid: True for oid, is_reached in decided if is_reached}
        self.remember(view, verdicts)

        if others := [oid for oid in oids if oid not in verdicts]:
            with self._current(view) as fork:
                has_room = len(fork.reach.found) - len(fork.values) < _WALKED_MAX
                steps_max = _STEPS_MAX if has_room else 0
                verdicts.update(_short_walk(fork.reach, reader, others, steps_max))
        return verdicts

    def remember(self, view: RepositoryView, verdicts: Mapping[bytes, bool]) -> None:
        """Caches, for each object in `verdicts`, whether the fork's present or past refs reach it.
        Does not block.
        """
        answers = self._fork(view).answers
        if len(answers) > _ANSWERS_MAX:
            answers.clear()
        for oid, is_reached in verdicts.items():
            known = answers.get(oid, 0)
            answers[oid] = None if is_reached or known is None else max(known, view.row.counter)

    def _fork(self, view: RepositoryView) -> _Fork:
        key = view.repository_id, _epoch(view)
        with self._lock:
            forks = self._forks
            if key not in forks:
                trim(forks, self._ids_max, lambda one: one.reach.size() + len(one.answers))
                forks[key] = _Fork()
            elif next(self._uses) % _USES_PER_TRIM == 0:  # walks and answers grow in place
                own = forks.pop(key)
                trim(forks, self._ids_max, _Fork.growth)
                forks[key] = own
            return forks[key]

    @contextlib.contextmanager
    def _current(self, view: RepositoryView) -> Iterator[_Fork]:
        """Locks the fork's record, and brings its ref values up to the view's revision."""
        fork = self._fork(view)
        if not fork.lock.acquire(blocking=not is_on_event_loop()):
            raise TooMuchWork
        try:
            if fork.counter is None or fork.counter < view.row.counter:
                leave_event_loop()
                values = self._readers[view.group].read(
                    lambda state: ref_values(
                        state, view.history_id, fork.counter, view.since_ms, view.past.hidden
                    )
                )
                values.update(view.past.commits)
                if view.is_synthetic:  # the state does not have its refs
                    values.update(filter(None, (*view.refs.values(), view.row.detached_head)))
                fork.values |= values
                fork.reach.add(values)
                fork.counter = view.row.counter
            yield fork
        finally:
            fork.lock.release()


def stored_among(view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
    """Returns those `oids` that the view's packs have."""
    stored = set()
    for oid in oids:
        charge(0)
        if oid in view.packs:
            stored.add(oid)
    return stored


def _epoch(view: RepositoryView) -> Epoch:
    return view.row.incarnation, view.row.prune_epoch, view.past


def _short_walk(
    walk: ReachabilityWalk, reader: CommitReader, oids: list[bytes], steps_max: int
) -> Iterator[tuple[bytes, bool]]:
    """Yields each of these commits and tags that the walk decides within `steps_max`, and whether
    it is reachable.
    """
    steps = itertools.count()

    def spend() -> None:
        charge(0)
        if next(steps) >= steps_max:
            raise TooMuchWork

    for oid in oids:
        if oid in walk.found:
            yield oid, True
        elif steps_max and has_commit_graphs(reader.objects):
            with contextlib.suppress(TooMuchWork):
                yield oid, walk.has(reader, oid, spend)

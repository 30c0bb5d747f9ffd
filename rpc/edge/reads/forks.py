"""Hides from a fork's users the objects that no ref of the fork ever reached.

A view with `since_ms` counts as a fork that was made at that time.

This process does the short walks, and caches the results of the long ones that workers do.
`storage/git/tables/fork_reach.py` has the walk.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Collection, Iterator, Mapping

from cachetools import LRUCache

from quorepo.cluster.state.lookups.forks import ref_values
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.caches import trim
from quorepo.storage.git.tables.commit_graph import has_commit_graphs
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.fork_reach import Epoch, ReachabilityWalk, RefValues
from quorepo.storage.packs.packfile import BLOB, TREE
from quorepo.storage.packs.read_budget import (
    TooMuchWork,
    charge,
    is_on_event_loop,
    leave_event_loop,
)

_STEPS_MAX = 1500  # commits that one query passes in this process: 10 to 20 ms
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
        if all(oid in fork.reach.found or fork.answers.get(oid, 0) is None for oid in oids):
            return set(oids)
        reader, steps = CommitReader(view.packs), itertools.count()

        def spend() -> None:
            charge(0)
            if next(steps) >= _STEPS_MAX:
                raise TooMuchWork

        with self._current(view) as fork:
            verdicts = {oid: _verdict(fork, view, reader, oid, spend) for oid in oids}
        if open_oids := [oid for oid, verdict in verdicts.items() if verdict is None]:
            leave_event_loop()
            raise NeedsLongWalk(open_oids)
        return {oid for oid, verdict in verdicts.items() if verdict}

    def remember(self, view: RepositoryView, verdicts: Mapping[bytes, bool]) -> None:
        """Caches, for each object in `verdicts`, whether a worker has found it reachable from a
        fork's present or past refs.
        """
        with self._current(view) as fork:
            if len(fork.answers) > _ANSWERS_MAX:
                fork.answers.clear()
            for oid, is_reached in verdicts.items():
                known = fork.answers.get(oid, 0)
                is_known = is_reached or known is None
                fork.answers[oid] = None if is_known else max(known or 0, view.row.counter)

    def note_reached(self, view: RepositoryView, oid: bytes) -> None:
        """Caches an object as reachable from a fork's refs, because a caller has found it by its
        path in a reachable tree.
        """
        answers = self._fork(view).answers
        if len(answers) > _ANSWERS_MAX:
            answers.clear()
        answers[oid] = None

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


def _verdict(
    fork: _Fork, view: RepositoryView, reader: CommitReader, oid: bytes, spend: Callable[[], None]
) -> bool | None:
    """Returns whether the object is reachable; None if that needs a long history walk."""
    unreached_until = fork.answers.get(oid, -1)
    if unreached_until is None or oid in fork.reach.found:
        return True
    if unreached_until >= view.row.counter:
        return False
    if (
        len(fork.reach.found) - len(fork.values) < _WALKED_MAX
        and reader.objects.object_type(oid) not in (TREE, BLOB)
        and has_commit_graphs(reader.objects)
    ):
        with contextlib.suppress(TooMuchWork):
            return fork.reach.has(reader, oid, spend)
    return None

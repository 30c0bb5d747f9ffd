"""Caches the newest view of each recently read repository, and tracks their open packs."""

import collections
import threading
from collections.abc import Set

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.packs.pack_memory import MemoryLimit
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import PackFile

# Repositories whose packs stay open however many they are: many commits a second to a few of them
# leave many packs until those are consolidated, and each commit would open all of them again.
_HELD_OPEN_MIN = 8
_HELD_OPEN = 4  # times the limits of the pack cache, for the packs that all views hold open


class ViewCache:
    """An LRU cache of each repository's newest view, bounded by refs and packs in total."""

    def __init__(self, cost_max: int, pack_cache: PackCache) -> None:
        """`cost_max` limits the refs and packs of all views together, plus 100 for each view.

        The limits of the packs that they hold open follow those of `pack_cache`. The last few views
        may exceed their number, and the last one their memory.
        """
        self._cost_max = cost_max
        self._cost = 0
        # No LRUCaches, because what leaves them has packs to close, and the newest few must stay.
        self._views: collections.OrderedDict[str, RepositoryView] = collections.OrderedDict()
        # How many packs of which repository are held open.
        self._open: collections.OrderedDict[str, int] = collections.OrderedDict()
        self._open_packs = 0
        self._open_packs_max = _HELD_OPEN * pack_cache.open_packs_max
        self._memory = MemoryLimit(_HELD_OPEN * pack_cache.memory.bytes_max)
        self._pack_cache = pack_cache
        self._used: set[str] = set()  # since `take_used`
        self._lock = threading.Lock()

    def get(self, repository_id: str) -> RepositoryView | None:
        """Returns the repository's latest view, if it is still cached."""
        with self._lock:
            view = self._views.get(repository_id)
            if view is not None:
                self._used.add(repository_id)
                self._views.move_to_end(repository_id)
                if repository_id in self._open:
                    self._open.move_to_end(repository_id)
            self._trim()  # open packs grow as they are read
            return view

    def put(self, view: RepositoryView) -> None:
        """Caches a view in place of its repository's previous one, and evicts old views if
        needed.
        """
        with self._lock:
            self._drop(view.repository_id)
            self._views[view.repository_id] = view
            self._used.add(view.repository_id)
            self._cost += _cost(view)
            while self._cost > self._cost_max and len(self._views) > 1:
                self._drop(next(iter(self._views)))
            if view.held_packs:
                self._hold(view)

    def take_used(self) -> list[RepositoryView]:
        """Returns the cached views that were used since the last call."""
        with self._lock:
            used = [self._views[repository_id] for repository_id in self._used]
            self._used.clear()
        return used

    def opened(self, view: RepositoryView) -> None:
        """Records that `view` has opened its pack files, and closes the least recently used packs
        if too many are open.
        """
        with self._lock:
            if self._views.get(view.repository_id) is view:
                self._hold(view)

    def close_packs(self, packs: Set[PackFile]) -> None:
        """Makes every cached repository view that has any of these pack files open close its
        packs.
        """
        with self._lock:
            for repository_id in [id_ for id_ in self._open if self._views[id_].holds_any(packs)]:
                self._close(repository_id)

    def _drop(self, repository_id: str) -> None:
        self._used.discard(repository_id)
        view = self._views.pop(repository_id, None)
        if view is not None:
            self._cost -= _cost(view)
        self._open_packs -= self._open.pop(repository_id, 0)

    def _hold(self, view: RepositoryView) -> None:
        held = view.held_packs
        self._open_packs += held - self._open.pop(view.repository_id, 0)
        self._open[view.repository_id] = held
        while self._open_packs > self._open_packs_max and len(self._open) > _HELD_OPEN_MIN:
            self._close(next(iter(self._open)))
        self._trim()

    def _trim(self) -> None:
        """Closes the packs that exceed the limit on memory. Usually there is nothing to do."""
        if (tally := self._memory.new_counter_if_due()) is None:
            return
        for age, repository_id in enumerate(reversed(list(self._open))):
            if not tally.add(self._views[repository_id].counted_parts(), always=not age):
                self._close(repository_id)
        self._pack_cache.trim()  # it may hold the same packs

    def _close(self, repository_id: str) -> None:
        self._open_packs -= self._open.pop(repository_id)
        self._views[repository_id].close_packs()


def _cost(view: RepositoryView) -> int:
    return 100 + len(view.refs) + len(view.pack_rows)

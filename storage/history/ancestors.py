"""Finds the ancestors of some commits on demand.

A forge asks for many commits whether one branch contains them. Each query resumes the walk where
the last query stopped.
"""

import heapq
import threading
from collections.abc import Callable, Iterable

from quorepo.storage.git.tables.commit_graph import Commit


class Ancestors:
    """Finds whether a commit is reachable from `tips`, by a resumable walk.

    The walk takes the highest generation number first (git's "corrected commit date", see
    commit_graph.py), so it visits no commit before that commit's descendants.
    """

    def __init__(self, tips: Iterable[bytes], get: Callable[[bytes], Commit]) -> None:
        commits = {tip: get(tip) for tip in tips}
        self._found = set(commits)
        self._queue = [(-commit.generation, tip, commit) for tip, commit in commits.items()]
        heapq.heapify(self._queue)
        self._walking = threading.Lock()

    def __len__(self) -> int:
        """The commits found so far; some 150 bytes each."""
        return len(self._found)

    def find(
        self, oid: bytes, get: Callable[[bytes], Commit], spend: Callable[[], None]
    ) -> bool | None:
        """Returns whether the tips reach the commit `oid`; None while another thread is walking.

        Raises what `get` and `spend` raise; `spend` is called before each step. The next call
        resumes the walk.
        """
        if oid in self._found:
            return True
        generation = get(oid).generation
        if not self._walking.acquire(blocking=False):
            return None
        try:
            queue, found = self._queue, self._found
            while queue and -queue[0][0] > generation:
                spend()
                parents = [(parent, get(parent)) for parent in queue[0][2].parents]
                heapq.heappop(queue)  # nothing below can fail
                for parent, commit in parents:
                    if parent not in found:
                        found.add(parent)
                        heapq.heappush(queue, (-commit.generation, parent, commit))
            return oid in found
        finally:
            self._walking.release()

"""Queries about history as worker jobs, and the caches that a worker keeps between them."""

from pathlib import Path
from typing import ClassVar, Literal

from cachetools import LRUCache

from quorepo.storage.history.history_source import Caches, History
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import Job, JobContext

_REPOSITORIES_CACHED_MAX = 4


_caches: LRUCache[tuple[Path, int, str], Caches] = LRUCache(_REPOSITORIES_CACHED_MAX)


class Query[T](Job[T]):
    """A read-only query on a repository, which runs in the serving process or as a worker job."""

    name = "history_answer"
    is_patient = True
    label: ClassVar[str]  # for metrics and errors
    # Where it is tried first. It moves on to the next place when it exceeds the budget there.
    starts_in: ClassVar[Literal["loop", "thread", "worker"]] = "thread"
    thread_factor: ClassVar[int] = 1  # multiplies its budget in a thread

    def answer(self, history: History) -> T:
        """Computes the query's result from the repository that `history` reads; each subclass
        implements it. Raises TooMuchWork if it exceeds the budget of `history`.
        """
        raise NotImplementedError

    def run(self, context: JobContext) -> T:
        """Answers the query in a worker, with the caches that earlier jobs filled."""
        return self.answer(cached_history(context.repository))


def cached_history(repository: PackSetDescription, budget: int | None = None) -> History:
    """Opens a repository for a history query, reusing the commits and trees that this worker cached
    in earlier jobs.
    """
    return History(repository.open(), _caches.setdefault(repository.key, Caches()), budget)

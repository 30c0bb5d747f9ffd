"""Runs expensive reads in two separate threads, which users and repositories share fairly.

A long read may hold all refs of a repository, so the number of threads bounds the memory. A user's
reads of one repository take turns. Its read of another repository may use the second thread, but
only until another user needs a thread. That read is then preempted, and starts again later.
"""

from collections.abc import Callable

from quorepo.rpc.edge.request.request_context import current_request, user_served
from quorepo.rpc.edge.request.slots import FairThreads, PerCallerSlots
from quorepo.storage.packs.read_budget import Preempted, ThreadBudget
from quorepo.storage.workers.shares import Slots, user_of

_THREADS = 2


class LongReads:
    """A separate thread pool and queue for expensive reads, so that they delay no short read. One
    event loop owns it.
    """

    def __init__(self) -> None:
        self._threads = FairThreads(_THREADS, "long reads", has_reserve=False)
        self._turns = PerCallerSlots(lambda: Slots(1, has_reserve=False))  # by user and repository
        # The user of each read that has its turn. The running ones are in the order of their start.
        self._waiting: dict[ThreadBudget, str] = {}
        self._running: dict[ThreadBudget, str] = {}

    def close(self) -> None:
        """Shuts down the thread pool for expensive reads."""
        self._threads.close(wait=True)

    async def run[T](self, budget: ThreadBudget, function: Callable[[], T]) -> T:
        """Runs `function`, an expensive read, in a dedicated thread, after waiting in a queue that
        is fair among users and repositories.

        `function` must read under `budget`. It is called again if it was preempted.
        """
        caller, ctx = user_served(), current_request()
        user = user_of(caller)
        turns = self._turns.for_caller(f"{user}\n{ctx.repository if ctx else ''}")
        async with turns.slot(caller):
            while True:
                try:
                    return await self._run_once(user, budget, function)
                except Preempted:
                    budget.extend()

    async def _run_once[T](self, user: str, budget: ThreadBudget, function: Callable[[], T]) -> T:
        def on_start() -> None:
            self._running[budget] = self._waiting.pop(budget)
            self._preempt_if_unfair()

        budget.resume()
        self._waiting[budget] = user
        self._preempt_if_unfair()
        try:
            return await self._threads.run(function, on_start)
        finally:
            self._waiting.pop(budget, None)
            self._running.pop(budget, None)

    def _preempt_if_unfair(self) -> None:
        """Preempts the newest read if one user has all threads while another user waits."""
        users = set(self._running.values())
        has_all = len(self._running) == _THREADS and len(users) == 1
        if has_all and not users.issuperset(self._waiting.values()):
            next(reversed(self._running)).preempt()

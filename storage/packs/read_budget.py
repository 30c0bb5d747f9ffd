"""Limits how much the serving processes (edge and fronts) read from packs, because unlike workers
they have no memory limit.

The size of a read is not known in advance. So it runs under a budget, and raises `TooMuchWork` when
that is spent. Its caller then starts it again in a place that can afford more: the event loop
passes it to a thread, and a thread to a worker. Workers have no budget.

No budget allows an object above `OBJECT_BYTES_MAX`. `PackSet.get_at` enforces that.
"""

import contextvars
from collections.abc import Callable
from typing import NamedTuple

# A read may hold four times this: a base, a delta, and the result before and after it is joined.
OBJECT_BYTES_MAX = 4 * 1024 * 1024

# About a millisecond, which is what the event loop has for one request.
_OBJECTS, _BYTES = 100, 256 * 1024
_STEPS = 5000  # more than the queries' own budget lets them take


class BudgetLimits(NamedTuple):
    """The maximum number of git objects, bytes and loop iterations that one repository read may use
    in a thread.
    """

    objects: int
    size: int
    steps: int


SHORT_READ = BudgetLimits(10_000, 32 * 1024**2, 10_000)  # about a tenth of a second
LONG_READ = BudgetLimits(10_000_000, 8 * 1024**3, 10_000_000)  # a few million refs


class TooMuchWork(Exception):
    """Raised when a read exceeds its work budget. Retry it in a thread or a worker process."""


class ObjectTooLarge(TooMuchWork):
    """Raised for an object that only a worker may hold, or whose delta base is such an object."""


class Preempted(Exception):
    """Raised inside a repository read to make it release its thread; the read is restarted later.

    It is not a `TooMuchWork`, because some readers turn that into a shorter answer or a refusal.
    """


class ReadBudget:
    """The objects, bytes and loop steps that one call may still use while it reads packs on the
    event loop.
    """

    __slots__ = ("bytes_left", "objects_left", "steps_left", "stop")

    def __init__(self, objects: int = _OBJECTS, size: int = _BYTES, steps: int = _STEPS) -> None:
        """Allows `objects` objects with `size` bytes in total, and `steps` rounds of loops."""
        self.objects_left = objects
        self.bytes_left = size
        self.steps_left: float = steps
        self.stop: type[Exception] | None = None  # the next step raises it; another thread sets it

    @property
    def is_spent(self) -> bool:
        """Whether the read has exceeded its limit on objects, bytes or loop iterations, so that a
        larger budget would have let it continue.
        """
        return min(self.objects_left, self.bytes_left, self.steps_left) < 0

    def charge(self, size: int) -> None:
        """Deducts one object of `size` bytes from the budget, before the object is read. Raises
        TooMuchWork.
        """
        if size > OBJECT_BYTES_MAX:
            raise ObjectTooLarge
        self.objects_left -= 1
        self.bytes_left -= size
        if self.bytes_left < 0 or self.objects_left < 0 or self.stop:
            raise self.stop or TooMuchWork


class ThreadBudget(ReadBudget):
    """The limit on the objects, bytes and loop iterations of a repository read that runs in a
    thread. It also holds the parts of large objects that workers have extracted for the read.
    """

    __slots__ = ("excerpt_bytes", "excerpts")

    def __init__(self) -> None:
        super().__init__(*SHORT_READ)
        self.excerpts: dict[bytes, object] = {}  # see storage/workers/excerpts.py
        self.excerpt_bytes = 0

    def extend(self) -> None:
        """Increases this read's limits on objects, bytes and loop iterations to the much higher
        `LONG_READ` limits.
        """
        self.objects_left, self.bytes_left, self.steps_left = LONG_READ

    def abandon(self) -> None:
        """Cancels the repository read that runs under this budget, at its next budget check,
        because its caller no longer waits.
        """
        self.stop = TooMuchWork

    def preempt(self) -> None:
        """Interrupts the repository read that runs under this budget, by making its next budget
        check raise Preempted.
        """
        self.stop = Preempted

    def resume(self) -> None:
        """Clears the interruption flag, so that a repository read that was preempted can be run
        again.
        """
        self.stop = None


_budget: contextvars.ContextVar[ReadBudget | None] = contextvars.ContextVar(
    "read_budget", default=None
)
current_budget: Callable[[], ReadBudget | None] = _budget.get


def run_with_budget[Result](function: Callable[[], Result], budget: ReadBudget) -> Result:
    """Calls `function` with `budget` as the limit on how many objects and bytes it may read from
    packs. Raises TooMuchWork if it reads more.
    """
    token = _budget.set(budget)
    try:
        return function()
    finally:
        _budget.reset(token)


def is_on_event_loop() -> bool:
    """Returns whether the current repository read runs on the event loop, as its budget shows, and
    so must not block.
    """
    return type(_budget.get()) is ReadBudget


def charge(size: int) -> None:
    """Counts `size` bytes, read or scanned, against the work limit of the current repository read,
    if it has one. Raises TooMuchWork.
    """
    if (budget := _budget.get()) is not None:
        budget.charge(size)


def spend(steps: float = 1) -> None:
    """Counts loop iterations against the work limit of the current repository read, if it has one.
    A step is about ten microseconds.

    Raises TooMuchWork, also if the read was cancelled.
    """
    if (budget := _budget.get()) is not None:
        budget.steps_left -= steps
        if budget.steps_left < 0 or budget.stop:
            raise budget.stop or TooMuchWork


def require_long_read() -> None:
    """Raises TooMuchWork if the current repository read has a work limit of `SHORT_READ` (about 0.1
    s) or less, so that it is retried with a higher one. Call it before a step that needs the
    `LONG_READ` limits.
    """
    spend(SHORT_READ.steps + 1)


def leave_event_loop() -> None:
    """Raises TooMuchWork if the current repository read runs on the event loop, so that the caller
    retries it in a thread or a worker. Call it before a step that always takes long.
    """
    if is_on_event_loop():
        raise TooMuchWork


def leave_to_worker() -> None:
    """Raises TooMuchWork if the current repository read has any work limit, so that the caller
    retries it in a worker process, which has none. Call it before a step that no budget could stop.
    """
    if _budget.get() is not None:
        raise TooMuchWork

"""A budget of CPU time for calls that cannot check the clock themselves.

A signal interrupts such a call when the budget is spent; Python's `re` checks for signals while it
matches. No other code is interrupted. Use it only in the main thread of a worker.
"""

import signal
from collections.abc import Callable
from types import FrameType
from typing import Self

_REPEATED_S = 0.05  # a signal between two calls ends the next one


class CpuTimeSpent(Exception):
    """Raised when a call was interrupted because its budget of CPU time ran out."""


class CpuBudget:
    """A context manager that limits the CPU seconds that this process spends in its block."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._is_spent = self._is_calling = False

    def __enter__(self) -> Self:
        self._before = signal.signal(signal.SIGPROF, self._spent)
        signal.setitimer(signal.ITIMER_PROF, self._seconds, _REPEATED_S)
        return self

    def __exit__(self, *error: object) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, self._before)

    def call[**P, R](self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Calls `function`, and interrupts it with CpuTimeSpent when the CPU time runs out."""
        self._is_calling = True  # first: a signal from here on ends it
        try:
            if self._is_spent:
                raise CpuTimeSpent
            return function(*args, **kwargs)
        finally:
            self._is_calling = False

    def _spent(self, _signal: int, _frame: FrameType | None) -> None:
        self._is_spent = True
        if self._is_calling:
            raise CpuTimeSpent

"""Limits how much the event loop reads from packs before it hands the work over.

The event loop answers small requests itself, because a thread would cost more than the answer. The
size is not known in advance, so `at_once` runs a function and raises `TooMuchWork` when the
function exceeds its budget.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from typing import TypeVar

_Result = TypeVar("_Result")

# About a millisecond, which is what the event loop has for one request.
_OBJECTS, _BYTES = 100, 256 * 1024


class TooMuchWork(Exception):
    """Raised when a read exceeds its work budget. Retry it in a thread or a worker process."""


class ReadBudget:
    """The numbers of objects and bytes that the event loop may still read from packs for a call."""

    __slots__ = ("bytes_left", "objects_left")

    def __init__(self, objects: int = _OBJECTS, size: int = _BYTES) -> None:
        """Allows `objects` objects with `size` bytes in total."""
        self.objects_left, self.bytes_left = objects, size


_budget: contextvars.ContextVar[ReadBudget | None] = contextvars.ContextVar(
    "read_budget", default=None
)


def at_once(function: Callable[[], _Result], budget: ReadBudget) -> _Result:
    """Calls `function` under a read budget. Raises TooMuchWork if it reads more."""
    token = _budget.set(budget)
    try:
        return function()
    finally:
        _budget.reset(token)


def is_limited() -> bool:
    """Whether the caller runs under a read budget, inside `at_once`."""
    return _budget.get() is not None


def charge(size: int) -> None:
    """Charges the budget, if any, for reading or scanning `size` bytes. Raises TooMuchWork."""
    budget = _budget.get()
    if budget is not None:
        budget.objects_left -= 1
        budget.bytes_left -= size
        if budget.bytes_left < 0 or budget.objects_left < 0:
            raise TooMuchWork


def give_up() -> None:
    """Raises TooMuchWork if a read budget applies. Call it before a step that always takes long."""
    if _budget.get() is not None:
        raise TooMuchWork

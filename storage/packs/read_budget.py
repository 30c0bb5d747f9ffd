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
    """The question needs more than its budget: ask it in a thread, or in a worker process."""


class Patience:
    """The remaining budget."""

    __slots__ = ("bytes_left", "objects_left")

    def __init__(self, objects: int = _OBJECTS, size: int = _BYTES) -> None:
        """Allows `objects` objects with `size` bytes in total."""
        self.objects_left, self.bytes_left = objects, size


_patience: contextvars.ContextVar[Patience | None] = contextvars.ContextVar(
    "patience", default=None
)


def at_once(function: Callable[[], _Result], patience: Patience) -> _Result:
    """`function()`. Raises TooMuchWork when it reads more than there is patience for."""
    token = _patience.set(patience)
    try:
        return function()
    finally:
        _patience.reset(token)


def is_limited() -> bool:
    """Whether this runs below `at_once`."""
    return _patience.get() is not None


def charge(size: int) -> None:
    """An object of `size` bytes is about to be read, or its content looked through."""
    patience = _patience.get()
    if patience is not None:
        patience.objects_left -= 1
        patience.bytes_left -= size
        if patience.bytes_left < 0 or patience.objects_left < 0:
            raise TooMuchWork


def give_up() -> None:
    """What follows takes long, whatever it is of: not while others wait."""
    if _patience.get() is not None:
        raise TooMuchWork

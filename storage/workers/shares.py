"""Shares places among callers, so that a busy caller leaves some for the others.

The waiting caller that holds the fewest places is next, and callers that hold equally many take
turns. Must not know what a place is.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final, Generic, TypeVar

from quorepo.storage.errors import Unavailable

_FOR_OTHERS: Final = 4  # one place in a line of so many is left to others

_Place = TypeVar("_Place")

_is_admitted = contextvars.ContextVar("is_admitted", default=False)


@contextlib.contextmanager
def admitted() -> Iterator[None]:
    """Marks work that another limit has bounded already. No line refuses such work, and it takes
    no room from others in a line."""
    token = _is_admitted.set(True)
    try:
        yield
    finally:
        _is_admitted.reset(token)


def has_room(count_max: int, taken: int, own: int) -> bool:
    """Whether a caller that holds `own` of the `taken` places gets another.

    Any caller may fill `count_max`. A reserve of a quarter lies above that, and a caller gets a
    place there only while it holds fewer than remain free. So a second flood leaves half of the
    reserve (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
    """
    return taken < count_max or own < count_max + max(1, count_max // _FOR_OTHERS) - taken


class Shares:
    """Places without a queue, given by `has_room`."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._held: dict[str, int] = {}
        self.taken = 0

    def take(self, caller: str) -> bool:
        """Returns whether the caller got a place."""
        own = self._held.get(caller, 0)
        if not has_room(self._count_max, self.taken, own):
            return False
        self._held[caller] = own + 1
        self.taken += 1
        return True

    def give_back(self, caller: str) -> None:
        """Frees a place that `take` gave."""
        self.taken -= 1
        if own := self._held.pop(caller) - 1:
            self._held[caller] = own


@dataclasses.dataclass(slots=True, eq=False)
class Waiter(Generic[_Place]):
    """A request for a place."""

    caller: str
    given: asyncio.Future[_Place]
    about: str = ""  # helps the owner of the line to choose a place
    is_admitted: bool = False


class Line(Generic[_Place]):
    """Counts the places of each caller, and queues the waiters."""

    def __init__(
        self, each_max: int, waiting_max: int, on_refusal: Callable[[], None] = lambda: None
    ) -> None:
        """`each_max`: most places that one caller holds at a time."""
        self._each_max = each_max
        self._waiting_max = waiting_max
        self._on_refusal = on_refusal
        self._held: collections.Counter[str] = collections.Counter()
        self.waiting: list[Waiter[_Place]] = []

    def join(self, caller: str, about: str = "") -> Waiter[_Place]:
        """Adds a waiter at the end of the line."""
        given: asyncio.Future[_Place] = asyncio.get_running_loop().create_future()
        waiter = Waiter(caller, given, about, _is_admitted.get())
        self.waiting.append(waiter)
        return waiter

    def check_room(self, waiter: Waiter[_Place], what: str) -> None:
        """Removes the waiter and raises Unavailable if the line is full. `what` names the waiters
        in the message."""
        if waiter.given.done() or waiter.is_admitted:
            return
        callers = [other.caller for other in self.waiting if not other.is_admitted]
        count, own = len(callers) - 1, callers.count(waiter.caller) - 1
        why = ""
        if count >= self._waiting_max:
            why = f"busy: {count} {what} already (workers.queue_max)"
        elif own >= self._waiting_max - self._waiting_max // _FOR_OTHERS:
            why = f"busy: {own} {what} for the same user already, and the rest is for others"
        if why:
            self.leave(waiter)
            self._on_refusal()
            raise Unavailable(why, next_step="try again in a few seconds, or try another node")

    def leave(self, waiter: Waiter[_Place]) -> None:
        """Removes the waiter from the line."""
        with contextlib.suppress(ValueError):
            self.waiting.remove(waiter)

    def first(self) -> Waiter[_Place] | None:
        """The waiter whose turn it is; None if no waiter may have a place."""
        able = [
            waiter
            for waiter in self.waiting
            if not waiter.given.done() and self._held[waiter.caller] < self._each_max
        ]
        # `min` returns the first of equals.
        return min(able, key=lambda waiter: self._held[waiter.caller], default=None)

    def next(self) -> Waiter[_Place] | None:
        """Gives a place to the first waiter; None if no waiter may have one."""
        if (chosen := self.first()) is not None:
            self.take(chosen)
        return chosen

    def take(self, waiter: Waiter[_Place]) -> None:
        """Gives the waiter a place."""
        self.waiting.remove(waiter)
        self._held[waiter.caller] += 1

    def ended(self, caller: str) -> None:
        """A place that `next` gave is free again. The caller's waiters go behind all others."""
        self.waiting.sort(key=lambda waiter: waiter.caller == caller)
        self._held[caller] -= 1
        if not self._held[caller]:
            del self._held[caller]


class Places:
    """A number of places, plus extra places for long waits. One event loop owns it."""

    def __init__(
        self,
        count: int,
        waiting_max: int,
        what: str,
        extra: int,
        patience_s: float,
        on_refusal: Callable[[], None] = lambda: None,
    ) -> None:
        """`what` names the waiters in errors. A caller that waited for `patience_s` may have one of
        the `extra` places, and no caller has two of those."""
        self._free, self._extra_free = count, extra
        self._line: Line[bool] = Line(count + extra, waiting_max, on_refusal)
        self._what = what
        self._patience_s = patience_s
        self._impatient: list[Waiter[bool]] = []
        self._have_extra: set[str] = set()

    @contextlib.asynccontextmanager
    async def place(self, caller: str) -> AsyncIterator[bool]:
        """Holds a place; yields whether it is extra. Raises Unavailable when too many wait."""
        waiter = self._line.join(caller)
        self._serve()
        self._line.check_room(waiter, self._what)
        loop = asyncio.get_running_loop()
        timer = loop.call_later(self._patience_s, self._waited, waiter)
        try:
            yield await waiter.given
        finally:
            timer.cancel()
            self._forget(waiter)
            if waiter.given.done() and not waiter.given.cancelled():
                self._ended(caller, is_extra=waiter.given.result())

    def _waited(self, waiter: Waiter[bool]) -> None:
        if not waiter.given.done():
            self._impatient.append(waiter)
            self._serve()

    def _forget(self, waiter: Waiter[bool]) -> None:
        self._line.leave(waiter)
        with contextlib.suppress(ValueError):
            self._impatient.remove(waiter)

    def _ended(self, caller: str, *, is_extra: bool) -> None:
        self._line.ended(caller)
        if is_extra:
            self._extra_free += 1
            self._have_extra.discard(caller)
        else:
            self._free += 1
        self._serve()

    def _serve(self) -> None:
        while self._free and (waiter := self._line.next()) is not None:
            self._free -= 1
            waiter.given.set_result(False)
        for waiter in list(self._impatient):
            if waiter.given.done():
                self._impatient.remove(waiter)
            elif self._extra_free and waiter.caller not in self._have_extra:
                self._impatient.remove(waiter)
                self._extra_free -= 1
                self._have_extra.add(waiter.caller)
                self._line.take(waiter)
                waiter.given.set_result(True)

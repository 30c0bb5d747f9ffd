"""Where the time of one request goes: its current phase, and the phases before.

At any moment a request is in exactly one phase, the innermost that is open, so the phases add up to
the whole time. Must not know any protocol, nor who reads the phases.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from time import perf_counter

OTHER = "other"  # no phase is open
_STEPS_MAX = 64  # a stream changes its phase without end

current_phases: contextvars.ContextVar[Phases | None]
current_phases = contextvars.ContextVar("phases", default=None)


class Phases:
    """The phases of one request; lives in the event loop. Times are by `time.perf_counter`."""

    __slots__ = ("_open", "_seconds", "_since", "current", "started", "steps")

    def __init__(self) -> None:
        self.started = self._since = perf_counter()
        self.current = OTHER
        self.steps: list[tuple[str, float, float]] = []  # the first ones: name, start, end
        self._seconds: dict[str, float] = {}
        self._open = [OTHER]

    def age_s(self) -> float:
        """The time since the request arrived."""
        return perf_counter() - self.started

    def seconds(self) -> dict[str, float]:
        """The time in each phase until now, in the order of first entry, with `OTHER` last."""
        seconds = dict(self._seconds)
        seconds[self.current] = seconds.get(self.current, 0.0) + perf_counter() - self._since
        seconds[OTHER] = seconds.pop(OTHER, 0.0)
        return seconds

    def enter(self, name: str, now: float) -> None:
        """Opens a phase, which interrupts the current one."""
        self._open.append(name)
        self._turn(now)

    def leave(self, name: str, now: float) -> None:
        """Closes a phase. Tasks of one request may do so in any order."""
        if self.current == name:
            self._open.pop()
            self._turn(now)
        else:
            self._open.remove(name)

    def _turn(self, now: float) -> None:
        name, since = self.current, self._since
        self._seconds[name] = self._seconds.get(name, 0.0) + now - since
        if name is not OTHER and len(self.steps) < _STEPS_MAX:
            self.steps.append((name, since, now))
        self.current, self._since = self._open[-1], now


class Phase:
    """`with Phase("verify"):` puts the running task's request, if it has one, in that phase.

    A class, because each push has several phases and a generator costs several times as much.
    """

    __slots__ = ("_name", "_observe", "_phases", "_started")

    def __init__(self, name: str, observe: Callable[[float], None] | None = None) -> None:
        """`observe` gets the seconds of the block, inner phases included, also after an error."""
        self._name = name
        self._observe = observe
        self._phases = current_phases.get()

    def __enter__(self) -> None:
        self._started = perf_counter()
        if self._phases is not None:
            self._phases.enter(self._name, self._started)

    def __exit__(self, *_exception: object) -> None:
        now = perf_counter()
        if self._phases is not None:
            self._phases.leave(self._name, now)
        if self._observe is not None:
            self._observe(now - self._started)

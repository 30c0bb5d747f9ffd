"""Measures the time that a request spends in each phase.

At any moment a request is in exactly one phase, the innermost that is open, so the phases add up to
the whole time. docs/troubleshooting.md lists their names.
"""

import contextvars
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import NamedTuple

OTHER = "other"  # no phase is open
_STEPS_MAX = 64  # a stream changes its phase without end

# The requests that the running task works for: one, or several that share the work.
current_phases: contextvars.ContextVar[Sequence[Phases]]
current_phases = contextvars.ContextVar("phases", default=())


class RequestSummary(NamedTuple):
    """The summary of a finished request for traces and logs, without secrets.

    Traces and logs omit the fields that are empty.
    """

    action: str
    user: str
    via: str
    client: str
    path: str
    request: str  # the id, of a write
    outcome: str  # as in the record of changes; of a read: ok, refused, cancelled or failed
    reason: str


class Phases:
    """Records the time that one request spends in each phase, such as `verify` or `commit`.

    Lives in the event loop. Times are by `time.perf_counter`.
    """

    __slots__ = ("_open", "_since", "current", "spent", "started", "steps", "traceparent")

    def __init__(self) -> None:
        self.started = self._since = perf_counter()
        self.current = OTHER
        self.steps: list[tuple[str, float, float]] = []  # the first ones: name, start, end
        self.spent: dict[str, float] = {}  # seconds, without the current step
        self.traceparent: object = None  # as the caller sent it
        self._open = [OTHER]

    def arrived(self, at: float, traceparent: object = None) -> None:
        """Backdates the request's start to its arrival time `at`, and counts the time since then as
        the phase `login`.
        """
        self.spent["login"] = self.started - at
        self.steps.append(("login", at, self.started))
        self.started, self.traceparent = at, traceparent

    def age_s(self) -> float:
        """Returns the time since the request arrived."""
        return perf_counter() - self.started

    def seconds(self) -> dict[str, float]:
        """Returns the request's seconds so far in each phase, in the order in which they began, and
        last the time outside any phase.
        """
        seconds = dict(self.spent)
        seconds[self.current] = seconds.get(self.current, 0.0) + perf_counter() - self._since
        seconds[OTHER] = seconds.pop(OTHER, 0.0)
        return seconds

    def enter(self, name: str, now: float) -> None:
        """Starts timing a phase of the request, such as `verify`, and pauses the current one."""
        self._open.append(name)
        self._turn(now)

    def leave(self, name: str, now: float) -> None:
        """Stops timing a phase of the request, such as `verify`. Tasks of one request may do so in
        any order.
        """
        if self.current == name:
            self._open.pop()
            self._turn(now)
        else:
            self._open.remove(name)

    def _turn(self, now: float) -> None:
        name, since = self.current, self._since
        if name == self._open[-1]:
            return
        self.spent[name] = self.spent.get(name, 0.0) + now - since
        if name != OTHER and len(self.steps) < _STEPS_MAX:
            self.steps.append((name, since, now))
        self.current, self._since = self._open[-1], now


class Phase:
    """Times a block as a phase of the current request, if there is one: `with Phase("verify"):`.

    A class, because each push has several phases and a generator costs several times as much.
    """

    __slots__ = ("_name", "_observe", "_requests", "_started")

    def __init__(self, name: str, observe: Callable[[float], None] | None = None) -> None:
        """`observe` gets the seconds of the block, inner phases included, also after an error."""
        self._name = name
        self._observe = observe

    def __enter__(self) -> None:
        self._started = now = perf_counter()
        self._requests = current_phases.get()
        for phases in self._requests:
            phases.enter(self._name, now)

    def __exit__(self, *_exception: object) -> None:
        now = perf_counter()
        for phases in self._requests:
            phases.leave(self._name, now)
        if self._observe is not None:
            self._observe(now - self._started)


def spent_s(name: str) -> float:
    """Returns the seconds that the current request spent in the finished phase `name`, such as
    `verify`.
    """
    requests = current_phases.get()
    return requests[0].spent.get(name, 0.0) if requests else 0.0

"""Decides how many concurrent requests a webhook receiver gets, from the outcomes of earlier ones.

A receiver often still handles a request that has timed out. So more requests than it can answer in
time cause retries, which keep it overloaded. The window grows while answers are quick, and shrinks
after failures, as TCP's does (RFC 5681).

Retries have a smaller window inside it, and their failures shrink only that one. So events that
always fail do not slow down the others.
"""

import dataclasses
import math
from typing import NamedTuple

_FIRST_SIZE = 8
_QUICK_S = 5.0  # a third of the timeout, so twice as many requests still get their answers in time
_LATE_S = 10.0
_STEADY_FACTOR = 1.5  # an answer that took less than this times the fastest has not queued
_PROBE_AFTER_ANSWERS = 24
_SIZE_AFTER_REFUSALS_MIN = 4


class Outcome(NamedTuple):
    """How one request to a receiver ended."""

    is_delivered: bool
    is_retry: bool  # the receiver has failed this delivery before
    took_s: float
    others: int  # the requests that were in flight when it began
    answered_meanwhile: int  # the other requests that succeeded while it ran


@dataclasses.dataclass(frozen=True, slots=True)
class Window:
    """The adaptive limit on concurrent requests to one webhook receiver, like TCP's congestion
    window. A fraction counts towards the next slot.
    """

    size_max: int
    size: float = _FIRST_SIZE
    retry_size: float = _FIRST_SIZE
    fastest_s: float = math.inf

    @property
    def slots(self) -> int:
        """The number of requests that may run concurrently, including retries."""
        return int(self.size)

    @property
    def retry_slots(self) -> int:
        """How many retries may run concurrently. If possible, they leave one slot free."""
        return max(1, min(int(self.retry_size), self.slots - 1))

    def after(self, outcome: Outcome) -> Window:
        """Returns a webhook receiver's concurrency limit, grown or shrunk according to the outcome
        of one request.
        """
        if outcome.is_delivered:
            return self._grown(outcome)
        if outcome.is_retry:
            return dataclasses.replace(self, retry_size=self._shrunk(self.retry_size, outcome))
        return dataclasses.replace(self, size=self._shrunk(self.size, outcome))

    def _grown(self, outcome: Outcome) -> Window:
        step = self._step(outcome)
        size, retry_size = self.size, self.retry_size

        # Answers to a trickle of requests prove nothing about a larger window.
        if 2 * (outcome.others + 1) >= self.slots:
            size = min(size + step, self.size_max)
        if outcome.is_retry:
            retry_size = min(retry_size + step, size)

        return Window(self.size_max, size, retry_size, min(self.fastest_s, outcome.took_s))

    def _step(self, outcome: Outcome) -> float:
        """Returns the growth for one answer. With a step of 1, each round doubles the window."""
        is_parallel = outcome.others > 0 and outcome.took_s < _STEADY_FACTOR * self.fastest_s
        if outcome.took_s < _QUICK_S or is_parallel:
            return 1

        # One more request may make a receiver that works in order too late. But only trying
        # shows whether it works in parallel.
        queued = outcome.others + 1
        if outcome.took_s * (queued + 1) / queued > _LATE_S:
            return 1 / _PROBE_AFTER_ANSWERS
        return 1 / self.size

    def _shrunk(self, size: float, outcome: Outcome) -> float:
        """Returns one of the two sizes after a failure."""
        if outcome.took_s < _QUICK_S:
            # A refusal leaves no work behind, and a slow receiver would need long to regain slots.
            size_min = 1 if self.fastest_s < _QUICK_S else _SIZE_AFTER_REFUSALS_MIN
            return min(size, max(size / 2, size_min))

        # The other answers show what the receiver can do in that time. An event that hangs at an
        # idle receiver must not leave a single slot, which its retries would then occupy.
        size_min = 2 if size > 2 else 1
        return min(size, max(outcome.answered_meanwhile / 2, size_min))

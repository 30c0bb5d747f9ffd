"""Tracks the recent requests, CPU time and traffic of each repository and each user."""

import dataclasses
import heapq
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

WINDOW_S = 300
_PERIOD_S = 30  # the window moves in such steps
_NAMES_MAX = 600  # of one period
_NAMES_KEPT = 100  # by each measure, when a period is full


class Amounts(Protocol):
    """The interface of an object with a request count, CPU time and traffic, such as `Usage` or its
    protobuf message.
    """

    requests: int
    cpu_s: float
    received_bytes: int
    sent_bytes: int


@dataclasses.dataclass(slots=True)
class Usage:
    """The request count, CPU time and traffic of one request, repository or user."""

    requests: int = 0
    cpu_s: float = 0.0
    received_bytes: int = 0
    sent_bytes: int = 0

    def add(self, other: Amounts) -> None:
        """Adds the request count, CPU time and traffic of `other` to this usage."""
        self.requests += other.requests
        self.cpu_s += other.cpu_s
        self.received_bytes += other.received_bytes
        self.sent_bytes += other.sent_bytes


_MEASURES: tuple[Callable[[Usage], float], ...] = (
    lambda used: used.cpu_s,
    lambda used: used.received_bytes + used.sent_bytes,
    lambda used: used.requests,
)


class RecentUsage:
    """Sums requests, CPU time and traffic by repository or user over a sliding window.

    The window is divided into periods. A period that holds too many names drops the least busy
    ones, so the sums may be too low.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._periods: deque[tuple[float, dict[str, Usage]]] = deque(maxlen=WINDOW_S // _PERIOD_S)
        self._current: dict[str, Usage] = {}
        self._current_ends = float("-inf")

    def add(self, name: str, amounts: Amounts) -> None:
        """Adds usage for a repository or user to the current period."""
        if (now := self._clock()) >= self._current_ends:
            self._current, self._current_ends = {}, now + _PERIOD_S
            self._periods.append((now, self._current))
        current = self._current
        if (used := current.get(name)) is None:
            if len(current) >= _NAMES_MAX:
                kept = busiest(current, _NAMES_KEPT)
                current.clear()
                current.update(kept)
            used = current[name] = Usage()
        used.add(amounts)

    def sums(self) -> dict[str, Usage]:
        """Returns the total usage of each repository or user within the sliding window."""
        since = self._clock() - WINDOW_S
        return summed(
            each for began, period in self._periods if began >= since for each in period.items()
        )


def summed(parts: Iterable[tuple[str, Amounts]]) -> dict[str, Usage]:
    """Sums up usage by repository or user."""
    sums: dict[str, Usage] = {}
    for name, amounts in parts:
        if name not in sums:
            sums[name] = Usage()
        sums[name].add(amounts)
    return sums


def busiest(sums: Mapping[str, Usage], count: int) -> dict[str, Usage]:
    """Returns the usage of the repositories or users that are among the top `count` by requests,
    CPU time or traffic.
    """
    kept: dict[str, Usage] = {}
    for measure in _MEASURES:
        values = dict(zip(sums, map(measure, sums.values()), strict=True))
        kept |= {name: sums[name] for name in heapq.nlargest(count, sums, key=values.__getitem__)}
    return kept

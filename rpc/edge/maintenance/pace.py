"""Keeps optional work, such as the search for deltas, from slowing pushes down."""

import contextlib
import math
import time
from collections.abc import Iterator

_PAUSE_FACTOR, _PAUSE_S_MAX = 9, 3600.0
_CREDIT_S_MAX = 10.0  # of idle time, so that a few short runs need no pause


class Pace:
    """Limits background work to a tenth of the wall-clock time, by pausing between runs. On a busy
    machine that is far less of its CPU.
    """

    def __init__(self) -> None:
        self._pause_ends_s = -math.inf  # by `time.monotonic`

    def pause_s(self) -> float:
        """Returns the seconds until the throttled background work may run again."""
        return max(0.0, self._pause_ends_s - time.monotonic())

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Measures how long the `with` block takes, and lengthens the pause before the next
        background run in proportion.
        """
        began_s = time.monotonic()
        try:
            yield
        finally:
            now_s = time.monotonic()
            ends_s = max(self._pause_ends_s, now_s - _CREDIT_S_MAX) + _PAUSE_FACTOR * (
                now_s - began_s
            )
            self._pause_ends_s = min(ends_s, now_s + _PAUSE_S_MAX)

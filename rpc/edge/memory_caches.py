"""Sizes the in-memory caches of one process, and clears them when repository data is permanently
erased.
"""

from collections.abc import Callable


class MemoryCaches:
    """The caches of the edge, or of one front. docs/sizing.md has the sum of their limits."""

    def __init__(self, fraction: float = 1.0) -> None:
        """`fraction` is the size of this process's caches relative to the edge's."""
        self._fraction = fraction
        self._clears: list[Callable[[], None]] = []

    def limit(self, in_edge: int) -> int:
        """Returns this process's size limit for an in-memory cache whose limit in the edge is
        `in_edge`; a front gets only a fraction of that.
        """
        return int(in_edge * self._fraction)

    def on_erasure(self, clear: Callable[[], None]) -> None:
        """Registers the `clear` function of a cache that holds repository content, so that `erase`
        empties it.
        """
        self._clears.append(clear)

    def erase(self) -> None:
        """Empties all in-memory caches that hold repository content, so that erased data does not
        stay in memory.
        """
        for clear in self._clears:
            clear()

"""Counts the memory that open packs keep, so that caches can close packs to stay within a limit.

Readers attach tables to an open pack long after it was opened: offsets, parsed commits and more.
Whoever attaches one calls `account_memory` on its owner, and the table is freed with that owner.
Mapped files do not count, because the kernel can take their pages back. All sizes are estimates.
"""

from collections.abc import Iterable

KEPT_BYTES_MAX = 96 * 1024 * 1024
ID_BYTES = 80  # of an object id in a tuple
_CHECKS_PER_LIMIT = 16  # so a cache exceeds its limit by a sixteenth before it notices

_noted_bytes = 0  # in this process; it never falls


class MemoryAccounted:
    """The base class of objects whose memory counts against the limit for open packs."""

    __slots__ = ("kept_bytes",)

    def __init__(self) -> None:
        self.kept_bytes = 0

    def account_memory(self, size: int) -> None:
        """Records that this object holds `size` more bytes of memory, which count against the limit
        for open packs until it is freed.
        """
        global _noted_bytes
        self.kept_bytes += size
        _noted_bytes += size


class MemoryCounter:
    """Sums the memory of a cache's entries, up to a limit. An object that several entries share
    counts once.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_left = bytes_max
        self._counted: set[MemoryAccounted] = set()

    def add(self, parts: Iterable[MemoryAccounted], *, always: bool = False) -> bool:
        """Adds the memory of `parts` to the running total and returns True, or returns False if
        that would exceed the limit and `always` is not set.
        """
        new = set(parts) - self._counted
        size = sum(part.kept_bytes for part in new)
        if size > self._bytes_left and not always:
            return False

        self._bytes_left = max(0, self._bytes_left - size)
        self._counted |= new
        return True


class MemoryLimit:
    """Limits the memory of the packs that one cache holds open. The cache's lock protects it."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._checked_at = _noted_bytes

    def new_counter_if_due(self) -> MemoryCounter | None:
        """Returns an empty memory counter if open packs have grown enough that their
        cache should be measured again; otherwise None.

        The cache then adds its entries, the newest first, and drops those that do not fit.
        """
        if (_noted_bytes - self._checked_at) * _CHECKS_PER_LIMIT <= self.bytes_max:
            return None
        self._checked_at = _noted_bytes
        return MemoryCounter(self.bytes_max)

"""LRU caches that are limited by the total size of their values, built on `cachetools`.

No cache is thread-safe, and a read changes it too: it moves the entry to the end.
"""

from collections.abc import Callable, Hashable
from operator import itemgetter
from typing import Any

from cachetools import Cache, LRUCache

_ENTRY_BYTES = 1000  # for a key and the bookkeeping


class BytesCache[K: Hashable, V]:
    """An LRU cache limited in bytes; the caller gives the size of each value.

    A value that alone exceeds the limit is not stored.
    """

    def __init__(self, bytes_max: int) -> None:
        self._entries: LRUCache[K, tuple[V, int]] = LRUCache(bytes_max, itemgetter(1))

    @property
    def bytes_held(self) -> int:
        """The total size of the cached values, in bytes."""
        return int(self._entries.currsize)

    def get(self, key: K) -> V | None:
        """Returns the cached value, or None."""
        found = self._entries.get(key)
        return None if found is None else found[0]

    def keep(self, key: K, value: V, size_bytes: int) -> None:
        """Adds a value, and evicts the least recently used ones to stay within the limit."""
        if size_bytes + _ENTRY_BYTES <= self._entries.maxsize:
            self._entries[key] = value, size_bytes + _ENTRY_BYTES

    def clear(self) -> None:
        """Removes all cached values."""
        self._entries.clear()


def sized_cache[V](size_max: int, size_of: Callable[[V], int]) -> LRUCache[Any, V]:
    """Returns an LRU cache whose values have a total size of at most `size_max`. A larger value
    stays alone, where `cachetools` would raise.
    """
    return LRUCache(size_max, lambda value: min(size_of(value), size_max))


def trim[K: Hashable, V](cache: LRUCache[K, V], size_max: int, size_of: Callable[[V], int]) -> None:
    """Evicts a cache's least recently used values until their total size is at most `size_max`; it
    measures all values again, because they can grow in place.
    """
    size = sum(size_of(Cache.__getitem__(cache, key)) for key in cache)  # keeps the order
    while size > size_max:
        size -= size_of(cache.popitem()[1])

"""A cache of recently read, inflated objects, shared by all packs that a process has open."""

import threading
from collections import OrderedDict
from collections.abc import Container

CACHE_BYTES_MAX = 96 * 1024 * 1024  # git's core.deltaBaseCacheLimit
_OVERHEAD_BYTES = 150  # of one cached object besides its content


class ObjectCache:
    """An LRU cache of inflated git objects by (pack number, offset), limited in bytes.

    The newest object is kept even when it alone exceeds the bound. Thread-safe.

    With `needs_budget`, every read through this cache has a read budget (`read_budget.py`), even if
    its caller has set none.
    """

    __slots__ = ("_bytes", "_bytes_max", "_lock", "_objects", "needs_budget")

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX, *, needs_budget: bool = False) -> None:
        self.needs_budget = needs_budget
        self._bytes_max = bytes_max
        self._bytes = 0
        self._objects: OrderedDict[tuple[int, int], tuple[int, bytes]] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: tuple[int, int]) -> tuple[int, bytes] | None:
        """Returns a cached object's (type number, content), or None."""
        if key not in self._objects:  # a miss needs no lock
            return None
        with self._lock:
            found = self._objects.get(key)
            if found is not None:
                self._objects.move_to_end(key)
            return found

    def put(self, key: tuple[int, int], type_num: int, content: bytes) -> None:
        """Caches an object, and evicts old ones to stay within the limit."""
        with self._lock:
            if key in self._objects:
                return
            self._objects[key] = (type_num, content)
            self._bytes += len(content) + _OVERHEAD_BYTES
            while self._bytes > self._bytes_max and len(self._objects) > 1:
                _, (_, dropped) = self._objects.popitem(last=False)
                self._bytes -= len(dropped) + _OVERHEAD_BYTES

    def drop_oversized(self) -> None:
        """Evicts the most recently cached object if it alone exceeds the cache's size limit."""
        with self._lock:
            if self._bytes > self._bytes_max:
                self._objects.clear()
                self._bytes = 0

    def drop_larger_than(self, size: int) -> None:
        """Drops the objects of more than `size` bytes."""
        with self._lock:
            for key in [key for key, (_, content) in self._objects.items() if len(content) > size]:
                self._bytes -= len(self._objects.pop(key)[1]) + _OVERHEAD_BYTES

    def keep_only(self, pack_numbers: Container[int]) -> None:
        """Evicts all cached objects except those from the packs `pack_numbers`."""
        with self._lock:
            keys = list(self._objects)
        for key in keys:
            if key[0] not in pack_numbers:
                with self._lock:  # for each object, so that no reader waits for the whole scan
                    if dropped := self._objects.pop(key, None):
                        self._bytes -= len(dropped[1]) + _OVERHEAD_BYTES

    @property
    def bytes_held(self) -> int:
        """The bytes of memory that the cached objects use, including estimated overhead."""
        return self._bytes

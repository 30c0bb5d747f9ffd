"""An in-memory index that finds items by any of their keys."""

from collections.abc import Iterable


class KeyIndex[T]:
    """A many-to-many map between items and string keys."""

    def __init__(self) -> None:
        self.keys_of: dict[T, frozenset[str]] = {}
        self._items: dict[str, set[T]] = {}

    def put(self, item: T, keys: Iterable[str]) -> None:
        """Adds an item, or replaces its keys."""
        self.discard(item)
        self.keys_of[item] = frozenset(keys)
        for key in self.keys_of[item]:
            self._items.setdefault(key, set()).add(item)

    def discard(self, item: T) -> None:
        """Removes an item if it is present."""
        for key in self.keys_of.pop(item, ()):
            self._items[key].remove(item)
            if not self._items[key]:
                del self._items[key]

    def with_any(self, keys: Iterable[str]) -> set[T]:
        """Returns the items that have at least one of the keys."""
        return {item for key in keys for item in self._items.get(key, ())}

    def with_both(self, one: str, other: str) -> set[T]:
        """Returns the items that have both keys, at the cost of the rarer key."""
        return self._items.get(one, set()) & self._items.get(other, set())

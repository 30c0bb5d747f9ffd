"""A store in memory that is down at times, and loses or damages uploads that it acknowledged."""

import random
import types
from collections.abc import Callable, Iterator

from quorepo.cluster.backup.archive.bucket import Listed
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable


class MemoryBucket:
    """Stands in for the product's `Bucket`."""

    url = types.SimpleNamespace(location="memory")

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._objects: dict[str, bytes] = {}
        self._damaged: set[str] = set()
        self.loss_odds = self.damage_odds = 0.0  # of an upload of a pack
        self.is_down = False

    def check_conditional_writes(self) -> None:
        pass

    def create(self, name: str, data: bytes) -> bool:
        if self.exists(name):
            return False
        if name.startswith("packs/") and self._rng.random() < self.loss_odds:
            return True
        self._objects[name] = bytes(data)
        if name.startswith("packs/") and self._rng.random() < self.damage_odds:
            self.damage(name)
        return True

    def get(self, name: str) -> memoryview | None:
        return memoryview(self._objects[name]) if self.exists(name) else None

    def exists(self, name: str) -> bool:
        self._answer()
        return name in self._objects

    def delete(self, name: str) -> None:
        self._answer()
        self.lose(name)

    def listing(self, folder: str = "", after: str | None = None) -> Iterator[Listed]:
        self._answer()
        names = [one for one in self._objects if one.startswith(folder) and one > (after or "")]
        return iter([Listed(name, len(self._objects[name]), 0) for name in names])

    def folders(self, folder: str) -> list[str]:
        return []

    def _answer(self) -> None:
        if self.is_down:
            raise ArchiveUnavailable("the store is down")

    # ---- for faults and rules

    def lose(self, name: str) -> None:
        self._objects.pop(name, None)
        self._damaged.discard(name)

    def damage(self, name: str) -> None:
        self._objects[name] = self._objects[name][:-1]
        self._damaged.add(name)

    def sound(self, *, marked_too: bool = True) -> dict[str, bytes]:
        """The digest of each sound copy, by the name of its only piece."""
        return {
            name: bytes.fromhex(name.rpartition("/")[2][:64])
            for name in self._objects
            if name.startswith("packs/")
            and name not in self._damaged
            and (marked_too or f"marks/{name.rpartition('.')[0]}" not in self._objects)
        }


class SlowBucket:
    """The same store for a caller that lets time pass before each request."""

    def __init__(self, bucket: MemoryBucket, wait: Callable[[str], None]) -> None:
        self._bucket, self._wait = bucket, wait

    def __getattr__(self, request: str) -> object:
        self._wait(request)
        return getattr(self._bucket, request)

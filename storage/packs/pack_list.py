"""An append-only list of a repository's packs, with a combined object lookup table for the small
ones.

The revisions of a repository mostly differ by packs at the end, so their sets share one list. Each
set sees only the packs before its own length.
"""

import threading
from collections.abc import Sequence
from typing import Final

from quorepo.storage.packs.pack_memory import MemoryAccounted
from quorepo.storage.packs.packfile import PackFile

# A push brings a handful, and some dozen pushes may share a pack. Most packs are that small.
_SMALL_PACK_OBJECTS_MAX: Final = 512
_INDEXED_BYTES: Final = 270  # of memory, for one object in the lookup table


class PackList(MemoryAccounted):
    """An append-only list of packs, with one lookup table for the objects of its small packs.

    It is thread-safe. At every moment, each pack is listed by `unindexed` or has all its objects in
    the lookup table `small`, so a search of both misses no object.
    """

    __slots__ = ("__weakref__", "_lock", "_unindexed", "digests", "packs", "searches", "small")

    def __init__(self, packs: Sequence[PackFile] = ()) -> None:
        super().__init__()
        self.packs: tuple[PackFile, ...] = ()
        self.digests: tuple[bytes, ...] = ()
        # Object id to (place of its first indexed pack in the list, (pack, offset)).
        self.small: dict[bytes, tuple[int, tuple[PackFile, int]]] = {}
        self.searches = 0  # lookups that `small` did not answer; an estimate
        self._unindexed: dict[PackFile, int] = {}  # with their places, in order
        self._lock = threading.Lock()
        self.extend(packs)

    def extend(self, packs: Sequence[PackFile]) -> None:
        """Appends packs."""
        with self._lock:
            for place, pack in enumerate(packs, len(self.packs)):
                self._unindexed.setdefault(pack, place)
            self.packs += tuple(packs)
            self.digests += tuple(pack.digest for pack in packs)

    def unindexed(self, count: int) -> list[PackFile]:
        """Returns the packs, among the first `count`, that must be searched one by one because the
        list's combined object lookup table may not cover them. They keep their order.
        """
        with self._lock:
            return [pack for pack, place in self._unindexed.items() if place < count]

    def index(self, pack: PackFile) -> bool:
        """Adds a pack's objects to the combined lookup table of small packs. Returns False if it is
        too large.
        """
        if pack.object_count > _SMALL_PACK_OBJECTS_MAX:
            return False
        with self._lock:
            place = self._unindexed.get(pack)
            if place is not None:
                for oid, offset in pack.iter_oid_offsets():
                    known = self.small.get(oid)
                    if known is None or known[0] > place:
                        self.small[oid] = place, (pack, offset)
                del self._unindexed[pack]
                self.account_memory(_INDEXED_BYTES * pack.object_count)
        return True

    def counted_parts(self) -> list[MemoryAccounted]:
        """Returns the objects whose memory this list keeps in use, for the pack cache's memory
        accounting: the list itself, its packs and their shared open files.
        """
        packs = self.packs
        return [self, *packs, *(pack.shared for pack in packs)]


def common_length(one: tuple[bytes, ...], other: tuple[bytes, ...]) -> int:
    """Returns the length of the shorter list of digests if the longer list begins with it;
    otherwise 0.
    """
    count = min(len(one), len(other))
    return count if one[:count] == other[:count] else 0

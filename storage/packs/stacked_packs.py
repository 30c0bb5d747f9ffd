"""Overlays extra packs on a repository's own, so that object lookups see both."""

from collections.abc import Sequence

from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile


class StackedPacks(PackSet):
    """A view of a repository's objects that also includes those of some extra packs.

    A lookup tries the set `below` first. That reuses the set's index of its packs, of which there
    may be hundreds.
    """

    __slots__ = ("_below",)

    def __init__(self, below: PackSet, more: Sequence[PackFile]) -> None:
        self._below: PackSet = below._below if isinstance(below, StackedPacks) else below
        above = (*below.packs[len(self._below.packs) :], *more)
        super().__init__(above, below.object_format, below._cache)
        self.packs = (*self._below.packs, *above)

    def locate(self, oid: bytes) -> tuple[PackFile, int] | None:
        """Returns an object's pack and offset, or None; the repository's own packs come first."""
        return self._below.locate(oid) or super().locate(oid)

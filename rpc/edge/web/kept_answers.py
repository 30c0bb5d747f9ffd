"""Remembers what pages had to compute. Keys hold object ids, so no answer ever becomes wrong.

A page looks here only after it has checked that the visitor may see the commit.
"""

from __future__ import annotations

import collections
from collections.abc import Hashable
from typing import Generic, TypeVar

_T = TypeVar("_T")
_ENTRY_BYTES = 1000  # for the key and the bookkeeping


class KeptAnswers(Generic[_T]):
    """Forgets the answers that were not used for the longest time. Used on the event loop."""

    def __init__(self, bytes_max: int) -> None:
        self._left = bytes_max
        self._kept: collections.OrderedDict[Hashable, tuple[_T, int]] = collections.OrderedDict()

    def get(self, key: Hashable) -> _T | None:
        if key not in self._kept:
            return None
        self._kept.move_to_end(key)
        return self._kept[key][0]

    def keep(self, key: Hashable, answer: _T, size: int) -> None:
        """`size` is an estimate of the answer's bytes."""
        if key in self._kept:
            self._left += self._kept.pop(key)[1]
        self._kept[key] = answer, size + _ENTRY_BYTES
        self._left -= size + _ENTRY_BYTES
        while self._left < 0:
            self._left += self._kept.popitem(last=False)[1][1]

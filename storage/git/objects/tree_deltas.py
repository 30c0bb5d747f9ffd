"""Finds which entries of a git tree differ from its delta base, from the delta's instructions and
without parsing the whole tree.

A delta usually changes a few ids in a folder of hundreds, so callers need to read only those
entries. `storage/verify/fsck.py` decides whether an entry is valid.
"""

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, islice
from typing import NamedTuple

from quorepo.storage.git.objects.deltas import instructions_of

# The cache's total size, in units of 4 bytes; each key takes about 30 units.
_KEPT_MAX = 1_000_000
_KEY_COST = 30
_RUN_ENTRIES_MIN = 2  # a run has a first and a last entry

Entry = tuple[bytes, bytes, bytes]  # mode as text, name, raw id

# The number of its entry in the pack, or the id of one that is not in it.
TreeName = int | bytes


class StoredTree(NamedTuple):
    """How a tree is stored in a pack: whole, or as a delta against a base tree."""

    name: TreeName
    base: TreeName | None  # None: it is stored whole
    delta: bytes


class Outline(NamedTuple):
    """A summary of a delta-encoded tree: its new entries, and the first and last entry of each run
    that it shares with its base."""

    new: list[Entry]  # between the runs
    borders: list[Entry]  # those, and the first and last of each run, in the order of the tree
    ends: Sequence[int]  # of all entries


class TreeEnds:
    """Caches, for each git tree object, the byte offsets at which its entries end. Versions with
    the same layout share them.
    """

    def __init__(self) -> None:
        self._ends: dict[TreeName, Sequence[int]] = {}
        self.kept = 0  # offsets, of four bytes each

    def get(self, tree: TreeName) -> Sequence[int] | None:
        """Returns the end offsets of a tree's entries; None if they are not cached."""
        return self._ends.get(tree)

    def keep(self, tree: TreeName, ends: Sequence[int], *, shared: bool = False) -> None:
        """Caches the end offsets of a tree's entries.

        With `shared`, `ends` is already cached for another tree, so its size is not counted again.
        """
        cost = _KEY_COST if shared else len(ends) + _KEY_COST
        self.kept += cost
        if self.kept > _KEPT_MAX:
            self._ends.clear()
            self.kept = cost
        self._ends[tree] = ends


def ends_of(entries: Iterable[Entry], hash_bytes: int, start: int = 0) -> array[int]:
    """Returns the end offset of each of these consecutive tree entries, which begin at `start`."""
    more = hash_bytes + 2  # the id, a space and a NUL
    sizes = [len(mode) + len(name) + more for mode, name, _ in entries]
    return array("I", islice(accumulate(sizes, initial=start), 1, None))


def replaced_entries(
    origin: StoredTree, content: bytes, right: TreeEnds, hash_bytes: int
) -> list[bytes] | None:
    """Returns the entries of a delta-encoded tree whose object ids may differ from those in its
    delta base. Only these need validation. Returns None if names or modes may differ too, or if the
    base is unknown.

    `right` holds the trees that were found valid. This tree is added, so a caller that refuses an
    entry must not use `right` again.
    """
    ends = right.get(origin.base) if origin.base is not None else None
    if not ends or ends[-1] != len(content):
        return None
    ranges = replaced_ranges(origin.delta, len(content))
    if ranges is None:
        return None
    entries = []
    last = -1
    for start, end in ranges:
        while start < end:
            place = bisect_right(ends, start)
            entry_end = ends[place]
            if start < entry_end - hash_bytes:
                return None  # its name or mode
            if place != last:
                entries.append(content[ends[place - 1] if place else 0 : entry_end])
                last = place
            start = entry_end
    right.keep(origin.name, ends, shared=True)
    return entries


def replaced_ranges(delta: bytes, size: int) -> list[tuple[int, int]] | None:
    """Returns the byte ranges that a delta overwrites in a base of `size` bytes.

    Returns None if the delta moves bytes or changes the size. `apply_delta` must have accepted the
    delta.
    """
    ranges = []
    at = 0
    for offset, length in instructions_of(delta):
        if offset is None:
            ranges.append((at, at + length))
        elif offset != at:
            return None
        at += length
    return ranges if at == size else None


def outline_of(
    delta: bytes, content: bytes, base_ends: Sequence[int], entry: re.Pattern[bytes]
) -> Outline | None:
    """Summarizes a tree that is stored as a delta, parsing only the entries that the delta did not
    copy whole from its base.

    `entry` matches one entry. Returns None if the bytes between two runs are not whole entries.
    """
    new: list[Entry] = []
    borders: list[Entry] = []
    ends = array("I")
    parsed = 0

    def parse_up_to(stop: int) -> bool:
        position = parsed
        while position < stop and (match := entry.match(content, position, stop)):
            position = match.end()
            ends.append(position)
            new.append(found := (match[1], match[2], match[3]))
            borders.append(found)
        return position == stop

    at = 0
    for offset, length in instructions_of(delta):
        at += length
        if offset is None:
            continue
        first = bisect_left(base_ends, offset) + 1 if offset else 0
        behind = bisect_right(base_ends, offset + length)
        if behind - first < _RUN_ENTRIES_MIN:
            continue
        shift = at - length - offset
        start = shift + (base_ends[first - 1] if first else 0)
        if not parse_up_to(start):
            return None
        ends.extend([end + shift for end in base_ends[first:behind]])
        parsed = ends[-1]
        borders += entry.findall(content, start, base_ends[first] + shift)
        borders += entry.findall(content, ends[-2], parsed)
    return Outline(new, borders, ends) if parse_up_to(len(content)) else None

"""Parses trees, and compares a tree with its versions in the parent commits."""

import functools
import re
from array import array
from bisect import bisect_right
from collections.abc import Collection, Sequence

from quorepo.storage.git.objects.tree_deltas import Entry, TreeEnds, ends_of
from quorepo.storage.git.objects.tree_modes import KIND_OF, LINK, MODE_OF, ModeAndId
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT

_LAST_MAX = 200  # trees; one commit's tree is usually compared again for its neighbor

CanonicalEntry = tuple[int, bytes, bytes]  # mode, name and id
Replaced = dict[bytes, list[tuple[int, bytes]]]  # by name: (`version_kind`, object id)

_MODES = (b"100644", b"40000", b"100755", b"120000")  # of today's git; others are read in full
_MODE_END = re.compile(rb"[0-7](?: |\Z)")


@functools.cache
def named_entry_pattern(hash_bytes: int) -> re.Pattern[bytes]:
    """Returns a regular expression that matches one tree entry, with the groups (mode, name, raw
    id). `findall` parses a whole tree at C speed.
    """
    return re.compile(rb"([0-7]++) ([^\0]++)\0(.{%d}+)" % hash_bytes, re.DOTALL)


def version_kind(mode: bytes) -> int:
    """Returns the object type for a tree entry's mode, or 0 for a symbolic link, so that a file
    that replaces a link does not count as a new version of it.
    """
    return 0 if MODE_OF[mode] == LINK else KIND_OF[mode]


def named_entry(content: bytes, name: bytes, hash_bytes: int) -> ModeAndId | None:
    """Searches a tree's bytes for a name, and returns the entry's (mode, raw id). None does not
    prove absence: a match that may be part of an id or of a longer name gives None too."""
    wanted = b" " + name + b"\0"
    position = content.find(wanted)
    if position < 0 or content.find(wanted, position + 1) >= 0:
        return None
    mode = content[max(0, position - 6) : position]
    if mode.endswith(b"40000"):
        mode = b"40000"
    if mode not in _MODES:
        return None
    # A name or a gitlink's id can look like an entry. Then the real entry has either begun within
    # what should be the previous id, or its name covers the place of the NUL before that id.
    if begin := position - len(mode):
        previous = begin - hash_bytes - 1
        if previous < 0 or content[previous] or _MODE_END.search(content, previous, begin):
            return None
    start = position + len(wanted)
    return MODE_OF[mode], content[start : start + hash_bytes]


class TreeEntries:
    """Reads the entries of trees by object id, and finds the entries in which trees differ.

    Two versions of a tree usually differ only in a few ids. So their bytes are compared by
    bisection, and only the differing entries are parsed. For 600 entries, that takes about 20 µs
    instead of 200.
    """

    def __init__(self, objects: PackSet, ends: TreeEnds | None = None) -> None:
        """Creates a tree reader. Readers of one repository can share `ends`, an offset cache."""
        self._objects = objects
        self._hash_bytes = objects.object_format.hash_bytes
        self._findall = named_entry_pattern(self._hash_bytes).findall
        self._ends = TreeEnds() if ends is None else ends
        self._last: dict[bytes, bytes] = {}

    def read(self, tree: bytes) -> list[Entry]:
        """Returns the (mode, name, id) entries of the tree with this id, in their stored order.
        Raises NotFound.
        """
        return self._findall(self._content(tree))

    def compared(self, tree: bytes, bases: Sequence[bytes]) -> tuple[Collection[Entry], Replaced]:
        """Compares a tree with its versions `bases` in the parent commits. Returns the entries that
        no base has, and by name the bases' entries that it replaced or removed, except gitlinks.
        Raises NotFound.
        """
        if not bases:
            return self.read(tree), {}
        changed, before = self.difference(tree, bases[0])
        replaced: Replaced = {}
        for entry in before:
            _replace(replaced, *entry)
        # A merge differs from one parent by all that the other one brought: of the further ones
        # only the same names are compared.
        for base in bases[1:]:
            for entry in list(changed):
                found = self._named(base, entry[1])
                if found == entry:
                    changed.remove(entry)
                elif found is not None:
                    _replace(replaced, *found)
        return changed, replaced

    def _content(self, tree: bytes) -> bytes:
        content = self._last.get(tree)
        if content is None:
            content = self._objects.get(tree)[1]
            if len(self._last) >= _LAST_MAX:
                self._last.clear()
            self._last[tree] = content
        return content

    def _named(self, tree: bytes, name: bytes) -> Entry | None:
        """The entry of that name."""
        content = self._content(tree)
        ends = self._ends_of(tree, content)
        if ends is None:
            return next((entry for entry in self._findall(content) if entry[1] == name), None)
        wanted = b" " + name + b"\0"
        position = content.find(wanted)
        while position >= 0:
            place = bisect_right(ends, position)
            start = ends[place - 1] if place else 0
            after = position + len(wanted)
            if after + self._hash_bytes == ends[place] and content.find(b" ", start) == position:
                return content[start:position], name, content[after : ends[place]]
            position = content.find(wanted, position + 1)  # that was within an id
        return None

    def difference(self, tree: bytes, base: bytes) -> tuple[set[Entry], set[Entry]]:
        """Returns the entries that only `tree` has, and those that only `base` has, as they are
        written. That suits a search for new objects; `changes` says what a user has changed."""
        content, old = self._content(tree), self._content(base)
        ends = self._ends_of(base, old)
        if ends is None:
            return self._all_compared(content, old)
        if len(old) == len(content):
            places = _unequal(old, content, ends)
            starts = [ends[place - 1] if place else 0 for place in places]
            pairs = [(start, ends[place]) for start, place in zip(starts, places, strict=True)]
            names = [(start, end - self._hash_bytes) for start, end in pairs]
            if all(old[start:end] == content[start:end] for start, end in names):
                self._ends.keep(tree, ends, shared=True)
                return self._parsed(content, pairs), self._parsed(old, pairs)
        head, tail = _common(old, content, ends)
        first = ends[head - 1] if head else 0
        rest = len(old) - (ends[tail - 1] if tail else 0)
        own = self._findall(content[first : len(content) - rest])
        added = ends_of(own, self._hash_bytes, first)
        if (added[-1] if added else first) != len(content) - rest:
            return self._all_compared(content, old)
        moved = len(content) - len(old)
        kept = [end + moved for end in ends[tail:]]
        self._ends.keep(tree, array("I", [*ends[:head], *added, *kept]))
        before = self._findall(old[ends[head - 1] if head else 0 : ends[tail - 1] if tail else 0])
        return set(own).difference(before), set(before).difference(own)

    def changes(self, tree: bytes, base: bytes) -> tuple[set[CanonicalEntry], set[CanonicalEntry]]:
        """Returns what `difference` does, but by canonical modes."""
        own, other = map(canonical_entries, self.difference(tree, base))
        return own - other, other - own

    def _all_compared(self, content: bytes, old: bytes) -> tuple[set[Entry], set[Entry]]:
        own, before = set(self._findall(content)), set(self._findall(old))
        return own - before, before - own

    def _parsed(self, content: bytes, pairs: Sequence[tuple[int, int]]) -> set[Entry]:
        return {self._findall(content[start:end])[0] for start, end in pairs}

    def _ends_of(self, tree: bytes, content: bytes) -> Sequence[int] | None:
        """Returns the entries' end offsets; None for a malformed tree, which fsck may allow."""
        ends = self._ends.get(tree)
        if ends is None:
            ends = ends_of(self._findall(content), self._hash_bytes)
            if (ends[-1] if ends else 0) != len(content):
                return None
            self._ends.keep(tree, ends)
        return ends


def canonical_entries(entries: Collection[Entry]) -> set[CanonicalEntry]:
    """Returns entries with their canonical modes."""
    return {(MODE_OF[mode], name, oid) for mode, name, oid in entries}


def _replace(replaced: Replaced, mode: bytes, name: bytes, oid: bytes) -> None:
    sort = version_kind(mode)
    if sort != COMMIT:
        replaced.setdefault(name, []).append((sort, oid))


def _unequal(old: bytes, new: bytes, ends: Sequence[int]) -> list[int]:
    """Returns the indexes of the differing entries, assuming that both trees have these `ends`."""
    found = []
    middle = len(ends) // 2  # the caller knows that they differ as a whole
    pending = [(middle, len(ends)), (0, middle)]
    while pending:
        low, high = pending.pop()
        if low == high:
            continue
        start, end = ends[low - 1] if low else 0, ends[high - 1]
        if old[start:end] == new[start:end]:
            continue
        if high - low == 1:
            found.append(low)
            continue
        middle = (low + high) // 2
        pending += ((middle, high), (low, middle))
    return found


def _common(old: bytes, new: bytes, ends: Sequence[int]) -> tuple[int, int]:
    """Returns the entry indexes in `old` where the common prefix ends and the suffix begins."""
    head, high = 0, len(ends)
    while head < high:
        middle = (head + high + 1) // 2
        start, end = ends[head - 1] if head else 0, ends[middle - 1]
        head, high = (middle, high) if old[start:end] == new[start:end] else (head, middle - 1)
    first = ends[head - 1] if head else 0
    moved = len(new) - len(old)
    low, tail = head, len(ends)
    while low < tail:
        middle = (low + tail) // 2
        start, end = ends[middle - 1] if middle else 0, ends[tail - 1]
        is_alike = start + moved >= first and old[start:end] == new[start + moved : end + moved]
        low, tail = (low, middle) if is_alike else (middle + 1, tail)
    return head, tail

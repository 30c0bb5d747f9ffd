"""Selects the entries that a pack contributes to an answer, by their numbers.

It selects by the table of changes (`storage/git/tables/pack_changes.py`) and reads no tree.
`storage/git/builder/part_copy.py` copies the entries.

A client that has a commit has the objects that the commit added. The table names only one such
commit per entry. So an object that several commits added may be sent again, but a needed object is
never left out.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from itertools import compress

from quorepo.storage.git.objects.deltas import LARGE_ENTRY_BYTES_MIN
from quorepo.storage.git.tables.commit_graph import commit_graph_of
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.git.tables.pack_changes import NOTHING, PackChanges, pack_changes
from quorepo.storage.git.tables.walk import CommitRange
from quorepo.storage.packs.pack_set import LISTED_PER_LOOKUP, PackSet
from quorepo.storage.packs.packfile import BLOB, PackFile

# With fewer commits, comparing their trees takes less than opening a large table.
_COMMITS_MIN = 4
_MANY_COMMITS = 16
_STEPS_MAX = 1000


@dataclass(eq=False)
class PackPart:
    """The entries of one stored pack that an answer has, as entry numbers in ascending order."""

    pack: PackFile
    numbers: Sequence[int]

    def __len__(self) -> int:
        return len(self.numbers)

    def __contains__(self, oid: object) -> bool:
        return isinstance(oid, bytes) and self.number_of(oid) is not None

    def number_of(self, oid: bytes) -> int | None:
        """Returns the number of an object's entry; None if it is not selected here."""
        offset = self.pack.find(oid)
        if offset is None:
            return None
        number = self.pack.number_at(offset)
        place = bisect_left(self.numbers, number)
        return number if place < len(self.numbers) and self.numbers[place] == number else None

    def leading_run(self) -> int:
        """Counts the entries at the start of the pack that can be copied as one block: all are
        sent, so their delta bases and distances stay valid."""
        numbers = self.numbers
        return bisect_left(range(len(numbers)), True, key=lambda place: numbers[place] != place)


@dataclass(eq=False)
class RangePart(PackPart):
    """The objects that some new commits changed, all in one pack that has a table of changes."""

    changes: PackChanges
    had: bytearray  # by rank: the client has this commit
    before: dict[int, int]  # the number of the previous version at the same path, or NOTHING
    goes_first: bool = False  # it has bases of what older packs contribute
    _by_id: dict[bytes, int] | None = None

    def by_id(self) -> dict[bytes, int]:
        """Maps the selected objects to their numbers. A fetch from one pack seldom needs that."""
        if self._by_id is None:
            self._by_id = dict(
                zip(self.pack.oids_numbered(self.numbers), self.numbers, strict=True)
            )
        return self._by_id

    def number_of(self, oid: bytes) -> int | None:
        return super().number_of(oid) if self._by_id is None else self._by_id.get(oid)

    def among(self, oids: Set[bytes]) -> dict[bytes, int]:
        """Maps those of these objects that are selected here to their numbers."""
        if self._by_id is not None or len(oids) * LISTED_PER_LOOKUP > len(self):
            oids = self.by_id().keys() & oids
        return {oid: number for oid in oids if (number := self.number_of(oid)) is not None}

    def update(self, added: Mapping[bytes, int], removed: Collection[bytes]) -> None:
        """Selects more entries, and deselects some objects."""
        if added or removed:
            by_id = self.by_id()
            by_id.update(added)
            for oid in removed:
                del by_id[oid]
            self.numbers = sorted(by_id.values())

    def at_least(self, size: int) -> list[int]:
        """Returns the numbers of the entries that are stored in so many bytes or more."""
        offsets = self.changes.offsets
        return [number for number in self.numbers if offsets[number + 1] - offsets[number] >= size]

    @cached_property
    def _replaced(self) -> set[int]:
        return set(self.before.values())

    def is_had(self, number: int) -> bool:
        """Whether the client is known to have an entry of the pack that the answer lacks."""
        first = self.changes.first(number)
        return (first != NOTHING and bool(self.had[first])) or number in self._replaced

    def take_over(self, older: Sequence[RangePart]) -> None:
        """Takes the objects that older ranges would send whole, and that this pack has as deltas.

        A merged pack has the newest version of each file whole. The next merged pack has it too,
        as a delta of a later version. With that copy an answer has each file whole only once.
        """
        bases = self.changes.bases
        others = self._replaced.difference(self.before, [NOTHING])
        deltas = [number for number in others if bases[number] in self.before]
        offered = dict(zip(self.pack.oids_numbered(deltas), deltas, strict=True))
        for part in older:
            stored = part.among(offered.keys())
            whole = [oid for oid, number in stored.items() if part.changes.bases[number] == NOTHING]
            part.update({}, whole)
            self.update({oid: offered[oid] for oid in whole}, ())
            self.goes_first |= bool(whole)

    def earlier_than(self, number: int) -> tuple[int, int]:
        """Follows an entry's versions back, past those that are written after it. Returns the
        number of the last one, which may be the entry's own, and how many steps that took."""
        last, before = number, self.before
        for steps in range(_STEPS_MAX):
            if last < number or before.get(last, NOTHING) in (NOTHING, number):
                return last, steps
            last = before[last]
        return last, _STEPS_MAX


def parts_of_range(
    objects: PackSet, commits: CommitRange, grafts: Set[bytes], keeps_blobs: bool
) -> tuple[list[RangePart], list[bytes]]:
    """Selects the new commits' objects in the packs that have a table, the oldest pack first. Also
    returns the commits whose trees must still be compared, the newest first.

    `grafts` are the ends of a shallow history: the client gets none of their parents.
    """
    packs, commits_min = objects.packs, _COMMITS_MIN
    if not commits.had:
        # A clone compares the trees of the smaller packs, which finds more bases for new deltas.
        packs = tuple(sorted(packs, key=lambda pack: -pack.object_count)[:1])
        commits_min = _MANY_COMMITS
    left = set(commits.new).difference(grafts)
    parts = []
    unexplained = set(grafts)
    for pack in reversed(packs):  # most new commits are in the newest packs
        if len(left) < commits_min:
            break
        positions = commit_graph_of(objects, pack).positions(left)
        changes = pack_changes(objects, pack) if len(positions) >= commits_min else None
        if changes is None:
            continue
        ranks = dict(_complete(changes, positions))
        if not ranks:
            continue
        had = _had(changes, commits.had, is_shallow=bool(grafts))
        parts.append(_part(pack, changes, ranks.values(), had, keeps_blobs))
        left.difference_update(ranks)
        if grafts or not changes.is_closed or len(ranks) < _MANY_COMMITS:
            unexplained.update(_unexplained(parts[-1]))
    return parts[::-1], [oid for oid in commits.new if oid in left or oid in unexplained]


def _complete(changes: PackChanges, positions: dict[bytes, int]) -> Iterator[tuple[bytes, int]]:
    for oid, position in positions.items():
        if changes.is_complete(rank := changes.ranks[position]):
            yield oid, rank


def _had(changes: PackChanges, commits: Set[bytes], *, is_shallow: bool) -> bytearray:
    """Marks, by rank, the commits of a client that has these. A shallow one may lack ancestors."""
    ranks = [changes.ranks[position] for position in changes.graph.positions(commits).values()]
    if not is_shallow:
        return changes.ancestors(ranks)
    marks = bytearray(changes.commit_count)
    for rank in ranks:
        marks[rank] = 1
    return marks


def _part(
    pack: PackFile, changes: PackChanges, ranks: Iterable[int], had: bytearray, keeps_blobs: bool
) -> RangePart:
    before = changes.changed(ranks)
    numbers = changes.not_brought_by(sorted(before), had)
    if not keeps_blobs:
        numbers = [number for number in numbers if changes.types[number] != BLOB]
    return RangePart(pack, numbers, changes, had, before)


def _unexplained(part: RangePart) -> Iterator[bytes]:
    """Yields the commits that first brought a large file, as far as the table knows. Their trees
    may show that it was moved or renamed, or has an earlier version in another pack."""
    changes, seen = part.changes, set()
    for number in part.at_least(LARGE_ENTRY_BYTES_MIN):
        oldest = number
        while oldest not in seen and part.before.get(oldest, NOTHING) != NOTHING:
            seen.add(oldest)
            oldest = part.before[oldest]
        if part.before.get(oldest) == NOTHING:
            yield part.pack.oid_numbered(changes.number(changes.first(oldest)))


def part_of_types(
    objects: PackSet, pack: PackFile, kinds: Container[int], left_out: Iterable[int]
) -> PackPart:
    """All objects of these types in a pack, but for the entries with the numbers `left_out`."""
    is_sent = bytearray(entry_types(objects, pack).translate(bytes(n in kinds for n in range(256))))
    for number in left_out:
        is_sent[number] = 0
    numbers = range(is_sent.rfind(1) + 1)  # git writes commits first, and blobs last
    has_gaps = is_sent.find(0, 0, len(numbers)) >= 0
    return PackPart(pack, array("I", compress(numbers, is_sent)) if has_gaps else numbers)

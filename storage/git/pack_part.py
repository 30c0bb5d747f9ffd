"""Selects and copies the entries that one large pack contributes to an answer.

It selects by the table of changes (`storage/git/pack_changes.py`) and reads no tree. A delta whose
base is neither sent nor at the client cannot be copied, and goes to `storage/git/pack_writer.py`.

A client that has a commit has the objects that the commit added. The table names only one such
commit per entry. So an object that several commits added may be sent again, but a needed object is
never left out.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import nlargest
from itertools import compress

from quorepo.storage.git.commit_reader import CommitReader
from quorepo.storage.git.entry_types import entry_types
from quorepo.storage.git.pack_changes import NOTHING, PackChanges, pack_changes
from quorepo.storage.git.pack_entries import encode_distance, encode_header, split_ofs_delta
from quorepo.storage.git.pack_output import HEADER_BYTES
from quorepo.storage.git.walk import CommitRange
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, OFS_DELTA, REF_DELTA, TYPE_NAMES, PackFile

# With fewer commits looking at their trees takes no longer, and gives smaller answers.
_COMMITS_MIN = 16
# Entries that become new deltas of what the client has, the largest ones: about 0.3 ms each. Large
# ones are worth more, also where a delta of something else is stored.
_NEW_DELTAS_MAX = 24
_NEW_DELTA_BYTES_MIN = 512
_NEW_LARGE_DELTAS_MAX = 400
_LARGE_BYTES = 4096

# Writes a new delta of (object id, offset, object id of the base, the base's position or -1 at the
# client) if that is smaller than so many bytes; says whether it did.
NewDelta = Callable[[bytes, int, bytes, int, int], bool]


@dataclass
class PackPart:
    """The entries of one stored pack that a fetch sends, as entry numbers in ascending order."""

    pack: PackFile
    numbers: Sequence[int]
    earlier: dict[int, int] = field(default_factory=dict)  # numbers; NOTHING: nothing was there
    had: bytearray = field(default_factory=bytearray)  # by rank: the client has this commit
    changes: PackChanges | None = None
    # Where entries lie in the answer, once they are written: the run at the start of the pack lies
    # where it did, and `moved` has the others by their offsets.
    run_end: int = 0
    moved: dict[int, int] = field(default_factory=dict)

    def position_of(self, offset: int) -> int | None:
        """Where the entry at an offset of the pack lies in the answer; None: it is not written."""
        return offset if offset < self.run_end else self.moved.get(offset)

    def __len__(self) -> int:
        return len(self.numbers)

    def __contains__(self, oid: object) -> bool:
        offset = self.pack.find(oid) if isinstance(oid, bytes) else None
        if offset is None:
            return False
        number = self.pack.number_at(offset)
        place = bisect_left(self.numbers, number)
        return place < len(self.numbers) and self.numbers[place] == number

    def is_had(self, number: int) -> bool:
        """Whether the client is known to have an entry of the pack."""
        if self.changes is None or not self.had:
            return False
        first = self.changes.first(number)
        return first != NOTHING and bool(self.had[first])


def part_of_range(
    reader: CommitReader,
    commits: CommitRange,
    keeps_blobs: bool,
    elsewhere: Container[bytes] = frozenset(),
) -> tuple[PackPart, list[bytes]] | None:
    """Selects the new commits' objects in the largest pack; also returns the commits left over.

    Returns None for too few commits, or if the pack has no table of changes yet. `elsewhere` are
    commits whose objects are selected in another way.
    """
    if len(commits.new) < _COMMITS_MIN:
        return None
    objects = reader.objects
    pack = max(objects.packs, key=lambda pack: pack.object_count)
    changes = pack_changes(objects, pack)
    if changes is None:
        return None
    ranks: list[int] = []
    left: list[bytes] = []
    for oid in commits.new:
        rank = None if oid in elsewhere else changes.rank(oid)
        if rank is None or not changes.is_complete(rank):
            left.append(oid)
        else:
            ranks.append(rank)
    if len(ranks) < _COMMITS_MIN:
        return None
    had = [rank for oid in commits.had if (rank := changes.rank(oid)) is not None]
    part = PackPart(pack, [], changes.changed(ranks), changes.ancestors(had), changes)
    numbers: Iterable[int] = part.earlier
    if had:
        numbers = [number for number in numbers if not part.is_had(number)]
    if not keeps_blobs:
        numbers = [number for number in numbers if changes.types[number] != BLOB]
    part.numbers = sorted(numbers)
    return part, left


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


def copy_part(
    part: PackPart,
    copy: Callable[[PackFile, int, int], None],
    emit: Callable[[bytes], None],
    new_delta: NewDelta,
    where: Callable[[], int],
    *,
    thin: bool,
) -> list[tuple[bytes, bytes | None]]:
    """Writes the entries right behind the answer's header; OFS_DELTA has to be allowed. `copy`
    writes the bytes of a pack from one offset to another.

    Returns what could not be copied: object ids, each with that of what stood there before.
    """
    assert where() == HEADER_BYTES
    copier = _Copier(part, emit, new_delta, where, thin)
    start = copier.leading_run()
    if start:
        part.run_end = part.pack.entry_table().ends[start - 1]
        copy(part.pack, HEADER_BYTES, part.run_end)
    copier.copy(start)
    return copier.left


class _Copier:
    def __init__(
        self,
        part: PackPart,
        emit: Callable[[bytes], None],
        new_delta: NewDelta,
        where: Callable[[], int],
        thin: bool,
    ) -> None:
        self._part = part
        self._pack = part.pack
        self._offsets, self._ends, _, _ = part.pack.entry_table()
        self._emit = emit
        self._new_delta = new_delta
        self._where = where
        self._thin = thin
        self.left: list[tuple[bytes, bytes | None]] = []
        self._anew = self._to_be_made_anew()

    def leading_run(self) -> int:
        """Counts the entries at the start of the pack that can be copied as one block: all are
        sent, so their delta bases and distances stay valid."""
        numbers = self._part.numbers
        low, high = 0, len(numbers)
        while low < high:
            middle = (low + high + 1) // 2
            low, high = (middle, high) if numbers[middle - 1] == middle - 1 else (low, middle - 1)
        return 0 if self._anew else low

    def copy(self, start: int) -> None:
        """Copies the selected entries from position `start` on, adjusting each delta's base."""
        pack, moved, emit = self._pack, self._part.moved, self._emit
        offsets, ends, anew = self._offsets, self._ends, self._anew
        position = self._where()
        for number in self._part.numbers[start:]:
            offset = offsets[number]
            data = pack.slice(offset, ends[number])
            type_num = data[0] >> 4 & 7
            if number in anew and self._make_delta(number, len(data), position):
                moved[offset] = position
                position = self._where()
                continue
            if type_num == OFS_DELTA:
                header_bytes, distance, body = split_ofs_delta(data)
                base = self._part.position_of(offset - distance)
                if base is not None:
                    moved_by = encode_distance(position - base)
                    data = data[:header_bytes] + moved_by + data[body:]
                elif self._thin and self._part.is_had(pack.number_at(offset - distance)):
                    size = pack.header(offset).size
                    head = encode_header(REF_DELTA, size) + pack.oid_at(offset - distance)
                    data = head + data[body:]
                else:
                    self._leave(number)
                    continue
            elif type_num == REF_DELTA:
                self._leave(number)
                continue
            moved[offset] = position
            position += len(data)
            emit(data)

    def _leave(self, number: int) -> None:
        pack, offsets = self._pack, self._offsets
        before = self._part.earlier.get(number, NOTHING)
        earlier = None if before == NOTHING else pack.oid_at(offsets[before])
        self.left.append((pack.oid_at(offsets[number]), earlier))

    def _to_be_made_anew(self) -> Collection[int]:
        """Picks the entries worth a new delta: the largest that have a previous version."""
        part = self._part
        if not self._thin or not part.had:
            return ()
        sizes, large = [], []
        for number in part.numbers:
            size = self._ends[number] - self._offsets[number]
            if size < _NEW_DELTA_BYTES_MIN or part.earlier.get(number, NOTHING) == NOTHING:
                continue
            if size >= _LARGE_BYTES:
                large.append((size, number))
            elif (
                self._pack.slice(self._offsets[number], self._offsets[number] + 1)[0] >> 4 & 7
                in TYPE_NAMES
            ):
                sizes.append((size, number))
        chosen = nlargest(_NEW_LARGE_DELTAS_MAX, large) + nlargest(_NEW_DELTAS_MAX, sizes)
        return {number for _, number in chosen}

    def _make_delta(self, number: int, size: int, position: int) -> bool:
        """Tries to write an entry as a delta against an earlier version that the client has."""
        part, offsets = self._part, self._offsets
        before = part.earlier.get(number, NOTHING)
        seen = {number}
        while before != NOTHING and before not in seen:
            if part.is_had(before):
                oid, base = (self._pack.oid_at(offsets[n]) for n in (number, before))
                return self._new_delta(oid, offsets[number], base, -1, size)
            seen.add(before)
            before = part.earlier.get(before, NOTHING)
        return False

"""Holds the objects that a fetch will send, as a set of entries for each stored pack.

Invariant: no object is selected in two packs. An entry's *number* is its place in the order of its
pack file.
"""

import weakref
from collections.abc import Collection, Iterable, Iterator, Sequence, Set
from functools import cached_property
from itertools import chain, repeat, starmap

from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.tables.pack_changes import NOTHING, PackChanges, loaded_changes, runs_of
from quorepo.storage.packs.pack_set import LISTED_PER_LOOKUP, PackSet, find_all
from quorepo.storage.packs.packfile import PackFile

_STEPS_MAX = 1000  # from an entry to earlier versions
_LOOKUPS_PER_OBJECT = 40  # of those versions by id, on average
_CACHED_BASES_MAX = 500  # objects of a pack; most fetches read the same few pushes
_CACHED_BASE_BYTES = 100


class _HeaderBases(dict[int, int]):
    """Reads the number of each entry's delta base from its header, for a pack without a table."""

    def __init__(self, pack: PackFile) -> None:
        self._pack: PackFile = weakref.proxy(pack)
        self._offsets = pack.entry_table().offsets

    def __missing__(self, number: int) -> int:
        pack, offset, base = self._pack, self._offsets[number], NOTHING
        if pack.whole_type(offset) is None:
            _, _, base_offset, oid, _ = pack.header(offset)
            try:
                base = pack.number_at(base_offset or (oid and pack.find(oid)) or 0)
            except KeyError:
                raise pack.damaged(offset, "delta without a base") from None
        if len(self) < _CACHED_BASES_MAX:
            self[number] = base
            pack.account_memory(_CACHED_BASE_BYTES)
        return base


_header_bases: weakref.WeakKeyDictionary[PackFile, _HeaderBases] = weakref.WeakKeyDictionary()


class PackPart:
    """The entries of one stored pack that are selected to be sent in a fetch.

    Attributes:
        marks: a byte for each entry, 1 if it is selected. `count` counts those.
        age: parts are written in this order, because a push has deltas against earlier pushes.
        is_base: a closed pack from which a clone takes the history. Its deltas stay as stored.
        has_ref_deltas: whether the pack has any; None if that is not known without a scan.
        unchanged: this many entries at the start are selected, if that is known.
        changes: the table that has selected entries, if any did.
        before: maps what the new commits changed to its previous version, or to NOTHING.
        common: a byte for each of the table's commits, 1 if the client has it.
    """

    def __init__(self, pack: PackFile, changes: PackChanges | None = None) -> None:
        self.pack = pack
        self.marks = bytearray(pack.object_count)
        self.count = 0
        self.age = 0
        self.is_base = False
        self.has_ref_deltas: bool | None = None
        self.unchanged = 0
        self.changes = changes
        self.before: dict[int, int] = {}
        self.common = bytearray()

    @property
    def is_whole(self) -> bool:
        """Whether all entries of the pack are selected."""
        return self.count == len(self.marks)

    @property
    def may_refer(self) -> bool:
        """Whether the response may refer to byte ranges of this pack instead of copying them."""
        # A cached response becomes useless when a pack that it refers to is replaced. So it refers
        # only to a clone's closed pack or to a whole pack; the others are merged soon.
        return self.is_base or self.is_whole

    @cached_property
    def bases(self) -> Sequence[int] | _HeaderBases:
        """For each entry of the stored pack, the entry number of its delta base, or NOTHING."""
        if changes := loaded_changes(self.pack):
            return changes.bases
        return _header_bases.get(self.pack) or _header_bases.setdefault(
            self.pack, _HeaderBases(self.pack)
        )

    @cached_property
    def replaced(self) -> set[int]:
        """The pack entry numbers of the old versions of the trees and blobs that the fetched
        commits changed.
        """
        return set(self.before.values())

    def mark(self, numbers: Collection[int], value: bool = True) -> None:
        """Adds these pack entries to those that the fetch sends, or removes them if `value` is
        false. They must have the opposite state.
        """
        marks = self.marks
        for number in numbers:
            marks[number] = value
        self.count += len(numbers) if value else -len(numbers)

    def runs(self) -> Iterator[tuple[int, int]]:
        """Yields (start, stop) for each run of consecutive selected entry numbers."""
        return runs_of(self.marks)

    def numbers(self) -> Iterator[int]:
        """Yields, in ascending order, the numbers of the pack entries that the fetch sends."""
        return chain.from_iterable(starmap(range, self.runs()))

    def at_least(self, size: int) -> list[int]:
        """Returns the numbers of the pack entries that are selected for a fetch and take at least
        `size` bytes. It considers only those that were selected from the pack's table of changes.
        """
        offsets, ends, _, _ = self.pack.entry_table()
        return [n for n in self.before if ends[n] - offsets[n] >= size and self.marks[n]]

    def number_of(self, oid: bytes) -> int | None:
        """Returns an object's entry number (its index in file order) in this pack, whether or not
        the fetch sends it; None if the pack lacks it.
        """
        offset = self.pack.find(oid)
        return None if offset is None else self.pack.number_at(offset)

    def among(self, oids: Set[bytes]) -> Set[bytes]:
        """Returns those of `oids` that the fetch sends from this stored pack."""
        if len(oids) * LISTED_PER_LOOKUP > self.count:
            return set(filter(oids.__contains__, self.pack.oids_numbered(self.numbers())))
        if self.is_whole:  # numbers would need the pack's offsets sorted
            return set(filter(self.pack.find, oids))
        return {oid for oid in oids if (n := self.number_of(oid)) is not None and self.marks[n]}

    def client_has(self, number: int) -> bool:
        """Returns whether the fetching client is known to already have the object in the pack entry
        `number`, which the fetch does not send. It consults only the pack's table of changes.
        """
        if self.changes is None or not self.common:
            return False
        first = self.changes.first(number)
        if first != NOTHING and self.common[first]:
            return True
        return number in self.before or number in self.replaced


Place = tuple[PackPart, int]  # a selected entry, by its number


class Selection:
    """The set of objects that a fetch will send, as entries of stored packs, together with the
    objects that the client is known to have.

    Attributes:
        parts: by pack, in the order of writing.
        known: objects that the client has unless they are sent. Only those that a walk has seen.
        earlier: maps an object to a good base for a new delta, usually its previous version.
        is_clone: the client has nothing yet.
        is_shallow: its history is cut off somewhere, now or after this fetch.
        exceeds_wants: visible refs reach all selected objects, but the wants do not.
    """

    def __init__(self, objects: PackSet, parts: Sequence[PackPart] = ()) -> None:
        """Starts with `parts`, and removes the repeated objects from all but the largest."""
        self.objects = objects
        self.parts = {part.pack: part for part in parts}
        self.known: set[bytes] = set()
        self.earlier: dict[bytes, bytes] = {}
        self.is_clone = True
        self.is_shallow = False
        self.exceeds_wants = False
        self._lookups_left = _LOOKUPS_PER_OBJECT * len(self)
        self._tabled = [part for part in parts if part.before]
        # Its ids are not listed, because most fetches hardly need them.
        self._largest = max(parts, key=lambda part: (part.is_base, part.count), default=None)
        self._listed: dict[bytes, Place] = {}
        for part in reversed(parts):
            if part is not self._largest:
                numbers = list(part.numbers())
                places = zip(repeat(part), numbers)
                listed = dict(zip(part.pack.oids_numbered(numbers), places, strict=True))
                self.remove(listed.keys() & self._listed.keys())
                self._listed.update(listed)
        if self._largest:
            self.remove(self._largest.among(self._listed.keys()))

    def __len__(self) -> int:
        return sum(part.count for part in self.parts.values())

    def place_of(self, oid: bytes, not_in: PackPart | None = None) -> Place | None:
        """Returns the stored pack and entry number from which the fetch sends an object; None if it
        is not sent. `not_in` is a part that is known to lack the object, which may save a lookup.
        """
        place, part = self._listed.get(oid), self._largest
        if place or not part or part is not_in or (number := part.number_of(oid)) is None:
            return place
        return (part, number) if part.marks[number] else None

    def among(self, oids: Set[bytes]) -> set[bytes]:
        """Returns those of `oids` that the fetch sends."""
        listed = self._listed.keys() & oids
        return listed.union(self._largest.among(oids)) if self._largest else listed

    def add(self, oids: Iterable[bytes]) -> None:
        """Adds objects, by id, to those that the fetch sends. Raises DamagedPack if one is missing.

        It prefers the earliest part: a later pack may have the object whole, as the base that
        completed a thin pack.
        """
        left = set(oids)
        left -= self.among(left)
        for pack in dict.fromkeys([*self.parts, *self.objects.packs]) if left else ():
            if entries := find_all(pack, left):
                part = self.parts.get(pack) or self.parts.setdefault(pack, PackPart(pack))
                found = {oid: pack.number_at(offset) for offset, oid in entries}
                self.put(part, found)
                left.difference_update(found)
                if not left:
                    return
        if left:
            raise DamagedPack(f"object {min(left).hex()} is in no pack of its repository")

    def put(self, part: PackPart, numbers: dict[bytes, int]) -> None:
        """Selects entries of one stored pack for the fetch, given as entry numbers by object id.
        The objects must not be selected yet.
        """
        part.mark(numbers.values())
        self._lookups_left += _LOOKUPS_PER_OBJECT * len(numbers)
        self._listed.update(zip(numbers, zip(repeat(part), numbers.values()), strict=True))

    def remove(self, oids: Iterable[bytes]) -> None:
        """Removes objects from those that the fetch sends."""
        for oid in oids:
            if place := self._listed.pop(oid, None) or self.place_of(oid):
                place[0].mark(place[1:], False)

    def sort(self) -> None:
        """Sorts the stored packs into the order in which their entries are sent. Their `age` is
        renumbered from 1.
        """
        parts = sorted(self.parts.values(), key=lambda part: (not part.is_base, part.age))
        self.parts = {part.pack: part for part in parts}
        for age, part in enumerate(parts, 1):
            part.age = age

    def client_has(self, oid: bytes) -> bool:
        """Returns whether the client is known to have an object that is not sent."""
        return oid in self.known or any(
            (number := part.number_of(oid)) is not None and part.client_has(number)
            for part in self._tabled
        )

    def earlier_versions(self, place: Place) -> Iterator[tuple[bytes, Place | None, int]]:
        """Yields candidate delta bases for an object that a fetch sends: older versions at its path
        that precede it in the outgoing pack, and last a version that is not sent. Each comes with
        its place, and with how many versions earlier it is.
        """
        own, own_number = part, number = place
        seen: set[bytes] = set()
        for steps in range(1, _STEPS_MAX + 1):
            if (before := part.before.get(number, NOTHING)) != NOTHING:
                if part.marks[before] and (part.age, before) > (own.age, own_number):
                    number = before
                    continue
                oid = part.pack.oid_numbered(before)
            else:
                oid = self.earlier.get(part.pack.oid_numbered(number), b"")
            self._lookups_left -= 1
            if not oid or oid in seen or (seen and self._lookups_left < 0):
                return
            seen.add(oid)
            found = self.place_of(oid)
            if found is None:
                yield oid, None, steps
                return
            part, number = found
            if (part.age, number) < (own.age, own_number):
                yield oid, found, steps

"""Step 3 of the pack builder: encodes the objects of an outgoing pack that cannot or should not be
copied as they are stored.

Those are the entries that `delta_plan.py` picks, and the deltas whose base is neither sent nor at
the client. Invariant: a new delta's base is already written or at the client, so no cycle can form.
"""

import zlib
from collections.abc import Callable

from quorepo.storage.git.builder.delta_plan import FIRST_FLIGHT_BYTES, probes_for
from quorepo.storage.git.builder.pack_output import AT_CLIENT, PackOutput
from quorepo.storage.git.builder.selection import Place, Selection
from quorepo.storage.git.objects.deltas import (
    DELTA_ENTRY_BYTES_MIN,
    DELTA_OBJECT_BYTES_MAX,
    make_delta,
    may_be_similar,
)
from quorepo.storage.git.objects.pack_entries import encode_header
from quorepo.storage.git.tables.pack_changes import NOTHING

_COMPRESSION_LEVEL = 3  # level 6 takes three times as long, for 5 % fewer bytes
_SMALL_DELTA_LEVEL = 6
_SMALL_DELTA_BYTES_MAX = 4096  # compressing a larger one is most of its cost
_DEPTH_MAX = 50  # git's pack.depth: longer chains are slow to read at the client

_Base = tuple[bytes, int]  # an id, and its offset in the outgoing pack or AT_CLIENT


class Encoder:
    """Encodes objects as new deltas or whole entries for the outgoing pack `out`. `count` is the
    number of entries that it has encoded.
    """

    def __init__(
        self, selection: Selection, out: PackOutput, position_of: Callable[[Place], int | None]
    ) -> None:
        """`position_of` returns an entry's offset in the outgoing pack; None if it is not written
        yet.
        """
        self.count = 0
        self._selection = selection
        self._objects = selection.objects
        self._out = out
        self._position_of = position_of
        self._substitutes: dict[Place, int] = {}  # for an unsent base, a written delta of it

    def shrink(self, place: Place, stored_bytes: int) -> bytes | None:
        """Tries to make an object smaller for a fetch by encoding it as a delta against an earlier
        version at its path; returns None unless that takes less than `stored_bytes`.
        """
        if not (base := self._earlier(place)):
            return None
        try:
            return self._delta(*self._read(place), base, stored_bytes)
        except MemoryError:  # a small worker can still copy the stored entry
            return None

    def encode(self, place: Place) -> bytes:
        """Encodes an object whose stored delta base can't be used: as a new delta if possible, and
        otherwise whole.
        """
        kind, content = self._read(place)
        if DELTA_ENTRY_BYTES_MIN <= len(content) <= DELTA_OBJECT_BYTES_MAX:
            base = self._relative(place)
            if self._out.position + len(content) <= FIRST_FLIGHT_BYTES:
                base = None
            elif not (base and self._selection.is_clone):  # there, `earlier` may be a guess
                base = self._earlier(place) or base
            try:
                if base and (entry := self._delta(kind, content, base, None)):
                    return entry
            except MemoryError:
                pass  # the whole object needs no base in memory
        self.count += 1
        return encode_header(kind, len(content)) + zlib.compress(content, _COMPRESSION_LEVEL)

    def _read(self, place: Place) -> tuple[int, bytes]:
        pack = place[0].pack
        return self._objects.get_at(pack, pack.entry_table().offsets[place[1]])

    def _position_as_base(self, place: Place) -> int | None:
        """Returns an entry's position; None if it is not written yet, or its chain is too long."""
        position = self._position_of(place)
        if position is None or self._out.depths.get(position, 0) >= _DEPTH_MAX:
            return None
        return position

    def _earlier(self, place: Place) -> _Base | None:
        """Finds the nearest earlier version that can be a base."""
        for oid, sent, _ in self._selection.earlier_versions(place):
            if sent is None:
                is_usable = self._out.form.is_thin and self._selection.client_has(oid)
                return (oid, AT_CLIENT) if is_usable else None
            position = self._position_as_base(sent)
            if position is not None:
                return oid, position
        return None

    def _relative(self, place: Place) -> _Base | None:
        """Follows an entry's stored bases to one that is written, or that a written entry also
        descends from. Such entries are similar, even if no path is known for them."""
        part, number = place
        base = part.bases[number]
        for _ in range(_DEPTH_MAX):
            found = base if part.marks[base] else self._substitutes.get((part, base))
            self._substitutes[part, base] = number
            if found is not None:
                position = self._position_as_base((part, found))
                if position is not None:
                    return part.pack.oid_numbered(found), position
            if (base := part.bases[base]) == NOTHING:
                break
        return None

    def _delta(
        self, kind: int, content: bytes, base: _Base, stored_bytes: int | None
    ) -> bytes | None:
        """Returns the entry of a delta against `base`; None if that saves too little."""
        pack, offset = self._objects.located(base[0])
        if self._objects.size_at(pack, offset) > DELTA_OBJECT_BYTES_MAX:
            return None
        base_kind, base_content = self._objects.get_at(pack, offset)
        if base_kind != kind or not may_be_similar(base_content, content):
            return None
        is_thorough = self._selection.is_clone and self._selection.is_shallow
        delta = make_delta(base_content, content, probes_for(len(content), is_thorough=is_thorough))
        is_small = len(delta) <= _SMALL_DELTA_BYTES_MAX
        if stored_bytes and not is_small and len(delta) > len(content) // 3:
            return None
        compressed = zlib.compress(delta, _SMALL_DELTA_LEVEL if is_small else _COMPRESSION_LEVEL)
        if len(compressed) + len(base[0]) >= (stored_bytes or len(content) // 2):
            return None
        self.count += 1
        type_num, reference = self._out.reference(*base)
        return encode_header(type_num, len(delta)) + reference + compressed

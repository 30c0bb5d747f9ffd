"""Writes the objects that were selected for a fetch as a pack (gitformat-pack(5)).

`copier.py` copies the parts in turn. This module writes the entries that it leaves: a delta gets
another reference to its base if that is sent or at the client, and `encoder.py` makes the rest.

Invariant: a base that is sent precedes its deltas, and they name it by offset if the client reads
`ofs-delta`. isomorphic-git silently drops a delta that precedes its base, and gitoxide before July
2026 looks for the base of a REF_DELTA only among the client's objects.
"""

import struct
from collections.abc import Callable
from typing import BinaryIO

from quorepo.storage.git.builder.copier import Copier
from quorepo.storage.git.builder.delta_plan import plan_deltas
from quorepo.storage.git.builder.encoder import Encoder
from quorepo.storage.git.builder.pack_output import AT_CLIENT, PackOptions, PackOutput
from quorepo.storage.git.builder.pack_result import PackResult
from quorepo.storage.git.builder.selection import PackPart, Place, Selection
from quorepo.storage.git.objects.pack_entries import with_base
from quorepo.storage.git.tables.pack_changes import NOTHING

_CHECKED_ENTRIES_MAX = 256  # of one stored pack; each takes about a microsecond
_CHECKED_BYTES_MAX = 1 << 18  # `PackOutput` refers to longer ranges, and they are read later
_HEAD_BYTES = 4096  # of a stored entry, far more than its header; `PackOutput.copy` takes the rest


def write_pack(
    file: BinaryIO,
    selection: Selection,
    form: PackOptions,
    written: Callable[[int, int], None] = lambda done, total: None,
) -> PackResult:
    """Writes `selection` as a pack. After each megabyte, `written` gets the number of objects that
    are written, and their total."""
    return _PackWriter(file, selection, form, written).write()


def _is_small(part: PackPart) -> bool:
    """Whether a part is cheap to check. Such a part is always copied, and never referred to."""
    if part.count > _CHECKED_ENTRIES_MAX:
        return False
    offsets, ends, _, _ = part.pack.entry_table()
    return sum(ends[number] - offsets[number] for number in part.numbers()) <= _CHECKED_BYTES_MAX


def _check_large(part: PackPart) -> None:
    """Raises DamagedPack unless the stored bytes of a part are intact.

    The hash of a whole file takes half as long as its entries' checksums. It also covers the header
    and the trailer, which are sent as they are stored if the response is that pack.
    """
    if 2 * part.count < len(part.marks):
        part.pack.check_entries(part.numbers())
    elif not part.pack.is_sound():
        raise part.pack.damaged(0, "the pack or its index does not match its hash")


class _PackWriter:
    def __init__(
        self,
        file: BinaryIO,
        selection: Selection,
        form: PackOptions,
        written: Callable[[int, int], None],
    ) -> None:
        # This does not refer to the writer: a cycle would keep the selection in memory.
        def position_of(place: Place) -> int | None:
            return copiers[place[0]].position_of(place[1])

        selection.sort()
        self._selection = selection
        self._form = form
        self._out = PackOutput(file, selection.objects.object_format, form, len(selection), written)
        self._copiers = copiers = {
            part: Copier(part, self._out) for part in selection.parts.values()
        }
        self._position_of = position_of
        self._encoder = Encoder(selection, self._out, position_of)
        self._planned = plan_deltas(selection, form.is_thin)

    def write(self) -> PackResult:
        unchecked = []
        for part in self._copiers:
            # Only fetches are checked later. A bundle, for example, may be stored unread for years.
            if not self._form.by_reference or _is_small(part):
                part.pack.check_entries(part.numbers())
            elif self._form.checks_all:
                _check_large(part)
            else:
                unchecked.append(part.pack)

        self._out.emit(b"PACK" + struct.pack(">LL", 2, self._out.total))
        for part, number in self._planned:
            self._copiers[part].skipped[number] = None
        for part, copier in self._copiers.items():
            for number in copier.copy():
                if copier.skipped.get(number) is None:  # else it was needed earlier, as a base
                    self._write_with_bases((part, number))
        return self._out.finish(self._encoder.count, tuple(unchecked))

    def _write_with_bases(self, place: Place) -> None:
        """Writes an entry, after the chain of its bases that are sent but not written yet.

        Such a chain leads into a later part, or to the end of a completed thin pack.
        """
        waiting: dict[Place, None] = {}
        while True:
            position = self._out.position
            base = self._try_write(place, waiting)
            if base is not None:
                waiting[place] = None
                place = base
                continue
            self._copiers[place[0]].skipped[place[1]] = position
            if not waiting:
                return
            place, _ = waiting.popitem()

    def _try_write(self, place: Place, waiting: dict[Place, None]) -> Place | None:
        """Writes an entry, or else returns the base that must be written first."""
        part, number = place
        pack, selection = part.pack, self._selection
        offsets, ends, _, _ = pack.entry_table()
        start, end = offsets[number], ends[number]

        if place in self._planned:
            self._planned.remove(place)
            if entry := self._encoder.shrink(place, end - start):
                self._out.emit(entry)
                return None

        base = part.bases[number]
        if base == NOTHING:
            self._out.copy(pack, start, end, may_refer=part.may_refer)
            return None

        oid = pack.oid_numbered(base)
        sent = (part, base) if part.marks[base] else selection.place_of(oid, part)
        position = None
        if not sent:
            if self._form.is_thin and (part.client_has(base) or selection.client_has(oid)):
                position = AT_CLIENT
        elif sent not in waiting:  # else two packs have two objects as deltas of each other
            position = self._position_of(sent)
            if position is None:
                return sent

        if position is None:
            self._out.emit(self._encoder.encode(place))
            return None

        head = pack.slice(start, min(end, start + _HEAD_BYTES))
        self._out.emit(with_base(head, *self._out.reference(oid, position), len(oid)))
        if end - start > _HEAD_BYTES:
            self._out.copy(pack, start + _HEAD_BYTES, end, may_refer=part.may_refer)
        return None

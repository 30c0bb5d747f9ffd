"""Chooses the objects of a fetch that get new deltas instead of their stored form.

A delta costs several times as much CPU as sending the stored bytes, so a fetch spends an effort in
proportion to the size of its answer, on its largest entries first. Only a large file that hardly
changed in size is always tried. The effort is estimated from sizes, never measured, so the same
packs give the same answer. Must not know how an entry is written.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import Final

from quorepo.storage.git.builder.pack_part import RangePart
from quorepo.storage.git.builder.tree_changes import Selection
from quorepo.storage.git.objects.deltas import (
    DELTA_ENTRY_BYTES_MIN,
    DELTA_OBJECT_BYTES_MAX,
    LARGE_ENTRY_BYTES_MIN,
    POOR_DELTA_BYTES_MIN,
)
from quorepo.storage.git.tables.pack_changes import NOTHING
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile

# Work is counted in inflated bytes, about 5 ns each. Other steps cost as much as so many bytes.
_COPY_WORK: Final = 700  # for each object of the answer
_LOOK_WORK: Final = 10_000  # to find an earlier version and both sizes
_DELTA_WORK: Final = 30_000
_STEP_WORK: Final = 4_000  # to apply a stored delta, without copying the content
_COPIED_BYTES_PER_WORK: Final = 24
_PROBE_WORK: Final = 3_000
_GROWTH_WORK: Final = 8  # for each new byte, which must be compressed
_PROBES_PER_STEP: Final = 10
_GROWTH_PER_PROBE: Final = 40

_BUDGET_FREE: Final = 250_000
_BUDGET_PER_STORED_BYTE: Final = 3
_BUDGET_LEVEL: Final = 2_000_000  # above it the budget grows slowly: distant versions share less
_SHALLOW_FACTOR: Final = 6  # git's server has no bitmaps for these, and searches for deltas too
_LOOKS_PART: Final = 4  # of the budget
# A large file may compress a thousand times, so even those that are always tried have a budget.
_LARGE_BUDGET_FREE: Final = 128 << 20
_LARGE_BUDGET_PER_STORED_BYTE: Final = 64
_SMALL_CHANGE_PART: Final = 32  # of the stored bytes
_GROWTH_PART_MAX: Final = 4  # of the size; a file that changed more is sent as it is stored
_STEPS_MAX: Final = 1000
_PROBES_MIN: Final = 32
_BYTES_PER_PROBE: Final = 1024

Places = Mapping[PackFile, list[tuple[int, bytes]]]  # offsets and ids, by pack
# An entry that is stored whole or as a poor delta: its bytes, offset and pack, and its range.
_Candidate = tuple[int, int, PackFile, RangePart | None]


def probes_for(size: int) -> int:
    """Returns how many places a fetch may look up to make the delta of an object of this size."""
    return _PROBES_MIN + size // _BYTES_PER_PROBE


def plan_deltas(objects: PackSet, selection: Selection, places: Places, thin: bool) -> set[bytes]:
    """Returns the objects for which a fetch tries a new delta: of the selection's ranges, and of
    the chosen objects at `places`. With `thin`, a base may be at the client."""
    by_size = sorted(_candidates(selection, places), key=itemgetter(0), reverse=True)
    stored_bytes = sum(map(itemgetter(0), by_size))
    earned = min(_BUDGET_PER_STORED_BYTE * stored_bytes, _BUDGET_LEVEL + stored_bytes // 2)
    if selection.is_shallow:
        earned *= _SHALLOW_FACTOR
    budget = _BUDGET_FREE + earned - _COPY_WORK * len(selection)
    large_budget = _LARGE_BUDGET_FREE + _LARGE_BUDGET_PER_STORED_BYTE * stored_bytes
    looks = budget // _LOOKS_PART // _LOOK_WORK
    planned = set()
    others: list[tuple[float, int, bytes]] = []
    for place, candidate in enumerate(by_size):
        entry_bytes, offset, pack, _ = candidate
        is_large = entry_bytes >= LARGE_ENTRY_BYTES_MIN
        if place >= looks and not is_large:
            break
        budget -= _LOOK_WORK
        oid = pack.oid_at(offset)
        base, steps = _expected_base(selection, oid, candidate)
        if not steps or not (thin or base in selection):
            continue
        header = pack.header(offset)
        if base == (header.base_oid or (header.base_offset and pack.oid_at(header.base_offset))):
            continue  # the stored delta is the one that would be made
        size = objects.size_at(pack, offset)
        base_size = objects.object_size(base)
        growth = abs(size - base_size)
        if max(size, base_size) > DELTA_OBJECT_BYTES_MAX or growth > size // _GROWTH_PART_MAX:
            continue
        work = _work(size, steps, growth)
        is_small_change = is_large and growth <= entry_bytes // _SMALL_CHANGE_PART
        if is_small_change and work <= large_budget:
            planned.add(oid)
            large_budget -= work
        else:
            others.append((work / entry_bytes, work, oid))
    for _, work, oid in sorted(others):
        if work <= budget:
            planned.add(oid)
            budget -= work
    return planned


def _candidates(selection: Selection, places: Places) -> Iterator[_Candidate]:
    for part in selection.ranges:
        offsets, bases = part.changes.offsets, part.changes.bases
        for number in part.at_least(DELTA_ENTRY_BYTES_MIN):
            size = offsets[number + 1] - offsets[number]
            if bases[number] == NOTHING or size >= POOR_DELTA_BYTES_MIN:
                yield size, offsets[number], part.pack, part
    for pack, entries in places.items():
        for offset, oid in entries:
            if oid not in selection.earlier or selection.chosen[oid]:
                continue
            size = pack.end_of(offset) - offset
            if size >= (DELTA_ENTRY_BYTES_MIN if pack.whole_type(offset) else POOR_DELTA_BYTES_MIN):
                yield size, offset, pack, None


def _expected_base(selection: Selection, oid: bytes, candidate: _Candidate) -> tuple[bytes, int]:
    """Returns the version that the writer will take as the base, and how many versions earlier it
    is; 0 if there is none. That is the first one which is not sent, or is written earlier."""
    _, offset, pack, part = candidate
    later = selection.ranges[selection.ranges.index(part) + 1 :] if part is not None else []
    base, steps = oid, 0
    while steps < _STEPS_MAX:
        earlier, more = selection.earlier_than(base)
        if earlier is None or earlier == oid:
            break
        base = earlier
        steps += more
        is_here = base in (selection.chosen if part is None else part)
        follows_here = is_here and (pack.find(base) or 0) > offset
        if not follows_here and not any(base in other for other in later):
            return base, steps
    return oid, 0


def _work(size: int, steps: int, growth: int) -> int:
    """Estimates the work of a delta against a base that is so many versions earlier."""
    reading = size + steps * (_STEP_WORK + size // _COPIED_BYTES_PER_WORK)
    probes = min(probes_for(size), _PROBES_PER_STEP * steps + growth // _GROWTH_PER_PROBE)
    return _DELTA_WORK + reading + _PROBE_WORK * probes + _GROWTH_WORK * growth

"""Chooses the entries of an outgoing pack for which a new delta is computed, instead of copying
their stored form.

A delta costs several times as much CPU as sending the stored bytes, so a fetch spends an effort in
proportion to the size of its response, on its largest entries first. Only a large file that hardly
changed in size, or a file of an unmerged commit, is always tried. The effort is estimated from
sizes, so the same packs give the same response.
"""

from collections.abc import Iterator, Sequence
from itertools import repeat
from operator import itemgetter
from typing import Final

from quorepo.storage.git.builder.selection import PackPart, Place, Selection
from quorepo.storage.git.objects.deltas import (
    DELTA_ENTRY_BYTES_MIN,
    DELTA_OBJECT_BYTES_MAX,
    LARGE_ENTRY_BYTES_MIN,
    POOR_DELTA_BYTES_MIN,
)
from quorepo.storage.git.tables.pack_changes import NOTHING

# What fits into TCP's initial window (RFC 6928, ten segments) arrives no sooner if it is smaller.
FIRST_FLIGHT_BYTES: Final = 14_000

# Work is counted in inflated bytes, about 5 ns each. Other steps have a cost in the same unit.
_COPY_WORK: Final = 700  # for each object of the response
_LOOKUP_WORK: Final = 10_000  # to find an earlier version and both sizes
_DELTA_WORK: Final = 30_000
_STEP_WORK: Final = 4_000  # to apply a stored delta, without copying the content
_COPIED_BYTES_PER_WORK: Final = 24
_PROBE_WORK: Final = 3_000
_GROWTH_WORK: Final = 8  # for each new byte, which must be compressed
_PROBES_PER_STEP: Final = 10
_GROWTH_PER_PROBE: Final = 40

_BUDGET_FREE: Final = 250_000
_CLONE_BUDGET_FREE: Final = 16_000_000
_BUDGET_PER_STORED_BYTE: Final = 3
_BUDGET_LEVEL: Final = 2_000_000  # above it the budget grows slowly: distant versions share less
# A clone is cached for many clients. For a shallow fetch, git's server searches for deltas too.
_THOROUGH_FACTOR: Final = 6
_LOOKUPS_PART: Final = 4  # of the budget
# A large file may compress a thousand times, so even those that are always tried have a budget.
_LARGE_BUDGET_FREE: Final = 128 << 20
_LARGE_BUDGET_PER_STORED_BYTE: Final = 64
_COMMIT_OBJECTS_MAX: Final = 40  # in the pack of an API commit, which has its files whole
_SMALL_CHANGE_PART: Final = 32  # of the stored bytes
_GROWTH_PART_MAX: Final = 4  # of the size; a file that changed more is sent as it is stored
_PAIRED_GROWTH_PART_MAX: Final = 8
_PROBES_MIN: Final = 32
_BYTES_PER_PROBE: Final = 1024


def probes_for(size: int, *, is_thorough: bool = False) -> int:
    """Returns the maximum number of match lookups that the delta encoder may make for an object of
    `size` bytes, which bounds the CPU time of a fetch.
    """
    return _PROBES_MIN + size * (_THOROUGH_FACTOR if is_thorough else 1) // _BYTES_PER_PROBE


def plan_deltas(selection: Selection, thin: bool) -> set[Place]:
    """Chooses the objects of a fetch for which to try a new delta instead of copying the stored
    pack entry. With `thin`, a base may be at the client. The selection must be sorted.
    """
    by_size = sorted(set(_candidates(selection)), key=itemgetter(0, 1, 2), reverse=True)
    stored_bytes = sum(map(itemgetter(0), by_size))
    answer_bytes = stored_bytes + DELTA_ENTRY_BYTES_MIN * len(selection)  # roughly
    if min(answer_bytes, sum(pack.pack_bytes for pack in selection.parts)) <= FIRST_FLIGHT_BYTES:
        return set()

    budget = _budget(selection, stored_bytes)
    large_budget = _LARGE_BUDGET_FREE + _LARGE_BUDGET_PER_STORED_BYTE * stored_bytes
    lookups = budget // _LOOKUPS_PART // _LOOKUP_WORK

    planned = set()
    others: list[tuple[float, int, Place]] = []
    for index, (entry_bytes, _, number, part) in enumerate(by_size):
        is_large = entry_bytes >= LARGE_ENTRY_BYTES_MIN
        is_unmerged = len(part.marks) <= _COMMIT_OBJECTS_MAX
        if index >= lookups and not (is_large or is_unmerged):
            continue

        place = part, number
        budget -= _LOOKUP_WORK
        estimate = _estimate(selection, place, thin)
        if estimate is None:
            continue

        work, growth = estimate
        is_small_change = is_large and growth <= entry_bytes // _SMALL_CHANGE_PART
        if (is_small_change or is_unmerged) and work <= large_budget:
            planned.add(place)
            large_budget -= work
        else:
            others.append((work / entry_bytes, work, place))

    # The rest of the budget goes to the entries with the least work for each stored byte.
    for _, work, place in sorted(others, key=itemgetter(0)):
        if work <= budget:
            planned.add(place)
            budget -= work
    return planned


def _budget(selection: Selection, stored_bytes: int) -> int:
    """Returns the work that a fetch may spend on candidates of this total size. It is negative if
    copying the entries already takes more.
    """
    earned = min(_BUDGET_PER_STORED_BYTE * stored_bytes, _BUDGET_LEVEL + stored_bytes // 2)
    if selection.is_shallow or selection.is_clone:
        earned *= _THOROUGH_FACTOR
    free = _CLONE_BUDGET_FREE if selection.is_clone else _BUDGET_FREE
    return free + earned - _COPY_WORK * len(selection)


def _estimate(selection: Selection, place: Place, thin: bool) -> tuple[int, int] | None:
    """Returns the work of a delta against an entry's nearest earlier version, and the difference of
    their sizes. Returns None if that delta is impossible or not worth trying."""
    earlier = next(selection.earlier_versions(place), None)
    if earlier is None:
        return None
    base, sent, steps = earlier
    if not (thin or sent):
        return None

    part, number = place
    pack = part.pack
    stored_base = part.bases[number]
    if stored_base != NOTHING and base == pack.oid_numbered(stored_base):
        return None  # the stored delta is the one that would be made

    size = selection.objects.size_at(pack, pack.entry_table().offsets[number])
    base_size = selection.objects.object_size(base)
    growth = abs(size - base_size)
    if max(size, base_size) > DELTA_OBJECT_BYTES_MAX or growth > size // _GROWTH_PART_MAX:
        return None
    return _work(size, steps, growth), growth


def pair_by_size(selection: Selection, blobs: Sequence[bytes]) -> None:
    """Guesses delta bases by similar size, for blobs that the client requested by id and that
    therefore have no paths. A partial clone that shows a commit asks for two versions of each file.
    """
    places = {place: oid for oid in blobs if (place := selection.place_of(oid))}
    selection.sort()
    written: dict[int, bytes] = {}  # by size
    for place in sorted(places, key=lambda place: (place[0].age, place[1])):
        size = selection.objects.object_size(oid := places[place])
        distance, nearest = min(((abs(one - size), one) for one in written), default=(size, 0))
        if distance < size // _PAIRED_GROWTH_PART_MAX:
            selection.earlier.setdefault(oid, written[nearest])
        written[size] = oid


def _candidates(selection: Selection) -> Iterator[tuple[int, int, int, PackPart]]:
    """Yields (bytes, age, number, part) of the entries that are stored whole or as poor deltas."""
    places = list(filter(None, map(selection.place_of, selection.earlier)))
    for part in selection.parts.values():
        if part.before:
            places += zip(repeat(part), part.at_least(DELTA_ENTRY_BYTES_MIN))
    for part, number in places:
        offsets, ends, _, _ = part.pack.entry_table()
        size = ends[number] - offsets[number]
        if size < DELTA_ENTRY_BYTES_MIN or part.is_base:
            continue
        if size >= POOR_DELTA_BYTES_MIN or part.bases[number] == NOTHING:
            yield size, part.age, number, part


def _work(size: int, steps: int, growth: int) -> int:
    """Estimates the work of a delta against a base that is the given number of versions earlier."""
    reading = size + steps * (_STEP_WORK + size // _COPIED_BYTES_PER_WORK)
    probes = min(probes_for(size), _PROBES_PER_STEP * steps + growth // _GROWTH_PER_PROBE)
    return _DELTA_WORK + reading + _PROBE_WORK * probes + _GROWTH_WORK * growth

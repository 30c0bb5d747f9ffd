"""Chooses the packs of a repository that are worth merging or pruning. It does no I/O.

The idea is git's `repack --geometric=2` (builtin/repack.c, split_pack_geometry): packs sorted by
size shall each have at least twice the objects of all smaller ones together. Then there are few of
them, and an object is copied only a logarithmic number of times in its life. Object counts decide,
as in git, but the bytes of one run are bounded: what does not fit stays as it is.

A merged pack is as young as the youngest of its objects, and a prune leaves young packs alone. Were
everything merged with what was pushed last, nothing in a busy repository would ever grow old. So
automatic runs merge packs of about the same age, unless there are too many of them even then.
"""

import math
import sys
import zlib
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

_FACTOR: Final = 2
_HISTORY_FACTOR: Final = 4
# Into so many parts the grace time is divided: an object may seem younger than it is by one.
_AGES: Final = 4
# Each pack takes 34 bytes of the command, two descriptors in a worker, and two renames in apply.
RUN_PACKS_MAX: Final = 1000
REPACK_BYTES_MIN: Final = 512 * 1024
# Times storage.packs_max. Without a bound, each fork of a fork would add to the packs.
INHERITED_FACTOR: Final = 2
# One in this many scans for dead objects is a walk. A walk costs up to thirty estimates.
TURNS_PER_WALK: Final = 60


class PackSize(NamedTuple):
    """The size and age of one pack, for choosing the packs to merge or prune."""

    digest: bytes
    object_count: int
    pack_bytes: int
    arrived_ms: int = 0  # log time at which its youngest object was pushed
    is_inherited: bool = False  # a fork got it from its source
    is_shared: bool = False  # another repository has it too
    base_bytes: int = 0  # the part of `pack_bytes` that is copies of delta bases

    @property
    def new_bytes(self) -> int:
        """The pack's size without the delta bases that the server appended to complete a thin
        pack.
        """
        return self.pack_bytes - self.base_bytes


Choose = Callable[[Sequence[PackSize]], Sequence[PackSize]]


class RewriteLimit(NamedTuple):
    """The most bytes and objects that one merge or prune of packs may rewrite."""

    pack_bytes: int
    object_count: int = sys.maxsize

    def holds(self, packs: Sequence[PackSize]) -> bool:
        """Returns whether the packs together fit within the bytes and the objects that one merge or
        prune may rewrite.
        """
        return (
            sum(pack.pack_bytes for pack in packs) <= self.pack_bytes
            and sum(pack.object_count for pack in packs) <= self.object_count
        )


# A short merge takes a few seconds to build or to check, and never waits for a longer run.
SHORT: Final = RewriteLimit(32 * 1024**2, 50_000)


def geometric(packs: Sequence[PackSize]) -> list[PackSize]:
    """Chooses the packs to merge so that the object counts of the resulting packs form a geometric
    progression, as `git repack --geometric` does; may choose none.
    """
    ordered = sorted(packs, key=lambda pack: (pack.object_count, pack.pack_bytes, pack.digest))
    split = len(ordered) - 1
    while split > 0:
        if ordered[split].object_count < _FACTOR * ordered[split - 1].object_count:
            break
        split -= 1
    if split <= 0:
        return []
    split += 1  # the larger one of the pair that breaks the progression is merged too
    total = sum(pack.object_count for pack in ordered[:split])
    while split < len(ordered) and ordered[split].object_count < _FACTOR * total:
        total += ordered[split].object_count
        split += 1
    return ordered[:split]


def geometric_minimal(packs: Sequence[PackSize], packs_max: int) -> list[PackSize]:
    """Chooses fewer packs to merge than `git repack --geometric` would: only enough small ones to
    bring the pack count down to a third of `packs_max`, plus the next ones of similar size.

    Every replica checks every copy of an object. Under steady pushes this makes half as many
    copies, because packs of about one size wait for each other instead of being merged in pairs.
    """
    chosen, staying = geometric(packs), max(1, packs_max // 3)
    if len(packs) <= 2 * staying:
        return chosen
    for split in range(len(packs) - staying + 1, len(chosen)):
        if chosen[split].object_count > _FACTOR * chosen[split - 1].object_count:
            return chosen[:split]
    return chosen


def without_dominant_packs(packs: Sequence[PackSize]) -> list[PackSize]:
    """Filters the packs chosen for a consolidation: drops the largest for as long as it has far
    more objects than all the others together.

    Every replica inflates and hashes each object of a merged pack. For many versions of a large
    file, that costs far more than their packed bytes suggest.
    """
    chosen = sorted(packs, key=lambda pack: pack.object_count)
    total = sum(pack.object_count for pack in chosen)
    while len(chosen) > 1:
        total -= chosen[-1].object_count
        if chosen[-1].object_count <= _HISTORY_FACTOR * total:
            break
        chosen.pop()
    return chosen


def within(packs: Sequence[PackSize], bound: RewriteLimit, choose: Choose) -> list[PackSize]:
    """Returns the packs that `choose` picks for one merge, reduced if necessary to fit the size
    limits in `bound`.

    Otherwise `choose` sees only the packs of up to half the bound, and the run takes the smallest
    of its choice. A larger pack might never find a partner of its size, and every run would copy
    it again with a few small packs. `without_large_shared_packs` applies too.
    """
    wanted = choose(packs)
    if not bound.holds(wanted):
        wanted = choose([pack for pack in packs if bound.holds([pack, pack])])
    chosen: list[PackSize] = []
    total_bytes = objects = 0
    for pack in smallest(wanted):
        total_bytes += pack.pack_bytes
        objects += pack.object_count
        if total_bytes > bound.pack_bytes or objects > bound.object_count:
            break
        chosen.append(pack)
    chosen = without_large_shared_packs(chosen)
    return chosen if len(chosen) > 1 else []


def own_packs(packs: Sequence[PackSize], packs_max: int) -> list[PackSize]:
    """Returns the packs that a repository added itself, without those that it inherited as a fork.

    If it inherited very many, the smallest of those are included.
    """
    inherited = sorted((pack for pack in packs if pack.is_inherited), key=_by_bytes)
    kept = set(inherited[-INHERITED_FACTOR * packs_max :])
    return [pack for pack in packs if pack not in kept]


def without_large_shared_packs(packs: Sequence[PackSize]) -> list[PackSize]:
    """Filters the packs chosen for a consolidation: drops each that is shared with forks and has
    over half of their total bytes or objects.

    Forks keep the packs that their source replaces. So the source copies an object only into a pack
    of twice the size, which bounds the copies by a logarithm, however many forks there are.
    """
    chosen = list(packs)
    while True:
        half = RewriteLimit(
            sum(pack.pack_bytes for pack in chosen) // _FACTOR,
            sum(pack.object_count for pack in chosen) // _FACTOR,
        )
        # A merge drops most delta bases, so they do not make its result twice as large.
        half_new_bytes = sum(pack.new_bytes for pack in chosen) // _FACTOR

        small = [
            pack
            for pack in chosen
            if not pack.is_shared or (half.holds([pack]) and pack.new_bytes <= half_new_bytes)
        ]
        if len(small) == len(chosen):
            return chosen
        chosen = small


def _by_bytes(pack: PackSize) -> tuple[int, bytes]:
    return pack.pack_bytes, pack.digest


def smallest(packs: Sequence[PackSize]) -> list[PackSize]:
    """Returns the smallest packs, up to the maximum number that one consolidation merges."""
    return sorted(packs, key=_by_bytes)[:RUN_PACKS_MAX]


def grouped_by_age(
    packs: Sequence[PackSize], log_time_ms: int, grace_ms: int
) -> list[list[PackSize]]:
    """Groups packs by age, the largest group first.

    Packs older than a prune's grace time form one group, and each quarter of that time forms
    another.
    """
    ages: dict[int, list[PackSize]] = {}
    step_ms = max(1, grace_ms // _AGES)
    for pack in packs:
        is_old = pack.arrived_ms < log_time_ms - grace_ms
        ages.setdefault(-1 if is_old else pack.arrived_ms // step_ms, []).append(pack)
    return [ages[age] for age in sorted(ages, key=lambda age: (-len(ages[age]), age))]


def across_ages(packs: Sequence[PackSize], log_time_ms: int, grace_ms: int) -> list[list[PackSize]]:
    """Returns alternative sets of packs to merge, the best first, for when merging only packs of
    similar age is not enough.

    The oldest group is left out until a prune can take it, and then joins the others. So under
    repeated merges, each object is in an old pack at some time within two grace times.
    """
    ages = sorted(grouped_by_age(packs, log_time_ms, grace_ms), key=lambda age: age[0].arrived_ms)
    if len(ages) < 2:
        return []

    oldest, *younger = ages
    if oldest[0].arrived_ms < log_time_ms - grace_ms or len(younger) == 1:
        return [list(packs)]
    return [[pack for age in younger for pack in age], list(packs)]


def most_unreachable(packs: Sequence[tuple[PackSize, int]], bytes_max: int) -> list[PackSize]:
    """Chooses the packs that a prune rewrites, given each pack's unreachable bytes. Packs with the
    largest dead part come first, up to `bytes_max` in total.
    """
    chosen: list[PackSize] = []
    total = 0
    for pack, _ in sorted(packs, key=lambda one: (-one[1] / max(1, one[0].pack_bytes), one[0])):
        if total + pack.pack_bytes <= bytes_max:
            total += pack.pack_bytes
            chosen.append(pack)
    return chosen


def turn_of(repository_id: str, time_s: float, interval_s: float) -> int:
    """Returns the sequence number of the period of `interval_s` seconds that contains `time_s`, for
    scheduling a repository's maintenance.

    Each repository's intervals have their own fixed offset, which spreads the work.
    """
    phase = zlib.crc32(repository_id.encode()) / 2**32
    return math.floor(time_s / interval_s - phase)


def turns_without_walk(created: int, covered: int) -> range:
    """Returns the range of a repository's numbered maintenance intervals (*turns*, see `turn_of`)
    until its next full reachability walk is due; in these, a prune may rely on a cheap estimate of
    the unreachable bytes.

    Walks fall due at fixed distances from the turn in which it was `created`, so all nodes agree on
    them without a record. None is due in the turns up to `covered`.
    """
    first = covered - (covered - created) % TURNS_PER_WALK
    next_walk = first + TURNS_PER_WALK
    if next_walk == created:  # a new repository needs no walk
        next_walk += TURNS_PER_WALK
    return range(first, next_walk)

"""Which packs are merged: few stay, an object is copied rarely, one run is bounded."""

import itertools
import random

from hypothesis import given
from hypothesis import strategies as st

from quorepo.storage.maintenance.maintenance_plan import (
    RUN_PACKS_MAX,
    PackSize,
    RewriteLimit,
    geometric,
    geometric_minimal,
    grouped_by_age,
    most_unreachable,
    turn_of,
    within,
)


def sizes(*counts: int) -> list[PackSize]:
    return [PackSize(b"%d" % n, count, count * 10) for n, count in enumerate(counts)]


def counts(packs: list[PackSize]) -> list[int]:
    return sorted(pack.object_count for pack in packs)


def test_geometric_progression_of_packs_is_not_merged() -> None:
    assert geometric(sizes()) == []
    assert geometric(sizes(5)) == []
    assert geometric(sizes(100, 40, 20, 3)) == []


def test_small_packs_are_merged_and_the_large_base_pack_is_kept() -> None:
    assert counts(geometric(sizes(1000, 3, 3, 3, 3))) == [3, 3, 3, 3]


def test_base_pack_under_twice_the_size_of_the_rest_is_merged_too() -> None:
    assert counts(geometric(sizes(10, 3, 3, 3))) == [3, 3, 3, 10]


@given(st.lists(st.integers(1, 1000), max_size=60))
def test_packs_after_a_merge_form_a_geometric_progression(all_counts: list[int]) -> None:
    packs = sizes(*all_counts)
    merged = geometric(packs)
    assert len(merged) != 1
    left = [p.object_count for p in packs if p not in merged]
    after = sorted(left + ([sum(counts(merged))] if merged else []))
    for smaller, larger in itertools.pairwise(after):
        assert larger >= 2 * smaller


@given(st.lists(st.integers(1, 5), min_size=200, max_size=200))
def test_write_amplification_of_many_pushes_is_bounded(pushes: list[int]) -> None:
    packs: list[PackSize] = []
    copied = 0
    for number, count in enumerate(pushes):
        packs.append(PackSize(b"%d" % number, count, count))
        if len(packs) > 20:
            merged = geometric(packs)
            total = sum(counts(merged))
            copied += total
            packs = [p for p in packs if p not in merged] + [PackSize(b"m%d" % number, total, 1)]
        assert len(packs) <= 21
    assert copied < 6 * sum(pushes)


def copies_of_an_object(choose, packs: list[PackSize]) -> float:
    """Under 20,000 small pushes, with a merge whenever there are over 50 packs."""
    chance = random.Random(1)
    pushes = [chance.randint(5, 100) for _ in range(20_000)]
    copied = 0
    for number, count in enumerate(pushes):
        packs.append(PackSize(b"p%d" % number, count, count))
        if len(packs) > 50:
            merged = set(choose(packs))
            total = sum(counts(merged))
            copied += total
            packs = [p for p in packs if p not in merged] + [PackSize(b"m%d" % number, total, 1)]
            assert len(packs) <= 30
    return copied / sum(pushes)


def test_merging_only_to_meet_the_pack_limit_copies_less_than_geometric_merging() -> None:
    def spare(packs):
        return geometric_minimal(packs, packs_max=50)

    usual = copies_of_an_object(geometric, [])
    assert copies_of_an_object(spare, []) < 0.6 * usual
    # Large packs take all places, so that each merge has to include the result of the last one.
    assert copies_of_an_object(spare, sizes(*(10**7 * 2**n for n in range(15)))) <= usual


@given(st.lists(st.integers(1, 100), max_size=30), st.integers(1, 5000))
def test_merge_run_stays_within_its_byte_limit(all_counts: list[int], bytes_max: int) -> None:
    chosen = within(sizes(*all_counts), RewriteLimit(bytes_max), list)
    assert len(chosen) != 1
    assert sum(pack.pack_bytes for pack in chosen) <= bytes_max


def test_one_run_takes_a_bounded_number_of_packs_and_objects() -> None:
    packs = sizes(*[3] * 5000)
    assert len(within(packs, RewriteLimit(1 << 40), geometric)) == RUN_PACKS_MAX
    assert len(within(packs, RewriteLimit(1 << 40, object_count=300), geometric)) == 100


def test_merges_of_small_packs_copy_little_even_beside_packs_too_large_to_merge() -> None:
    """The two large packs break the progression for ever, so it always names all packs."""
    packs, copied = sizes(9000, 9001), 0
    for number in range(5000):
        packs.append(PackSize(b"p%d" % number, 1, 10))
        if len(packs) > 20:
            merged = within(packs, RewriteLimit(100_000), geometric)
            total = sum(counts(merged))
            copied += total
            packs = [p for p in packs if p not in merged]
            packs.append(PackSize(b"m%d" % number, total, total * 10))
        assert len(packs) <= 20
    assert copied < 10 * 5000


HOUR_MS, GRACE_MS = 3_600_000, 14 * 24 * 3_600_000


def test_packs_of_a_busy_repository_still_age_enough_to_be_pruned() -> None:
    """A prune leaves young packs alone: merged with every new push, none would ever be old."""
    packs: list[PackSize] = []
    chance = random.Random(1)
    most = 0
    for hour in range(60 * 24):
        now_ms = hour * HOUR_MS
        packs.append(PackSize(b"%d" % hour, chance.randint(3, 30), 1, now_ms))
        if len(packs) > 50:
            ages = (geometric(age) for age in grouped_by_age(packs, now_ms, GRACE_MS))
            merged = next(found for found in ages if found)
            arrived_ms = max(pack.arrived_ms for pack in merged)
            total = sum(counts(merged))
            packs = [pack for pack in packs if pack not in merged]
            packs.append(PackSize(b"m%d" % hour, total, 1, arrived_ms))
        most = max(most, len(packs))
    assert most <= 51
    # Of 60 days, all but the grace time and at most a quarter of it are old enough.
    old = sum(pack.object_count for pack in packs if pack.arrived_ms < now_ms - GRACE_MS)
    assert old > sum(pack.object_count for pack in packs) * (60 - 14 * 5 / 4) / 60 * 0.95


@given(st.lists(st.integers(0, 30 * 24), max_size=40), st.integers(0, 10**9))
def test_grouping_by_age_keeps_every_pack(hours: list[int], grace_ms: int) -> None:
    packs = [PackSize(b"%d" % n, 1, 1, hour * HOUR_MS) for n, hour in enumerate(hours)]
    ages = grouped_by_age(packs, 30 * 24 * HOUR_MS, grace_ms)
    assert sorted(itertools.chain(*ages)) == sorted(packs)
    assert [len(age) for age in ages] == sorted(map(len, ages), reverse=True)
    for age in ages:
        times = [pack.arrived_ms for pack in age]
        is_old = min(times) < 30 * 24 * HOUR_MS - grace_ms
        assert is_old or max(times) - min(times) < max(1, grace_ms // 4)


def test_packs_with_the_largest_unreachable_share_are_rewritten_first() -> None:
    small, large, other = PackSize(b"s", 1, 10), PackSize(b"l", 1, 100), PackSize(b"o", 1, 50)
    dead = [(large, 60), (small, 9), (other, 10)]
    assert most_unreachable(dead, 1000) == [small, large, other]
    assert most_unreachable(dead, 100) == [small, other]
    assert most_unreachable(dead, 9) == []


@given(st.uuids(), st.floats(1e9, 2e9), st.floats(0.1, 1e6))
def test_each_repository_is_scheduled_once_per_interval(
    repository: object, time_s: float, interval_s: float
) -> None:
    name = str(repository)
    turn = turn_of(name, time_s, interval_s)
    assert turn_of(name, time_s + interval_s * 1.001, interval_s) in (turn + 1, turn + 2)
    assert turn_of(name, time_s + interval_s * 0.5, interval_s) in (turn, turn + 1)


def test_schedules_of_repositories_are_spread_over_the_interval() -> None:
    day = 86_400.0
    due = [
        sum(turn_of(f"{n}", hour * 3600.0 + 3600, day) > turn_of(f"{n}", hour * 3600.0, day)
            for n in range(2400))
        for hour in range(24)
    ]  # fmt: skip
    assert sum(due) == 2400
    assert max(due) < 200


def test_pack_merges_retain_little_duplicate_data_if_every_push_is_followed_by_a_fork() -> None:
    packs, pinned = [PackSize(b"template", 100, 20_000_000, is_shared=True)], 0
    for number in range(10_000):
        packs.append(PackSize(b"p%d" % number, 3, 1000, is_shared=True))
        if len(packs) > 50:
            merged = within(
                packs, RewriteLimit(1 << 40), lambda packs: geometric_minimal(packs, 50)
            )
            size = sum(pack.pack_bytes for pack in merged)
            pinned += size
            packs = [pack for pack in packs if pack not in merged]
            packs.append(PackSize(b"m%d" % number, sum(counts(merged)), size, is_shared=True))
            assert len(packs) <= 30
    assert pinned < 4 * 10_000 * 1000

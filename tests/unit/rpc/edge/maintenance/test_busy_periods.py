"""A short merge skips the search for deltas only if that costs little space, or a repack comes."""

import pytest

from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.cluster.state.rows import PackRow
from quorepo.rpc.edge.maintenance.busy_periods import leaves_search_to_repack

HOUR_MS, SMALL, LARGE = 3_600_000, 1000, 1_000_000


def packs(count, pack_bytes, apart_ms=0, **fields):
    usual = dict.fromkeys(PackRow._fields, 3) | {"pack_bytes": pack_bytes}
    return [PackRow(**usual | {"arrived_ms": n * apart_ms} | fields) for n in range(count)]


@pytest.mark.parametrize(
    ("chosen", "others", "copies"),
    [
        (packs(9, SMALL), [], False),
        (packs(9, LARGE), [], True),
        (packs(9, LARGE, HOUR_MS), [], False),
        (packs(9, SMALL, thin_object_count=2), [], True),
        (packs(9, SMALL, HOUR_MS, thin_object_count=2), [], False),
        (packs(9, SMALL), packs(1, LARGE), True),
        (packs(9, SMALL), packs(1, LARGE, arrived_ms=-HOUR_MS), False),
        (packs(9, SMALL), packs(1, LARGE, added_counter=INHERITED_COUNTER), False),
    ],
)
def test_pack_merge_leaves_delta_search_to_the_repack_after_a_burst_of_thin_or_big_packs(
    chosen, others, copies
):
    assert leaves_search_to_repack(chosen, [*others, *chosen]) == copies

"""Decides whether to postpone a repack's delta compression because a repository is receiving many
pushes.

A busy repository doubles in size again and again, and each time a repack would search the same
objects. One search after the last push does the same work once. Must not read a clock or the state.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.cluster.state.rows import PackRow
from quorepo.storage.maintenance.maintenance_plan import REPACK_BYTES_MIN

_WAIT_S_MAX: Final = 600.0
_GROWTH_BYTES_MAX: Final = 32 * 1024**2
_BURST_MS: Final = 600_000


class BusyPeriod(NamedTuple):
    """A repository's current burst of writes, which may postpone its repack: the time and its size
    at the first and the last change since it was last considered for one.
    """

    first_s: float  # by the monotonic clock
    first_bytes: int  # of its packs
    last_s: float
    last_bytes: int

    def postpones_repack(self, now_s: float, quiet_s: float) -> bool:
        """Returns whether to postpone a repack because the repository has changed within `quiet_s`,
        up to limits on the delay and on its growth.
        """
        return (
            now_s < self.last_s + quiet_s
            and now_s < self.first_s + _WAIT_S_MAX
            and self.last_bytes < self.first_bytes + _GROWTH_BYTES_MAX
        )


def leaves_search_to_repack(chosen: Sequence[PackRow], packs: Sequence[PackRow]) -> bool:
    """Returns whether an automatic merge of `chosen`, among a repository's `packs`, should only
    copy objects and leave the delta search to a later repack.

    It does if most of them came within minutes, and either of these holds:

    - They have deltas against earlier pushes, so a copy is about as small as a searched pack.
    - Those minutes brought enough bytes for a repack, which would repeat the search.
    """
    since_ms = max(pack.arrived_ms for pack in chosen) - _BURST_MS
    burst = [pack for pack in chosen if pack.arrived_ms > since_ms]
    if 2 * len(burst) <= len(chosen):
        return False

    thin_count = sum(pack.thin_object_count < pack.object_count for pack in burst)
    own = (pack for pack in packs if pack.added_counter != INHERITED_COUNTER)
    recent_bytes = sum(pack.pack_bytes for pack in own if pack.arrived_ms > since_ms)
    return 2 * thin_count > len(chosen) or recent_bytes >= REPACK_BYTES_MIN

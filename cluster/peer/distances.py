"""Estimates each voter's commit latency as the leader, from the round trips that the nodes have
measured.
"""

import math
from collections.abc import Collection, Mapping

RoundTrips = Mapping[tuple[str, str], float]  # milliseconds, by the measuring node and its peer


def majority_distances_ms(voters: Collection[str], trips: RoundTrips) -> dict[str, float]:
    """Returns the round trip that each voter would need for a commit; infinite if not known."""

    def between(one: str, other: str) -> float:
        both = (trips.get(pair, math.inf) for pair in ((one, other), (other, one)))
        return 0.0 if one == other else min(both)

    return {
        one: sorted(between(one, other) for other in voters)[len(voters) // 2] for one in voters
    }

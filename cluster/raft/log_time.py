"""The time that a leader stamps on entries: what a majority's clocks say.

Owns: the other replicas' clocks, as they told them, and the choice. Must not know what ends by log
time, which is the latest time of any entry so far (state/machine.py) and never goes back: one entry
with the time of a clock that is weeks ahead would end every retention, for ever.

An entry is committed once a majority stores it; its time is the latest one that the clocks of a
majority have reached. So neither a minority that is ahead moves log time, nor one that is behind
holds it. Every message tells its sender's clock, votes too: a leader knows a majority's from its
first entry on. Between messages the clocks go on with this replica's monotonic one.

A replica of a version that does not tell its clock is taken to agree with the leader, whose clock
alone was log time there.
"""

from __future__ import annotations

from collections.abc import Iterable

from quorepo.cluster.raft.engine import Engine, Node

__all__ = ["LogTime"]

# A clock that is off by no more is as good as the others, which were on their way for a while.
_AGREED_MS = 1000


class LogTime:
    """The part of a group that knows what time it is."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # Of each replica that was heard: its clock minus our monotonic one; None: it told none.
        self._clocks_ms: dict[Node, float | None] = {}

    def note_clock(self, node: Node, clock_ms: int) -> None:
        """`node` told its clock just now; 0: it did not."""
        self._clocks_ms[node] = clock_ms - 1000 * self._engine.now if clock_ms else None

    def _told_ms(self, nodes: Iterable[Node], own_ms: int) -> list[float]:
        """What this clock and those of `nodes`, which were heard, show now."""
        now_ms = 1000 * self._engine.now
        told = [self._clocks_ms[node] for node in nodes]
        return [own_ms, *(own_ms if clock is None else clock + now_ms for clock in told)]

    def entry_time_ms(self) -> int:
        """Unix time in ms for an entry that this leader appends now."""
        own_ms = self._engine.clock_ms()
        voters = self._engine.other_voters
        if not voters:
            return own_ms
        known = sorted(self._told_ms(voters & self._clocks_ms.keys(), own_ms), reverse=True)
        majority = (len(voters) + 1) // 2 + 1
        if majority <= len(known):
            agreed_ms = known[majority - 1]
        else:
            # Who elected it was heard, but is no voter any more. The slowest of all counts.
            agreed_ms = min(self._told_ms(self._clocks_ms, own_ms))
        return own_ms if abs(own_ms - agreed_ms) <= _AGREED_MS else int(agreed_ms)

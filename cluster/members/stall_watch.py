"""Measures how long this node's edge process and apply thread have been stalled.

It only measures; fitness.py assesses the figures.
"""

from collections.abc import Iterable, Sequence

from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import GroupStatus
from quorepo.storage.processes.ticks import next_tick

_TICK_MS = 500


class StallWatch:
    """Measures for how long the edge process has been silent, and apply has made no progress.

    It counts ticks instead of reading a clock, so that a pause of the whole machine is no stall.

    Runs in the core's event loop.
    """

    def __init__(self) -> None:
        self.edge_silent_ms = 0
        self._applied: dict[int, int] = {}  # by group, at the previous tick
        self.apply_wait_ms = 0

    async def run(self, host: RaftHost, groups: Sequence[int]) -> None:
        """Periodically updates for how long the edge process and the apply thread have been
        stalled, forever.
        """
        while True:
            await next_tick(_TICK_MS / 1000)
            self.tick(host.status(group) for group in groups)

    def note_edge(self) -> None:
        """Resets the time for which the edge process has been silent, because it has just reported
        to the core.
        """
        self.edge_silent_ms = 0

    def tick(self, groups: Iterable[GroupStatus]) -> None:
        """Adds one polling interval to the edge process's silence, and to the apply thread's stall
        if it has committed entries but made no progress.

        Entries that the log lacks, as during a copy, do not count.
        """
        self.edge_silent_ms += _TICK_MS

        is_waiting = False
        for one in groups:
            has_work = one.applied_index < min(one.commit_index, one.last_index)
            is_waiting |= has_work and one.applied_index == self._applied.get(one.group)
            self._applied[one.group] = one.applied_index
        self.apply_wait_ms = self.apply_wait_ms + _TICK_MS if is_waiting else 0

"""Uploads waiting files to the tier in the background, in the archiver of the storage group's
leader.
"""

import sqlite3
import time
from collections.abc import Iterator

from quorepo.cluster.backup.archiver.archiver_node import OwnNode
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import backlog_after, tier_of
from quorepo.cluster.tier.cached_disk import StoreFails, Stores
from quorepo.cluster.tier.storing import Batch, next_batch, store
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.failpoints import failpoint

_AGE_MS_MIN = 3_600_000  # by then a busy repository has merged most of its small packs
_POSTPONED_S = 10.0  # longer than the pause after a failure, so that the next files get a turn


class Uploader:
    """Uploads waiting packs and LFS files to the tier, one batch at a time.

    It is not thread-safe. It keeps no state that matters, so the process may be killed at any time.
    """

    def __init__(self, node: OwnNode, stores: Stores, layout: GroupLayout) -> None:
        self._node, self._stores, self._layout = node, stores, layout
        self.stored_ms = 0
        self.stuck: list[bytes] = []  # files that two attempts have left in the backlog
        self._postponed: dict[bytes, float] = {}  # when each failed file is tried again
        self._failure: StoreFails | None = None  # of the last attempt
        self._uncommitted: log_pb2.Stored | None = None  # a full or lost leader could not commit it

    @property
    def is_idle(self) -> bool:
        """Whether no upload to the tier is postponed, stuck, or still to be recorded in the log."""
        return not (self._uncommitted or self._postponed or self.stuck)

    def step(self, cluster_id: str, backlog_bytes_max: int) -> bool:
        """Uploads one batch to the tier, and returns whether there was one.

        Raises StoreFails, CoreUnavailable.
        """
        node, group = self._node, self._layout.group
        self._propose_stored()
        batch = node.read(group, lambda state: self._batch(state, backlog_bytes_max))
        if batch is None:
            if self._failure and self._postponed:
                raise self._failure.with_traceback(None)
            return False
        self._stores.check(batch.tier.tier_id, cluster_id)  # an outage postpones no file
        try:
            stored, self._failure = store(batch, self._stores, self._layout, cluster_id), None
        except StoreFails as failure:
            self._failure = failure
            self._postpone({file.digest for _, file in batch.files})
            raise
        left = {file.digest for _, file in batch.files}.difference(stored.names)
        again = left & self._postponed.keys()
        self.stuck = sorted(again.union(self.stuck).difference(stored.names))
        self._postpone(left)
        if stored.names or stored.unneeded:
            self._uncommitted = stored
            self._propose_stored()
        return True

    def _propose_stored(self) -> None:
        """Proposes the pending `Stored` command. After an expiry's Release it is refused, and the
        files stay in the backlog."""
        if self._uncommitted is not None:
            failpoint("tier.store.before_command")
            result = self._node.propose(
                self._layout.group, log_pb2.Command(stored=self._uncommitted)
            )
            self._uncommitted = None
            if result.tier.files:
                self.stored_ms = time.time_ns() // 1_000_000

    def _postpone(self, names: set[bytes]) -> None:
        self._postponed.update(dict.fromkeys(names, time.monotonic() + _POSTPONED_S))

    def _batch(self, state: sqlite3.Connection, backlog_bytes_max: int) -> Batch | None:
        if (tier := tier_of(state)) is None:
            return None
        now, waiting = time.monotonic(), {}

        def untried() -> Iterator[log_pb2.PackAddition]:
            for file in _due(state, is_urgent=2 * tier.new_bytes > backlog_bytes_max):
                if self._postponed.get(file.digest, now) > now:
                    waiting[file.digest] = self._postponed[file.digest]
                else:
                    yield file

        batch = next_batch(state, untried())
        if batch.files or batch.unneeded:
            return batch
        self._postponed = waiting  # the others have left the backlog
        self.stuck = [name for name in self.stuck if name in waiting]
        return None


def _due(state: sqlite3.Connection, *, is_urgent: bool) -> Iterator[log_pb2.PackAddition]:
    """Yields the backlog's files that are due, oldest first. Reads one row if none is due."""
    # A quiet log's time stands still.
    now_ms = max(load_position(state).log_time_ms, time.time_ns() // 1_000_000)
    page = backlog_after(state, limit=1)
    while page:
        for one in page:
            if one.is_new and not is_urgent and one.arrived_ms > now_ms - _AGE_MS_MIN:
                return
            yield one.file
        page = backlog_after(state, page[-1])

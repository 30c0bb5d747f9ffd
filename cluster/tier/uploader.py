"""Stores the backlog in the background, in the archiver of the storage group's leader."""

from __future__ import annotations

import logging
import sqlite3
import time
from collections.abc import Iterator
from typing import NoReturn

from quorepo.cluster.backup.archiver.archiver_node import CoreAway, OwnNode
from quorepo.cluster.state.machine import load_position
from quorepo.cluster.state.tier_lookups import Waiting, backlog_after, tier_of
from quorepo.cluster.tier.cached_disk import Stores
from quorepo.cluster.tier.storing import Batch, next_batch, store
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import QuorepoError
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_AGE_MS_MIN = 3_600_000  # by then a busy repository has merged most of its small packs
_LOOK_INTERVAL_S = 1.0
_RETRY_S_MAX = 15.0


class Uploader:
    """For one thread. It keeps no state that matters, so the process may be killed at any time."""

    def __init__(
        self, node: OwnNode, stores: Stores, layout: GroupLayout, backlog_bytes_max: int
    ) -> None:
        self._node, self._stores, self._layout = node, stores, layout
        self._backlog_bytes_max = backlog_bytes_max
        self._after: Waiting | None = None  # a file that no disk has must not hold the others up

    def run(self) -> NoReturn:
        pause_s = _LOOK_INTERVAL_S
        while True:
            time.sleep(pause_s)
            try:
                while self.step():
                    pass
                pause_s = _LOOK_INTERVAL_S
            except CoreAway as error:
                log.debug("the tier waits", extra=fields(error=str(error)))
            except Exception as error:  # a thread that ended would stop the tier unseen
                is_bug = not isinstance(error, QuorepoError | OSError)
                log.error("the tier fails", extra=fields(error=str(error)), exc_info=is_bug)
                pause_s = min(2 * pause_s, _RETRY_S_MAX)

    def step(self) -> bool:
        """Stores one batch. Returns whether more may be due."""
        node, group = self._node, self._layout.group
        cluster_id = node.cluster_if_leading(group)
        batch = node.read(group, self._batch) if cluster_id else None
        if batch is None or not (batch.files or batch.unneeded):
            self._after = None
            return False
        stored = store(batch, self._stores, self._layout, cluster_id)
        if stored.names or stored.unneeded:
            node.propose(group, log_pb2.Command(stored=stored))
        return True

    def _batch(self, connection: sqlite3.Connection) -> Batch | None:
        if (tier := tier_of(connection)) is None:
            return None
        is_urgent = 2 * tier.new_bytes > self._backlog_bytes_max
        # A quiet log's time stands still.
        now_ms = max(load_position(connection).log_time_ms, time.time_ns() // 1_000_000)

        def due() -> Iterator[log_pb2.PackAddition]:
            for one in backlog_after(connection, self._after):
                if one.is_new and not is_urgent and one.arrived_ms > now_ms - _AGE_MS_MIN:
                    return
                self._after = one
                yield one.file

        return next_batch(connection, due())

"""Keeps a node from acknowledging writes once another cluster has taken its archive over.

A daemon thread asks the archive, so a store that hangs delays neither the event loop nor a stop.
cluster/backup/archive/succession.py is the other side of the lease. Must not import the store's
library.
"""

import asyncio
import dataclasses
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from quorepo.cluster.backup.fence_record import FenceRecord, superseded_error
from quorepo.internal.v1 import core_pb2
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 2.0
_FIRST_ANSWER_S = 3.0
_FIRST_LEASE_S = 10.0  # in a new cluster, the archiver must first claim the timeline
_FIRST_INTERVAL_S = 0.2
_POLL_S = 0.02


def _boot_time_s() -> float:
    """Reads a clock that also runs during a suspend, which Linux's monotonic clock does not."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


@dataclasses.dataclass(frozen=True, slots=True)
class FenceSettings:
    """Configures how a node checks whether another cluster has taken over.

    `ask` is the `TakeoverCheck` that reads the backup archive; None if the node has no archive.
    """

    ask: Callable[[FenceRecord], FenceRecord] | None = None
    lease_s: float = 0.0


class Fence:
    """Blocks a node's writes once another cluster has taken over.

    If a lease is configured, it also blocks writes whenever the backup archive has not confirmed
    within the last `lease_s` seconds that there was no takeover.
    """

    def __init__(
        self,
        data_dir: Path,
        fence_record: FenceRecord,
        settings: FenceSettings,
        clock: Callable[[], float] = _boot_time_s,
    ) -> None:
        self._data_dir, self._ask, self._clock = data_dir, settings.ask, clock
        self._lease_s = settings.lease_s if settings.ask else 0.0
        self._fence_record = self._saved = fence_record
        self._learning = threading.Lock()
        self._started = clock()
        self._confirmed = -math.inf  # when the last answered query began
        self._failure = ""
        self._has_asked_peers = False

    @property
    def superseded_by(self) -> int:
        """The number of the timeline that has taken over from this cluster; 0 if none is known."""
        return self._fence_record.superseded_by

    def lease_problem(self) -> str:
        """Returns why this node has no valid write lease from the archive; "" if it has one, or
        needs none.
        """
        if not self._lease_s or self._clock() < self._confirmed + self._lease_s:
            return ""
        return self._failure or "the archive does not answer in time"

    def describe(self, condition: core_pb2.CoreCondition) -> None:
        """Adds to a node's status whether it is superseded, or lacks its write lease."""
        condition.superseded_by = self.superseded_by
        condition.awaits_archive = self._is_starting()
        if not self.superseded_by and not condition.awaits_archive:
            condition.lease_problem = self.lease_problem()

    def write_error(self) -> Unavailable | None:
        """Returns the error for writes if this cluster is superseded or its lease has expired;
        otherwise None.
        """
        if self.superseded_by:
            return superseded_error(self.superseded_by)
        if self.lease_problem():  # it names the store, which is not for every client to see
            return Unavailable(
                "this node has no lease from the archive (backup.lease_s) and takes no writes",
                next_step="use another node, and tell the operator: quorepo cluster health",
            )
        return None

    async def admit(self, timeout_s: float) -> Unavailable | None:
        """Returns the error for a new write if another cluster has or may have taken over; None if
        the write may begin.

        After a start, awaits the archive's answer.
        """
        deadline = self._clock() + timeout_s
        while self._is_starting():
            if self._clock() >= deadline:
                return Unavailable("this node is still asking the archive", next_step="try again")
            await asyncio.sleep(_POLL_S)
        return self.write_error()

    def _is_starting(self) -> bool:
        if self._ask is None or self.superseded_by or self._confirmed >= self._started:
            return False
        if self._lease_s:
            return self._clock() < self._started + _FIRST_LEASE_S
        has_tried_all = self._failure and self._has_asked_peers
        return not has_tried_all and self._clock() < self._started + _FIRST_ANSWER_S

    async def run(self, ask_peers: Callable[[], Awaitable[Sequence[core_pb2.CoreStatus]]]) -> None:
        """Polls the archive until this cluster is superseded. Asks the peers too while the archive
        does not answer."""
        if self._ask is None:
            return
        stop = threading.Event()
        thread = threading.Thread(target=self._keep_asking, args=(stop,), name="fence", daemon=True)
        thread.start()
        try:
            while not self._saved.superseded_by:
                if not thread.is_alive() and not self.superseded_by:
                    raise RuntimeError("the thread that asks the archive has ended")
                if self.superseded_by or self._clock() > self._confirmed + 2 * _INTERVAL_S:
                    await asyncio.to_thread(self.update_from_peers, await ask_peers())
                await asyncio.sleep(_INTERVAL_S)
        finally:
            stop.set()

    def _keep_asking(self, stop: threading.Event) -> None:
        interval_s = min(_INTERVAL_S, self._lease_s / 4 or _INTERVAL_S)
        while not stop.is_set() and not self.superseded_by:
            self.check_archive()
            stop.wait(_FIRST_INTERVAL_S if self._is_starting() else interval_s)

    def check_archive(self) -> None:
        """Checks the archive once for a takeover by another cluster. Blocks."""
        assert self._ask is not None
        asked = self._clock()
        try:
            found = self._ask(self._fence_record)
        except QuorepoError as error:
            if not self._failure and self._fence_record.timeline:
                log.warning(
                    "cannot check the archive for a takeover", extra=fields(error=str(error))
                )
            self._failure = error.message
            return
        self._learn(found)
        self._confirmed, self._failure = asked, ""

    def update_from_peers(self, peers: Sequence[core_pb2.CoreStatus]) -> None:
        """Fences this node if a peer reports that the cluster was superseded. Blocks."""
        own = self._fence_record
        reported = (
            one.condition.superseded_by for one in peers if one.cluster_id == own.cluster_id
        )
        if later := max([own.superseded_by, *reported]):
            self._learn(dataclasses.replace(own, superseded_by=later))
        self._has_asked_peers = True

    def _learn(self, found: FenceRecord) -> None:
        with self._learning:
            if not self.superseded_by:
                self._fence_record = found
                if found.superseded_by:
                    log.critical("superseded", extra=fields(timeline=found.superseded_by))
            if self._fence_record != self._saved:
                try:
                    self._fence_record.save(self._data_dir)
                    self._saved = self._fence_record
                except OSError as error:  # it holds in memory, and the next round saves it
                    log.error(
                        "cannot save the result of the takeover check",
                        extra=fields(error=str(error)),
                    )

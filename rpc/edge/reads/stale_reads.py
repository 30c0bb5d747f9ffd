"""Serves clones and fetches without a majority, if `git.serve_without_majority` allows it.

The client is told how old the data may be. The core decides whether this replica may serve it.

A superseded cluster serves nothing: it will never learn of the new cluster's pushes or revocations.

Pushes and the API use `Reads`, which refuses possibly stale data. Callers of the API choose their
consistency themselves.

A learner asks for a read index every second, and its age counts from the last one that it applied.
The time of its last entry would make an idle cluster look old.
"""

import asyncio
import logging
from typing import Any

from quorepo.cluster.backup.fence_record import superseded_error
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.units import age_text
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.timestamp_file import MAJORITY_SEEN, TimestampFile
from quorepo.rpc.edge.request.origin import Clock
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# An election takes less than a second, a leader that lost its majority 1.5 s to notice.
_PATIENCE_S = 3.0
_PATIENCE_AGAIN_S = 0.5  # while the majority is missing; a live majority answers in 0.01 s
_INTERVAL_S = 5.0
_LEARNER_INTERVAL_S = 1.0
_ARCHIVE_POLL_S = 0.05


class StaleReads:
    """Serves fetches from this node's replica when no majority answers, if that is configured.

    It also tracks how old the replica may be. Lives in the edge's event loop.
    """

    def __init__(
        self,
        core: Core,
        reads: Reads,
        clock: Clock,
        metrics: EdgeMetrics,
        git: GitSection,
        node: NodeSection,
    ) -> None:
        self._core = core
        self._reads = reads
        self._clock = clock
        self._metrics = metrics
        self._noted = TimestampFile(node.data_dir / MAJORITY_SEEN)
        self._is_allowed = git.serve_without_majority
        # Everything that was acknowledged before is in this node's state. Unix ms; 0: not known.
        self._seen_ms = 0
        self._is_old = False
        self.is_learner = False  # and kept so, as the core last said
        self.superseded_by = 0  # a later timeline; likewise
        self._is_fence_settled = False  # the core has asked the archive, or has given up

    def note_superseded(self, status: core_pb2.CoreStatus) -> None:
        """Records from the core's status whether another cluster has superseded this one, as after
        a take-over.
        """
        self.superseded_by = status.condition.superseded_by
        # The core starts its fence together with its groups.
        self._is_fence_settled = bool(status.groups) and not status.condition.awaits_archive

    async def refuse_if_superseded(self) -> None:
        """Raises Unavailable if another cluster has taken over from this one.

        A returning site learns that only after its start. So the first requests wait until the core
        has asked the archive, or has given up after a few seconds.
        """
        while self.superseded_by or not self._is_fence_settled:
            status = await self._core.status(CORE_TIMEOUT_S, this_node_only=True)
            self.note_superseded(status)
            if self.superseded_by:
                raise superseded_error(self.superseded_by)
            if not status.condition.awaits_archive:
                return
            await asyncio.sleep(_ARCHIVE_POLL_S)

    async def open(self, path: str) -> RepositoryView:
        """Opens the repository at a normalized path: linearizably, or else from local state.

        Raises:
            NotFound: it certainly does not exist.
            Unavailable: neither kind of read is possible.
        """
        if not self._is_allowed:
            return await self._reads.open_alone(path)
        opening = asyncio.create_task(self._reads.open_alone(path), name="open")
        if await self._ends_in_time(opening):
            return opening.result()
        view = await self._reads.find(path, consistency="local")
        if view is not None:
            self._metrics.old_reads.inc()
            return view
        if self.is_copying:
            return await self._reads.open_alone(path)
        raise Unavailable(
            f"this node has no repository {path!r}, and no majority is there to tell whether it "
            "was created since",
            next_step="try again later",
        )

    def warning(self) -> str:
        """Returns the warning for a client that is served now; empty if it gets the latest
        writes.
        """
        age_ms = self.age_ms
        if age_ms is None:
            return ""
        why = "no majority of this cluster answers"
        if self.is_copying:
            why = "this node has not caught up with the latest writes"
        return f"warning: {why}: what you get may be {age_text(age_ms)} old\n"

    @property
    def may_miss_outage(self) -> bool:
        """Whether another process may already serve stale reads while this one gives no warning.

        The requests of one clone can reach several fronts, and each notices an outage by itself.
        """
        silent_s = self._reads.states.confirmations.since_last_answer_s
        return self._is_allowed and not self._is_old and silent_s >= _PATIENCE_S

    @property
    def is_copying(self) -> bool:
        """Whether this node lags because it is still receiving packs, and not for lack of a
        majority.
        """
        return self._reads.states.confirmations.is_copying

    @property
    def age_ms(self) -> int | None:
        """The milliseconds since this node last reached a majority, if it is serving possibly stale
        reads; else None.
        """
        return abs(self._clock.now_ms() - self._seen_ms) if self._is_old else None

    @property
    def learner_fresh_ms(self) -> int:
        """If this node is a learner, the time (Unix ms) up to which it is known to have every
        write; 0 on other nodes, or if unknown.
        """
        return self._seen_ms if self.is_learner else 0

    @property
    def behind_ms(self) -> int | None:
        """If this node is a learner, how far its state may lag, in milliseconds; None on other
        nodes, or if unknown.
        """
        return abs(self._clock.now_ms() - self._seen_ms) if self.learner_fresh_ms else None

    def job(self) -> BackgroundJob:
        """Returns the background job that records when this node last reached a majority.

        That time has to be known once the majority is lost, also to the next process.
        """

        def interval_s() -> float:
            return _LEARNER_INTERVAL_S if self.is_learner else _INTERVAL_S

        return BackgroundJob("majority", self._watch, interval_s, starts_immediately=True)

    async def _watch(self) -> None:
        if self.is_learner:
            await self._measure()
        elif self._is_allowed:
            confirming = asyncio.create_task(self._reads.states.confirm(), name="confirm")
            if await self._ends_in_time(confirming):
                confirming.result()
                await self._noted.write(self._seen_ms)

    async def _measure(self) -> None:
        """Gets a read index, and saves the time at which a majority was seen. It waits longer than
        a client would, so that a slow link gives a true age too."""
        reads = self._reads
        if not self._seen_ms:
            known_ms = await reads.states.in_thread(self._read)
            self._seen_ms = max(self._seen_ms, known_ms)
        asked_ms = self._clock.now_ms()
        await reads.states.confirm()
        self._note_confirmed(asked_ms)
        await self._noted.write(self._seen_ms)

    async def _ends_in_time(self, read: asyncio.Task[Any]) -> bool:
        """Waits for a linearizable read. Returns False, and cancels it, as soon as this node's
        state may be served in its place."""
        asked_ms = self._clock.now_ms()
        patience_s = _PATIENCE_AGAIN_S if self._is_old else _PATIENCE_S
        confirmations, wait_s = self._reads.states.confirmations, patience_s
        read.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            while True:
                await asyncio.wait((read,), timeout=wait_s)
                if read.done() and not isinstance(read.exception(), Unavailable):
                    if not confirmations.is_behind:
                        self._note_confirmed(asked_ms)
                    return True
                # A voter that waits for a pack must not take a short election for an outage.
                is_due = (
                    read.done()
                    or self.is_learner
                    or confirmations.since_last_answer_s >= patience_s
                )
                if is_due and await self._is_fit():
                    return False
                if read.done():
                    return True
                wait_s = _PATIENCE_AGAIN_S
        finally:
            read.cancel()

    def _note_confirmed(self, asked_ms: int) -> None:
        is_ahead = self._seen_ms > self._clock.now_ms()  # the clock was set back
        self._seen_ms = asked_ms if is_ahead else max(self._seen_ms, asked_ms)
        if self._is_old:
            self._is_old = False
            log.info("a majority is there again: clones are up to date")

    async def _is_fit(self) -> bool:
        """Returns whether git clients may be served from this node's state without a majority."""
        status = await self._core.status(CORE_TIMEOUT_S, this_node_only=True)
        if not status.serves_without_majority:
            return False
        if not self._seen_ms:  # this process has seen none
            self._seen_ms = await self._reads.states.in_thread(self._read)
        if not self._is_old:
            self._is_old = True
            log.warning(
                "no majority: clones are served from what this node has",
                extra=fields(age_s=round((self.age_ms or 0) / 1000)),
            )
        return True

    def _read(self) -> int:
        """Returns when a majority was last seen (Unix ms), from the saved time or the log time."""
        return max(self._noted.read(), self._reads.states.log_time_ms())

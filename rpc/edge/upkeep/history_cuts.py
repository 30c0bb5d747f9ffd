"""Cuts the history of all groups: once on demand, and regularly by storage.history_retention_s."""

from __future__ import annotations

import asyncio
import logging
from datetime import UTC, datetime

from quorepo.rpc.config.sections import NodeSection, StorageSection
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.reads.reads import GROUP_DIRECTORY, Reads
from quorepo.rpc.edge.request.origin import Clock, Origin, Origins
from quorepo.rpc.edge.webhooks.records import waiting_since
from quorepo.storage.errors import OutcomeUnknown, QuorepoError, Rejected, Unavailable
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_DURATION_MS_MAX = 2**62


class HistoryWasCut(Rejected):
    """The request needs history that is no longer kept."""

    reason = "HISTORY_CUT"

    def __init__(self, path: str, time_ms: int, next_step: str) -> None:
        time = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
        super().__init__(
            f"the history of {path!r} was cut up to {time}; nothing was changed",
            next_step=next_step,
        )


class HistoryCuts:
    """Proposes the cuts."""

    def __init__(
        self,
        core: Core,
        reads: Reads,
        origins: Origins,
        clock: Clock,
        node: NodeSection,
        storage_config: StorageSection,
    ) -> None:
        self._core = core
        self._reads = reads
        self._origins = origins
        self._clock = clock
        self._node = node
        self._storage_config = storage_config

    async def cut(self, origin: Origin, before_ms: int) -> tuple[int, int]:
        """Returns the number of rows removed, and `before_ms` as far as the retentions allowed it.

        Raises: Unavailable, OutcomeUnknown, MembersTooOld.
        """
        settings, rows = self._storage_config, 0
        # The directory is last, because its history has the former paths of the transactions.
        for group in reversed(self._reads.groups):
            more = True
            while more:
                command = origin.another().command()
                command.first_seen_ms = (
                    self._clock.now_ms()
                )  # a long cut outlasts the window of a request
                body = command.cut_history
                body.before_ms = before_ms
                body.kept_ms = int(min(settings.prune_grace_s * 1000, _DURATION_MS_MAX))
                body.files_kept_ms = int(min(settings.retired_retention_s * 1000, _DURATION_MS_MAX))
                try:
                    cut = check_result(
                        await self._core.propose(group, command, PROPOSE_TIMEOUT_S)
                    ).cut
                except Unavailable as error:
                    if not rows:
                        raise
                    raise OutcomeUnknown(
                        f"a part of the history was cut ({error.message})", next_step="repeat it"
                    ) from error
                rows, more, before_ms = rows + cut.rows, cut.more, cut.before_ms
        return rows, before_ms

    async def cut_regularly(self) -> None:
        """Runs for ever if a retention is set. Only the directory's leader cuts."""
        settings = self._storage_config
        while settings.history_retention_s:
            await asyncio.sleep(settings.sweep_interval_s)
            try:
                status = await self._core.status(this_node_only=True)
                if any(g.group == GROUP_DIRECTORY and g.role == "leader" for g in status.groups):
                    # Log time, so that one clock that jumps ahead ends no retention.
                    now_ms = await self._reads.in_thread(self._reads.newest_log_time_ms)
                    before_ms = now_ms - int(settings.history_retention_s * 1000)
                    waiting = await self._reads.in_group(GROUP_DIRECTORY, waiting_since)
                    before_ms = min([before_ms, *waiting])  # keeps the events that webhooks need
                    origin = self._origins.new(f"node:{self._node.name}")
                    rows, _ = await self.cut(origin, before_ms)
                    if rows:
                        log.info("history cut", extra=fields(rows=rows))
            except QuorepoError as error:
                log.warning("the history is not cut yet", extra=fields(error=str(error)))

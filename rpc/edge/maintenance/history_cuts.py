"""Deletes (*cuts*) old history: the records of past changes to refs, paths and access.

Live repositories keep their objects and refs. A cut runs on demand (`cluster cut-history`), and
regularly if storage.history_retention_s is set. Apply keeps what prunes and retries still need.
"""

import dataclasses
import logging
import math
from datetime import UTC, datetime

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.rewind_records import CLOCKS_AGREE_MS
from quorepo.rpc.config.sections import NodeSection, StorageSection
from quorepo.rpc.edge.background import BackgroundJob, is_deletion_paused
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.events.webhook_records import waiting_since
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Clock, Origin, Origins
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import OutcomeUnknown, Rejected, Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_DURATION_MS_MAX = 2**62


class HistoryWasCut(Rejected):
    """Raised when a request needs records of past changes that are no longer kept."""

    reason = "HISTORY_CUT"

    def __init__(self, path: str, time_ms: int, next_step: str) -> None:
        time = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
        super().__init__(
            f"the history of {path!r} was cut up to {time}",
            unchanged=True,
            next_step=next_step,
        )


@dataclasses.dataclass(eq=False, repr=False)
class HistoryCuts:
    """Proposes the log entries that delete the records of old changes from each group's history."""

    core: Core
    states: States
    origins: Origins
    clock: Clock
    node: NodeSection
    storage_config: StorageSection

    def __post_init__(self) -> None:
        is_on = bool(self.storage_config.history_retention_s)
        self._interval_s = self.storage_config.sweep_interval_s if is_on else 0

    async def cut(self, origin: Origin, before_ms: int) -> tuple[int, int]:
        """Deletes the records of changes to refs, paths and access that are older than `before_ms`,
        in every Raft group. Returns the number of rows removed, and the cut's time, which the
        retentions may have made earlier.

        Raises: Unavailable, OutcomeUnknown.
        """
        settings, rows = self.storage_config, 0
        # The directory is last, because its history has the former paths of the transactions.
        for group in reversed(self.states.groups):
            more = True
            while more:
                command = origin.another().command()
                # A long cut can outlast the retry window, so each command gets the current time.
                command.first_seen_ms = self.clock.now_ms()
                body = command.cut_history
                body.before_ms = before_ms
                body.kept_ms = int(min(settings.prune_grace_s * 1000, _DURATION_MS_MAX))
                body.files_kept_ms = int(min(settings.retired_retention_s * 1000, _DURATION_MS_MAX))
                try:
                    cut = check_result(
                        await self.core.propose(group, command, PROPOSE_TIMEOUT_S)
                    ).cut
                except Unavailable as error:
                    if not rows:
                        raise
                    raise OutcomeUnknown(
                        f"a part of the history was cut ({error.message})", next_step="retry"
                    ) from error
                rows, more, before_ms = rows + cut.rows, cut.more, cut.before_ms
        return rows, before_ms

    def jobs(self) -> list[BackgroundJob]:
        """Returns the job that deletes history older than `storage.history_retention_s`, if set."""
        schedule = Schedule(self.node.data_dir, "history", self._interval_s)
        job = BackgroundJob(
            "history", self._cut_old, schedule.poll_s, schedule=schedule,
            leader_of=GROUP_DIRECTORY, stops_first=True, hangs_after_s=math.inf,
        )  # fmt: skip
        return [job]

    async def _cut_old(self) -> None:
        # Use log time, so that a jump of this node's clock does not shorten the retention.
        now_ms = await self.states.in_thread(self.states.newest_log_time_ms)
        # Another member may keep everything.
        if await is_deletion_paused(self.core) or not self.storage_config.history_retention_s:
            return
        before_ms = now_ms - int(self.storage_config.history_retention_s * 1000)
        waiting = await self.states.in_group(GROUP_DIRECTORY, waiting_since)
        if any(since_ms > now_ms + CLOCKS_AGREE_MS for since_ms in waiting):
            return  # log time was set back, so that event's age is unknown
        before_ms = min([before_ms, *waiting])  # keeps the events that webhooks need
        rows, _ = await self.cut(self.origins.new(f"node:{self.node.name}"), before_ms)
        if rows:
            log.info("history cut", extra=fields(rows=rows))

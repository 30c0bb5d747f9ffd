"""Deletes the repositories that have expired. Only the storage group's leader does so.

This node's clock only decides when to propose a deletion. Apply refuses it with NotDue if the
expiry has changed since, or has not come in log time. A repository that a rule protects is skipped.
"""

import asyncio
import dataclasses
import logging
import math
import time
from functools import partial

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.machine.lookups.expiries import ExpiryRow, expiries_until
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.background import IDLE, BackgroundJob, is_deletion_paused, leads
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.core_client.rejections import NotDue
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.errors import NotFound
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 1.0
_RECHECK_S = 60.0  # until the expired repositories that a rule protects are checked again
_AT_ONCE = 32  # deletions that arrive together share their syncs
_START = (0, "")
_NEVER_MS = 2**63 - 1


@dataclasses.dataclass(eq=False, repr=False)
class Expiry:
    """Finds the repositories that have expired, and proposes their deletion."""

    core: Core
    directory: Directory
    states: States
    repositories: Repositories
    clock: Clock
    metrics: EdgeMetrics
    node: NodeSection
    _after = _START  # a cursor: earlier expiries are done, or a rule protects their repositories
    _recheck_at = 0.0

    def job(self) -> BackgroundJob:
        """Returns the expiry job.

        It backs off after NotDue, so a fast clock cannot fill the log.
        """
        return BackgroundJob(
            "expiry",
            self._step,
            _INTERVAL_S,
            expected=(NotDue,),
            stops_first=True,
            hangs_after_s=math.inf,
        )

    async def _step(self) -> object:
        if await self._due(_NEVER_MS, _START, 1):
            await self.delete_due()
            return None
        self.metrics.expiry_overdue.set(0)
        return IDLE

    async def delete_due(self) -> None:
        """Deletes the repositories that have expired.

        Raises NotDue, and what `Core.propose` raises.
        """
        log_ms = await self.states.in_thread(self.states.newest_log_time_ms)
        now_ms = max(log_ms, self.clock.now_ms())
        oldest = await self._due(now_ms, _START, 1)
        if oldest and await is_deletion_paused(self.core):
            oldest = []
        self.metrics.expiry_overdue.set((now_ms - oldest[0].end_ms) / 1000 if oldest else 0)
        if time.monotonic() > self._recheck_at:
            self._after, self._recheck_at = _START, time.monotonic() + _RECHECK_S
        while oldest and (due := await self._due(now_ms, self._after, _AT_ONCE)):
            if not await leads(self.core, GROUP_STORAGE):
                return
            await self.states.confirm()  # for the newest rules and paths
            deletions = (self._delete(expiry, log_ms) for expiry in due)
            for outcome in await asyncio.gather(*deletions, return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome
            self._after = due[-1][:2]

    async def _due(self, now_ms: int, after: tuple[int, str], limit: int) -> list[ExpiryRow]:
        lookup = partial(expiries_until, until_ms=now_ms, after=after, limit=limit)
        return await self.states.in_group(GROUP_STORAGE, lookup)

    async def _delete(self, expiry: ExpiryRow, log_ms: int) -> None:
        directory = self.states.reader(GROUP_DIRECTORY)
        rows = await self.states.in_thread(lambda: directory.paths_of(expiry.repository_id))
        if not rows:  # deleted a moment ago
            return
        path, actor = rows[0].path, f"node:{self.node.name}"
        log_fields = {"path": path, "repository_id": expiry.repository_id, "set_by": expiry.actor}
        for rule in rules_for(self.directory, Identity(actor), Resource(path)):
            if rule.protects and expiry.admin_of not in Resource(rule.scope).scopes:
                log.warning(
                    "expired repository not deleted: a rule protects it",
                    extra=fields(**log_fields, rule=rule.name),
                )
                return
        # Apply refuses a request whose time is far from log time. This node's clock may be wrong,
        # so use a time that is known to have passed.
        origin = Origin.of_node(actor, clock_ms=lambda: max(log_ms, expiry.end_ms))
        reservation = Reservation(path, expiry.repository_id, GROUP_STORAGE)
        try:
            await self.repositories.expire(reservation, expiry.end_ms, origin)
        except NotFound:  # another request was first
            return
        self.metrics.expired.inc()
        log.info("repository expired", extra=fields(**log_fields))

"""Handles, in a front process, the edge's queries, and buffers the audit records that the edge
collects.
"""

import asyncio
import dataclasses

from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.link import Call, Handlers, Link
from quorepo.rpc.edge.health.activity import ProcessActivity
from quorepo.rpc.edge.maintenance.derivation import packs_without_tables
from quorepo.rpc.edge.metrics import EdgeMetrics, MetricSample
from quorepo.rpc.edge.reads.pack_readers import Readers
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.stale_reads import StaleReads


class ForwardedRefusals(RefusedLogins):
    """Buffers a front's refused logins for the edge, which rate-limits their log lines for the
    whole node.
    """

    def __init__(self) -> None:
        self.kept: list[list[str]] = []

    def report(
        self,
        via: str,
        client: str,
        path: str = "",
        why: str = "wrong credential",
        user: str = "",
        token_id: str = "",
    ) -> None:
        """Buffers one failed login in a front, until the edge collects it for the audit and the
        log.
        """
        texts = (via, client, path, why, user, token_id)
        self.kept.append([text.encode(errors="backslashreplace").decode() for text in texts])


@dataclasses.dataclass(eq=False, repr=False)
class FrontCalls:
    """A front's handlers of the queries that the edge sends to all fronts."""

    link: Link
    activity: ProcessActivity
    logins: Logins
    readers: Readers
    reads: Reads
    refusals: ForwardedRefusals
    shedding: asyncio.Event
    stale_reads: StaleReads
    trail: AuditTrail
    metrics: EdgeMetrics

    def __post_init__(self) -> None:
        self._records = messages.Records([], [], [], [], [])
        self._viewed: set[str] = set()  # reader threads add to it
        self.reads.on_new_view = self._note_view
        self.reads.loads.on_loaded = lambda repository: self._records.loaded.append(repository)
        self.trail.divert(lambda *counted: self._records.audit.append(counted))
        self.handlers: Handlers = {
            messages.Report: self._report,
            messages.GetMetrics: self._figures,
            messages.GetReaders: self._readers,
            messages.GetActivity: self._activity,
            messages.CancelRequest: self._cancel,
            messages.ReleasePacks: self._release_packs,
        }

    def _note_view(self, view: RepositoryView) -> None:
        if packs_without_tables(view.describe(), view.pack_rows):
            self._viewed.add(view.path)

    async def _report(self, asked: messages.Report, _call: Call) -> None:
        self.stale_reads.is_learner = asked.is_learner
        self.stale_reads.superseded_by = asked.superseded_by
        self.reads.loads.is_on |= asked.has_tier
        if asked.is_shedding:
            self.shedding.set()
        else:
            self.shedding.clear()
        records, self._records = self._records, messages.Records([], [], [], [], [])
        records.refused_logins, self.refusals.kept = self.refusals.kept, []
        records.used_credentials, self.logins.used = list(self.logins.used), set()
        while self._viewed:
            records.viewed.append(self._viewed.pop())
        if records != self._records:
            self.link.notify(records)  # as a result they would be lost after a timeout

    async def _figures(self, _asked: messages.GetMetrics, _call: Call) -> list[MetricSample]:
        return self.metrics.figures()

    async def _readers(self, _asked: messages.GetReaders, _call: Call) -> bytes:
        return (await self.readers.report()).SerializeToString()

    async def _activity(self, _asked: messages.GetActivity, _call: Call) -> bytes:
        return self.activity.report().SerializeToString()

    async def _cancel(self, asked: messages.CancelRequest, _call: Call) -> bytes:
        answer = self.activity.cancel(asked.request_id, asked.admin)
        return b"" if answer is None else answer.SerializeToString()

    async def _release_packs(self, asked: messages.ReleasePacks, _call: Call) -> bool:
        await self.reads.states.in_thread(self.reads.close_removed_packs)
        return self.reads.loads.release(asked.group, asked.repository_id)

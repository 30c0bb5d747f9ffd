"""Decides whether this node may call webhooks, mirrors and issuers.

A copy of a cluster must not.
"""

import math
import time

from quorepo.cluster.backup.fence_record import REHEARSAL_FILE
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import QuorepoError

_KEPT_S = 0.2  # so that a burst of deliveries asks the core once


class OutboundPolicy:
    """Decides whether this node may call other servers. Lives in the edge's event loop."""

    def __init__(self, core: Core, node: NodeSection) -> None:
        self._core = core
        self.is_rehearsal = exists(node.data_dir / REHEARSAL_FILE)
        self._may_send_until = -math.inf

    async def reason(self, *, learner_may: bool = False) -> str:
        """Returns why this node must not call other servers now; empty if it may. Ask before each
        request.

        `learner_may`: the request serves this node's own callers, which a learner has too.
        """
        try:
            return await self.known_reason(learner_may=learner_may)
        except QuorepoError as error:
            return f"this node's core does not answer: {error.message}"

    async def known_reason(self, *, learner_may: bool = False) -> str:
        """Returns why this node must not call webhooks, mirrors or issuers, or "" if it may; unlike
        `reason`, it raises QuorepoError if the core does not answer.
        """
        if self.is_rehearsal:
            return "this cluster is a rehearsal"
        if (asked := time.monotonic()) < self._may_send_until:
            return ""
        status = await self._core.status(CORE_TIMEOUT_S, this_node_only=True)
        if status.condition.superseded_by:
            return "this cluster was superseded"
        if status.condition.awaits_archive:
            return "this node is still asking the archive whether its cluster was superseded"
        if status.condition.lease_problem:
            return "this node has no lease from the archive (backup.lease_s)"
        if learner_may:
            return ""
        if status.kept_learner:
            return "this node is a learner"
        self._may_send_until = asked + _KEPT_S
        return ""

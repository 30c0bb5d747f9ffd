"""Decides which node should lead: ranks a leader's successors, and follows
`cluster.preferred_leaders`.

It only asks for ordinary leadership transfers. Elections ignore it, so any voter can still win.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Collection, Mapping

from quorepo.cluster.members.member_watch import INTERVAL_S, MemberAnswer
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.distances import majority_distances_ms
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import GroupStatus
from quorepo.internal.v1 import core_pb2
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_STEP_S = 1.0
_SETTLE_S = 10.0  # a preferred node must be fit for this long
_PAUSE_S_MAX = 600.0
_NOISE_MS = 10.0


class LeaderPlacement:
    """Places the leadership of one group. Runs in the core's event loop."""

    def __init__(
        self,
        host: RaftHost,
        group: int,
        node: str,
        preferred: Collection[str],
        answers: Mapping[str, MemberAnswer],
    ) -> None:
        self._host = host
        self._group = group
        self._node = node
        self._preferred = preferred
        self._answers = answers
        # Kept while a node is away: a rolling restart may stop this node right after its return.
        self._trips: dict[tuple[str, str], float] = {}
        self._fit_since: dict[str, float] = {}
        self._committed = 0  # at the previous step
        self._moved_at = -math.inf
        self._pause_s = _SETTLE_S

    async def run(self) -> None:
        while True:
            status = self._host.status(self._group)
            # A follower ranks too: in a rolling restart it may lead, and stop, within one step.
            if (ranks := self.ranks(status)) != status.successor_ranks:
                self._host.rank_successors(self._group, ranks)
            if target := self.next_move(status, time.monotonic()):
                transfer = self._host.transfer_leadership(self._group, target)
                done = await asyncio.wrap_future(transfer)
                log.info(
                    "leadership offered to a preferred node",
                    extra=fields(group=self._group, to=target, done=done),
                )
            await asyncio.sleep(_STEP_S)

    def ranks(self, status: GroupStatus) -> dict[str, int]:
        """Ranks the other voters from 0: by health, then preference, then distance to a majority.

        This node counts for that majority, because it mostly hands over for a restart.
        """
        trips = self._trips
        for name, answer in self._answers.items():
            trips[self._node, name] = answer.round_trip_s * 1000
            trips |= {(name, one.peer): one.round_trip_ms for one in answer.status.condition.links}
        distances = majority_distances_ms([r.node for r in status.replicas if r.votes], trips)
        distances.pop(self._node, None)
        near_ms = 1.25 * min(distances.values(), default=0.0) + _NOISE_MS
        keys = {
            name: (self._is_troubled(name), name not in self._preferred, max(distance, near_ms))
            for name, distance in distances.items()
        }
        order = sorted(set(keys.values()))
        return {name: order.index(key) for name, key in keys.items()}

    def next_move(self, status: GroupStatus, now: float) -> str | None:
        """Returns the preferred replica to hand over to now, and counts that as an attempt."""
        self._fit_since = {one: self._fit_since.get(one, now) for one in self._fit(status)}
        self._committed = status.commit_index
        settled = [one for one, since in self._fit_since.items() if now >= since + _SETTLE_S]
        if not settled or now < self._moved_at + self._pause_s:
            return None
        # Each attempt holds up writes, so a node that fails to take or keep office waits longer.
        if now > self._moved_at + 2 * _PAUSE_S_MAX:
            self._pause_s = _SETTLE_S
        self._moved_at, self._pause_s = now, min(2 * self._pause_s, _PAUSE_S_MAX)
        return status.successor(settled)

    def _fit(self, status: GroupStatus) -> list[str]:
        """Returns the preferred replicas that could take over, if this leader should give way."""
        if status.role != "leader" or self._node in self._preferred:
            return []
        may_lead = {r.replica_id for r in status.configuration.replicas if r.votes and r.may_lead}
        voters = {r.node for r in status.replicas if r.votes}
        return [
            r.replica_id
            for r in status.replicas
            if r.node in self._preferred and r.replica_id in may_lead and r.connected
            and r.match_index >= self._committed and not self._is_troubled(r.node)
            and r.node in self._answers and _would_stay(self._answers[r.node].status, voters)
        ]  # fmt: skip

    def _is_troubled(self, node: str) -> bool:
        if node not in self._answers:
            return False
        status = self._answers[node].status
        condition = status.condition
        return bool(
            status.access.stopping
            or condition.disk_lacks
            or condition.write_stalled_ms
            or condition.lag_ms > INTERVAL_S * 1000
            or any(state.damage for state in condition.states)
            or any(group.packs_missing for group in status.groups)
        )


def _would_stay(status: core_pb2.CoreStatus, voters: Collection[str]) -> bool:
    """Whether a node would keep the leadership: it serves, its own setting agrees, and it has
    sound links to a majority. A node of 0.7.0 reports no links."""
    condition = status.condition
    sound = sum(link.peer in voters and not link.slow for link in condition.links)
    agrees = not condition.preferred_leaders or status.node in condition.preferred_leaders
    return status.phase == NodePhase.SERVING and agrees and sound >= len(voters) // 2

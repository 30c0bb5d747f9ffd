"""The picture of the whole cluster that one node can take: what GetStatus answers, and what health
is judged by.

The core asks the other cores how far they are; this module asks the other edges whether they serve
clients, through the same health check that a load balancer uses. All calls share one short
deadline: a node that does not answer is shown as not reachable. Must not know what is wrong with
what it shows.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from typing import TYPE_CHECKING

from quorepo import __version__
from quorepo.cluster.backup.archiver.backup_status import backup_status
from quorepo.cluster.disk.identity import WAITS_FOR_ADD, restored_voters
from quorepo.cluster.state.machine_membership import HISTORY_ROWS_MAX
from quorepo.cluster.state.members import configurations, intentions
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import NodeRow
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.health.node_reports import add_reports
from quorepo.rpc.edge.members.member_views import (
    condition_message,
    fill_in,
    group_message,
    node_message,
)
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.edge.reads.reads import GROUP_DIRECTORY
from quorepo.storage.errors import Unavailable
from quorepo.v1 import cluster_pb2

if TYPE_CHECKING:
    from quorepo.rpc.edge.context import EdgeContext


CORE_TIMEOUT_S = 4.0  # above what the core gives its peers
_PEER_TIMEOUT_S = 1.5
_IDENTIFY_TIMEOUT_S = 1.0


class ClusterStatus:
    """One node's view, taken anew each time it is asked for."""

    def __init__(self, edge: EdgeContext) -> None:
        self._edge = edge
        self._peers = PeerChannels(edge.config)
        self._directory = StateReader(edge.reads.layout(GROUP_DIRECTORY))
        self._fresh_at: dict[str, float] = {}  # of learners by replica id, on the monotonic clock
        self._restored_voters = restored_voters(edge.config.node.data_dir)

    async def close(self) -> None:
        """Closes the channels to the other nodes."""
        await self._peers.close()
        self._directory.close()

    async def take(
        self, timeout_s: float = CORE_TIMEOUT_S, *, this_node_only: bool = False
    ) -> cluster_pb2.GetStatusResponse:
        """Works without a leader, and without a core."""
        own_name = self._edge.config.node.name
        rows = [] if this_node_only else await self._registered()
        others = [row for row in rows if row.name != own_name]
        peer_timeout_s = min(timeout_s, _PEER_TIMEOUT_S)
        status, health = await asyncio.gather(
            self.core_status(timeout_s),
            asyncio.gather(
                *(self._peers.health(row.grpc_address, peer_timeout_s) for row in others)
            ),
        )
        nodes = [self._own_node(status)]
        nodes.extend(map(node_message, others, health))
        if not this_node_only:
            fill_in(nodes, status, await self._draining())
            self._add_ages(nodes[1:], status)
            await self._find_strangers(nodes, status)
            await self._mark_other_site([node for node in nodes if node.member == "removed"])
        add_reports(self._edge, nodes, status)
        backup = backup_status(status, self._edge.config.backup)
        cluster = self._edge.config.cluster
        has_removed = any(group.removed_replica_ids for group in status.groups)
        return cluster_pb2.GetStatusResponse(
            cluster_id=status.cluster_id,
            answered_by=own_name,
            nodes=sorted(nodes, key=lambda node: node.name),
            groups=[group_message(group) for group in status.groups],
            level=status.cluster_level,
            backup=backup if backup.enabled else None,
            restored_voters=0 if has_removed else self._restored_voters,
            joins_by="peers" if cluster.peers else "token" if cluster.tls.ca_key_file else "join",
        )

    async def own_node(self) -> cluster_pb2.NodeStatus:
        """This node alone. Asks no other node, so that a hanging node delays no caller here."""
        return self._own_node(await self.core_status(CORE_TIMEOUT_S, this_node_only=True))

    async def core_status(
        self, timeout_s: float, *, this_node_only: bool = False
    ) -> core_pb2.CoreStatus:
        """What the core says, or that it says nothing."""
        try:
            return await self._edge.core.status(
                min(timeout_s, CORE_TIMEOUT_S), this_node_only=this_node_only
            )
        except Unavailable:  # the edge lives, its core does not: that is worth showing
            return core_pb2.CoreStatus(phase="core is not running")

    def _add_ages(self, others: list[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus) -> None:
        """A learner that does not answer grows older from its last report."""
        now = time.monotonic()
        for view in status.views:
            self._fresh_at.pop(view.replica_id, None)
            if view.access.fresh_ms:
                behind_ms = max(0, view.condition.clock_ms - view.access.fresh_ms)
                self._fresh_at[view.replica_id] = now - behind_ms / 1000
        for node in others:
            if node.member == "learner" and node.replica_id in self._fresh_at:
                node.behind_s = round(now - self._fresh_at[node.replica_id], 3)

    async def _find_strangers(
        self, nodes: list[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus
    ) -> None:
        """A node that serves clients, but whose core does not answer this core, may belong to
        another cluster. That happens when a node of the old cluster is started after `quorepo
        cluster recover`."""
        heard = {view.node for view in status.views}
        silent = [node for node in nodes if node.reachable and node.name not in heard]
        if not status.cluster_id or not heard:
            return  # this node belongs to none, or its core is the one that is silent
        await asyncio.gather(*(self._ask_who(node, status.cluster_id) for node in silent))

    async def _ask_who(self, node: cluster_pb2.NodeStatus, own_cluster: str) -> None:
        with contextlib.suppress(Unavailable):  # shown as it is
            found = await self._edge.core.identify_node(
                node.name, node.peer_address, _IDENTIFY_TIMEOUT_S
            )
            if found.cluster_id and found.cluster_id != own_cluster:
                node.other_cluster_id = found.cluster_id
                node.other_cluster_removed_us = found.removed_us
            elif node.member == "removed" and not found.cluster_id and not found.problem:
                node.phase = WAITS_FOR_ADD

    async def _mark_other_site(self, removed: list[cluster_pb2.NodeStatus]) -> None:
        """The directory's history has the roles from before the last take-over or recovery."""
        if not removed:
            return
        with contextlib.suppress(Unavailable):  # no state yet
            rows = await self._edge.reads.in_thread(
                lambda: self._directory.read(lambda state: configurations(state, HISTORY_ROWS_MAX))
            )
            for alone, before in itertools.pairwise(row.configuration for row in rows):
                if alone.actor.startswith(("promote:", "recover:")):
                    learners = {one.node for one in before.replicas if not one.votes}
                    was_learner = alone.replicas[0].node in learners
                    for node in removed:
                        node.of_other_site = (node.name in learners) != was_learner
                    return

    async def _registered(self) -> list[NodeRow]:
        try:
            return await self._edge.reads.in_thread(self._directory.nodes)
        except Unavailable:  # no state yet: the node is forming its cluster
            return []

    async def _draining(self) -> frozenset[str]:
        try:
            wanted = await self._edge.reads.in_thread(lambda: self._directory.read(intentions))
        except Unavailable:  # no state yet
            return frozenset()
        return wanted.draining

    def _own_node(self, status: core_pb2.CoreStatus) -> cluster_pb2.NodeStatus:
        config, behind_ms = self._edge.config, self._edge.old_reads.behind_ms
        return cluster_pb2.NodeStatus(
            name=config.node.name,
            replica_id=status.replica_id,
            reachable=True,
            ready=status.ready and self._edge.readiness.caught_up,
            phase=status.phase,
            problem=status.problem,
            http_url=config.advertise.http_url,
            grpc_address=config.advertise.grpc_address,
            metrics_url=config.advertise.metrics_url,
            peer_address=config.advertise.peer_address,
            ssh_address=config.advertise.ssh_address,
            version=__version__,
            level=status.level,
            serving=self._serving(),
            serves_without_majority=status.serves_without_majority,
            condition=condition_message(status),
            behind_s=None if behind_ms is None else behind_ms / 1000,
        )

    def _serving(self) -> cluster_pb2.ServingStatus:
        edge = self._edge
        return cluster_pb2.ServingStatus(
            answers_kept=edge.fetch_cache.answers_held,
            answers_bytes=edge.fetch_cache.bytes_held,
            answers_bytes_max=edge.config.limits.fetch_cache_bytes_max,
            workers=edge.config.workers.count,
            jobs_running=edge.workers.running,
            jobs_waiting=edge.workers.queued,
            jobs_waiting_max=edge.config.workers.queue_max,
            packs_to_derive=edge.packs_to_derive,
            upkeep=edge.upkeep,
            imports_running=edge.imports_running,
            imports_running_max=edge.config.imports.concurrent_max,
            state_age_ms=edge.old_reads.age_ms,
            access_age_ms=edge.guard.directory.age_ms,
        )

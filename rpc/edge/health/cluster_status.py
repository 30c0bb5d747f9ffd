"""The cluster's status as one node can collect it. GetStatus returns it, and health is assessed
from it.

The core asks the other cores how far they are; this module asks the other edges whether they serve
clients, through the same health check that a load balancer uses. Each call has a short
deadline: a node that does not answer is shown as not reachable. Must not assess the status.
"""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import time
from collections.abc import Awaitable

from quorepo.cluster.backup.archiver.backup_status import backup_status
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.disk.identity import restored_voters
from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.state.lookups.folders import stalled_moves
from quorepo.cluster.state.lookups.members import configurations, desired_members
from quorepo.cluster.state.machine.membership import HISTORY_ROWS_MAX
from quorepo.cluster.state.rows import NodeRow
from quorepo.internal.v1 import core_pb2
from quorepo.internal.v1.access_pb2 import FolderMove
from quorepo.rpc.config.cluster_config import ClusterSection
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.health.node_reports import NodeReports
from quorepo.rpc.edge.health.own_status import OwnStatus
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.health.tier_status import add_reports, status_from_state
from quorepo.rpc.edge.members.member_views import (
    add_level_waits,
    add_member_details,
    group_message,
    node_message,
)
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.errors import Unavailable
from quorepo.v1 import cluster_pb2, tier_pb2

_PEER_TIMEOUT_S = 1.5
_PEER_TIMEOUT_S_MAX = 3.5  # for a far node
_IDENTIFY_TIMEOUT_S = 1.0

_STALLED_S = 300


@dataclasses.dataclass(eq=False, repr=False)
class ClusterStatus:
    """Collects the status of the whole cluster as this node sees it, rebuilt for each call."""

    core: Core
    features: FeatureChecks
    node_reports: NodeReports
    own_status: OwnStatus
    peers: PeerChannels
    readiness: Readiness
    states: States
    backup: BackupSection
    cluster: ClusterSection
    node: NodeSection

    def __post_init__(self) -> None:
        self._directory = self.states.reader(GROUP_DIRECTORY)
        self._fresh_at: dict[str, float] = {}  # of learners by replica id, on the monotonic clock
        self._round_trips_ms: dict[str, float] = {}  # of the last status
        self._restored_voters = restored_voters(self.node.data_dir)

    def troubled_mirror_paths(self) -> list[str]:
        """Returns the paths of the mirrors that fail, have a warning or are suspended.

        They are for their admins, so `take` omits them.
        """
        return list(dict.fromkeys(self.features.troubled_mirrors()))

    def stuck_webhooks(self) -> list[str]:
        """Returns the names of the webhooks whose deliveries are stuck and need an admin.

        They include paths and owners, so they are only for admins of `/`. The status from `take`
        omits them, because the cluster page shows it to all readers.
        """
        return self.features.stuck_webhooks()

    async def stalled_moves(self) -> list[FolderMove]:
        """Returns the folders' moves that have stood still for some minutes. `take` only counts
        them, because their paths are for their admins.
        """
        lookup = functools.partial(stalled_moves, since_ms=int(1000 * (time.time() - _STALLED_S)))
        try:
            return await self.states.in_thread(lambda: self._directory.read(lookup))
        except Unavailable:  # the status must come without a state too
            return []

    async def take(
        self, timeout_s: float = CORE_TIMEOUT_S, *, this_node_only: bool = False
    ) -> cluster_pb2.GetStatusResponse:
        """Collects the cluster's status. Works without a leader, and without a core."""
        own_name = self.node.name
        rows = [] if this_node_only else await self._registered()
        others = [row for row in rows if row.name != own_name]

        # A task, because each check also awaits it, for the core's routes to its node.
        core_status = asyncio.ensure_future(self.own_status.core_status(timeout_s))
        status, checked = await asyncio.gather(
            core_status,
            asyncio.gather(*(self._check(row, core_status, timeout_s) for row in others)),
        )
        self._round_trips_ms = {link.peer: link.round_trip_ms for link in status.condition.links}

        own = self.own_status.message(status, caught_up=self.readiness.caught_up)
        for row in others:
            if cause := self.peers.failed_handshakes.get(row.grpc_address):
                own.failed_handshakes.add(peer=row.name, port="gRPC", cause=cause)

        nodes = [own] if this_node_only else await self._all_nodes(own, checked, rows, status)
        self.node_reports.add_reports(nodes, status)

        backup = backup_status(status, self.backup)
        tier = await self._tier(status)
        has_removed = any(group.removed_replica_ids for group in status.groups)
        return cluster_pb2.GetStatusResponse(
            cluster_id=status.cluster_id,
            answered_by=own_name,
            nodes=sorted(nodes, key=lambda node: node.name),
            groups=[group_message(group) for group in status.groups],
            level=status.cluster_level,
            troubled_mirrors=len(self.features.troubled_mirrors()),
            stalled_moves=["" for _ in await self.stalled_moves()],
            backup=backup if backup.enabled else None,
            tier=tier if tier.enabled else None,
            restored_voters=0 if has_removed else self._restored_voters,
            joins_by=self._joins_by(),
        )

    async def _all_nodes(
        self,
        own: cluster_pb2.NodeStatus,
        checked: list[cluster_pb2.NodeStatus],
        rows: list[NodeRow],
        status: core_pb2.CoreStatus,
    ) -> list[cluster_pb2.NodeStatus]:
        """Returns this node, the checked ones and unregistered members, with their membership."""
        nodes = [own, *checked]
        add_member_details(
            nodes, status, await self._draining()
        )  # sets `member`, which later steps read

        addresses = [node.peer_address for node in checked if node.member != "removed"]
        self.node_reports.is_dns_stalled = self.peers.is_dns_stalled(addresses)

        add_level_waits(nodes, rows, status.cluster_level)
        self._add_ages(nodes[1:], status)
        await self._find_foreign_nodes(nodes, status)
        if status.groups and all(
            own.replica_id in one.removed_replica_ids for one in status.groups
        ):
            own.member = "removed"  # although a new replica may have its name
        await self._mark_other_site([node for node in nodes if node.member == "removed"])
        return nodes

    def _joins_by(self) -> str:
        """Returns how a new node joins the cluster, according to this node's configuration."""
        if self.cluster.peers:
            return "peers"
        return "token" if self.cluster.tls.ca_key_file else "join"

    async def _check(
        self, row: NodeRow, core_status: Awaitable[core_pb2.CoreStatus], timeout_s: float
    ) -> cluster_pb2.NodeStatus:
        """Checks whether another node serves, and whether its names resolve."""
        ready, unresolved = await asyncio.gather(
            self._health(row, timeout_s), self.peers.unresolved_host(row)
        )

        routes = (await core_status).condition.routes
        ips = [ip for route in routes if route.peer == row.name for ip in route.ips]
        is_new = self.peers.set_route(row.grpc_address, ips)
        if ready is None and unresolved and ips and is_new:
            ready = await self._health(row, timeout_s)

        node = node_message(row, ready)
        node.unresolved_host = unresolved
        return node

    async def _health(self, row: NodeRow, timeout_s: float) -> bool | None:
        needed_s = _PEER_TIMEOUT_S + 2 * self._round_trips_ms.get(row.name, 0.0) / 1000
        timeout_s = min(timeout_s, needed_s, _PEER_TIMEOUT_S_MAX)
        return await self.peers.health(row.grpc_address, timeout_s)

    async def _tier(self, status: core_pb2.CoreStatus) -> tier_pb2.TierStatus:
        figures = functools.partial(status_from_state, time.time_ns() // 1_000_000)
        try:
            tier = await self.states.in_group(GROUP_STORAGE, figures)
        except Unavailable:  # no state yet
            return tier_pb2.TierStatus()
        tier.has_backup = bool(self.backup.url)
        add_reports(tier, status)
        return tier

    def _add_ages(self, others: list[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus) -> None:
        """Sets how far each learner is behind; for a silent one, counted from its last report."""
        now = time.monotonic()
        for view in status.views:
            self._fresh_at.pop(view.replica_id, None)
            if view.access.fresh_ms:
                behind_ms = max(0, view.condition.clock_ms - view.access.fresh_ms)
                self._fresh_at[view.replica_id] = now - behind_ms / 1000
        for node in others:
            if node.member == "learner" and node.replica_id in self._fresh_at:
                node.behind_s = round(now - self._fresh_at[node.replica_id], 3)

    async def _find_foreign_nodes(
        self, nodes: list[cluster_pb2.NodeStatus], status: core_pb2.CoreStatus
    ) -> None:
        """Asks the nodes whose edge answers, but not their core, which cluster they belong to.

        It is another one when a node of the old cluster is started after `quorepo cluster recover`.
        This node, the first of `nodes`, also learns here if it was removed while it was down.
        """
        heard = {view.node for view in status.views}
        silent = [node for node in nodes if node.reachable and node.name not in heard]
        if not status.cluster_id or not heard:
            return  # this node belongs to none, or its core is the one that is silent
        await asyncio.gather(*(self._ask_who(node, nodes[0], status.cluster_id) for node in silent))

    async def _ask_who(
        self, node: cluster_pb2.NodeStatus, own: cluster_pb2.NodeStatus, own_cluster: str
    ) -> None:
        with contextlib.suppress(Unavailable):  # shown as it is
            found = await self.core.identify_node(node.name, node.peer_address, _IDENTIFY_TIMEOUT_S)
            if found.cluster_id and found.cluster_id != own_cluster:
                node.other_cluster_id = found.cluster_id
                node.other_cluster_removed_us = found.removed_us
            elif found.removed_us:
                own.member, own.phase = "removed", NodePhase.REMOVED
            elif node.member == "removed" and not found.cluster_id and not found.problem:
                node.phase = NodePhase.WAITS_FOR_ADD

    async def _mark_other_site(self, removed: list[cluster_pb2.NodeStatus]) -> None:
        """Marks the other site's removed nodes, by roles before the last take-over or recovery."""
        if not removed:
            return
        with contextlib.suppress(Unavailable):  # no state yet
            rows = await self.states.in_thread(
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
            return await self.states.in_thread(self._directory.nodes)
        except Unavailable:  # no state yet: the node is forming its cluster
            return []

    async def _draining(self) -> frozenset[str]:
        try:
            wanted = await self.states.in_thread(lambda: self._directory.read(desired_members))
        except Unavailable:  # no state yet
            return frozenset()
        return wanted.draining

"""This node's own status: the core's part, and the edge's load. Must not ask another edge."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable

from quorepo import __version__
from quorepo.cluster.last_failure import read_failure
from quorepo.cluster.node_phase import NodePhase
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.fetch.fetch_cache import FetchCache
from quorepo.rpc.edge.health.feature_checks import FeatureChecks
from quorepo.rpc.edge.maintenance.derivation import Derivation
from quorepo.rpc.edge.maintenance.pack_switch import PackSwitch
from quorepo.rpc.edge.members.member_views import condition_message
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.worker_pool import WorkerPool
from quorepo.v1 import cluster_pb2

_READ_TIMEOUT_S = 0.5


@dataclasses.dataclass(eq=False, repr=False)
class OwnStatus:
    """Collects this node's own status: the core's status and the edge's load."""

    core: Core
    derivation: Derivation
    directory: Directory
    features: FeatureChecks
    fetch_cache: FetchCache
    pack_switch: PackSwitch
    push_slots: PushSlots
    stale_reads: StaleReads
    workers: WorkerPool
    config: NodeConfig

    async def core_status(
        self, timeout_s: float, *, this_node_only: bool = False
    ) -> core_pb2.CoreStatus:
        """Returns the core's status; if the core does not answer, a status that says so and gives
        its last failure.
        """
        try:
            return await self.core.status(
                min(timeout_s, CORE_TIMEOUT_S), this_node_only=this_node_only
            )
        except Unavailable:  # the edge lives, its core does not: that is worth showing
            node = self.config.node
            status = core_pb2.CoreStatus(node=node.name, phase=NodePhase.NO_CORE)

        if not this_node_only:
            with contextlib.suppress(TimeoutError):  # a hung disk may be why the core is silent
                async with asyncio.timeout(_READ_TIMEOUT_S):
                    if failure := await asyncio.to_thread(read_failure, node.data_dir):
                        status.condition.failure.CopyFrom(failure.message())
        return status

    def message(self, status: core_pb2.CoreStatus, *, caught_up: bool) -> cluster_pb2.NodeStatus:
        """Builds this node's status message for the API. It omits `maintenance_runs`, which depends
        on the caller.
        """
        config, behind_ms = self.config, self.stale_reads.behind_ms
        return cluster_pb2.NodeStatus(
            name=config.node.name,
            replica_id=status.replica_id,
            reachable=True,
            ready=status.ready and caught_up,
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
            condition=condition_message(status, status),
            behind_s=None if behind_ms is None else behind_ms / 1000,
        )

    def maintenance_runs(self, is_visible: Callable[[str], bool]) -> list[str]:
        """Describes the running and waiting maintenance of the paths that `is_visible` accepts."""
        return [f"{kind} {path}" for kind, path in self.pack_switch.running if is_visible(path)]

    def _serving(self) -> cluster_pb2.ServingStatus:
        return cluster_pb2.ServingStatus(
            answers_kept=self.fetch_cache.pack_count,
            answers_bytes=self.fetch_cache.bytes_held,
            answers_bytes_max=self.config.limits.fetch_cache_bytes_max,
            workers=max(self.config.workers.count, self.workers.running),  # with spare ones
            jobs_running=self.workers.running,
            jobs_waiting=self.workers.queued,
            jobs_waiting_max=self.config.workers.queue_max,
            pushes_running=self.push_slots.running,
            pushes_waiting=self.push_slots.waiting,
            packs_to_derive=self.derivation.waiting,
            imports_running=len(self.features.running_imports()),
            imports_running_max=self.config.imports.concurrent_max,
            state_age_ms=self.stale_reads.age_ms,
            access_age_ms=self.directory.age_ms,
        )

"""TierService of quorepo.v1. The core touches the store, and this edge proposes."""

from __future__ import annotations

import asyncio
import time

import grpc

from quorepo.cluster.state.tier_lookups import tier_of
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.interceptor import caller
from quorepo.rpc.edge.grpc.tier_releases import TierReleases
from quorepo.rpc.edge.health.activity import Activity
from quorepo.rpc.edge.members.peer_channels import (
    NoAnswer,
    PeerChannels,
    authorization_of,
    was_passed_on,
)
from quorepo.rpc.edge.reads.reads import GROUP_STORAGE, Reads
from quorepo.rpc.edge.request.origin import Origins
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.v1 import tier_pb2 as pb
from quorepo.v1 import tier_pb2_grpc

_EVICT = "/quorepo.v1.TierService/EvictRepository"
_CALL_S = 600.0
_FREEING_S = 60.0  # for the backup, a snapshot or a request to let the files go
_RETRY_S = 0.2
_HEALTH_TIMEOUT_S = 2.0


class TierService(tier_pb2_grpc.TierServiceServicer):
    """See protos/quorepo/v1/tier.proto."""

    def __init__(
        self,
        activity: Activity,
        core: Core,
        guard: Guard,
        origins: Origins,
        peers: PeerChannels,
        reads: Reads,
        config: NodeConfig,
    ) -> None:
        self._activity, self._core, self._guard = activity, core, guard
        self._origins, self._peers, self._reads = origins, peers, reads
        self._config = config
        self._releases = TierReleases(core, reads, config)

    async def GetTierStatus(
        self, request: pb.GetTierStatusRequest, context: Context
    ) -> pb.GetTierStatusResponse:
        await self._guard.authorize("read")
        return pb.GetTierStatusResponse(status=await self._status())

    async def EnableTier(
        self, request: pb.EnableTierRequest, context: Context
    ) -> pb.EnableTierResponse:
        await self._guard.authorize("admin")
        await self._reads.confirm()
        if not await self._reads.has_tier():
            claim = await self._core.claim_tier(time_left_s(context, _CALL_S))
            await self._propose(log_pb2.Command(enable_tier=claim))
        return pb.EnableTierResponse(status=await self._status())

    async def EvictRepository(
        self, request: pb.EvictRepositoryRequest, context: Context
    ) -> pb.EvictRepositoryResponse:
        await self._guard.authorize("admin")
        repository_id = (await self._reads.open(request.repository)).repository_id
        if not await self._reads.has_tier():
            raise Rejected("the tier is not enabled", next_step="quorepo tier enable")
        if was_passed_on(context):
            return pb.EvictRepositoryResponse(nodes=[await self._evict(repository_id, context)])
        await self._store(repository_id, context)
        others = await self._activity.other_nodes()
        async with asyncio.TaskGroup() as tasks:
            asked = [
                tasks.create_task(self._evict_at(node.name, node.grpc_address, request, context))
                for node in others
            ]
            asked.append(tasks.create_task(self._evict(repository_id, context)))
        nodes = sorted((task.result() for task in asked), key=lambda node: node.node)
        if kept := next((node for node in nodes if node.problem.startswith("keeps")), None):
            raise Unavailable(f"{kept.node} {kept.problem}", next_step="quorepo tier status")
        return pb.EvictRepositoryResponse(nodes=nodes)

    async def ListTierFiles(
        self, request: pb.ListTierFilesRequest, context: Context
    ) -> pb.ListTierFilesResponse:
        await self._guard.authorize("admin")
        return await self._releases.list_files(request)

    async def ReleaseTierFiles(
        self, request: pb.ReleaseTierFilesRequest, context: Context
    ) -> pb.ReleaseTierFilesResponse:
        await self._guard.authorize("admin")
        return await self._releases.release(request, self._origins.new(caller().user).command())

    async def _status(self) -> pb.TierStatus:
        status = pb.TierStatus(has_backup=bool(self._config.backup.url))
        if tier := await self._reads.in_group(GROUP_STORAGE, tier_of):
            status.enabled = True
            status.stored_bytes, status.stored_files = tier.stored_bytes, tier.stored_files
            status.backlog_bytes, status.backlog_files = tier.backlog_bytes, tier.backlog_files
        return status

    async def _propose(self, body: log_pb2.Command) -> None:
        command = self._origins.new(caller().user).command()
        command.MergeFrom(body)
        result = await self._core.propose(GROUP_STORAGE, command, PROPOSE_TIMEOUT_S)
        if result.rejection.reason != log_pb2.REJECTION_REASON_REVERIFY:  # the caller stores again
            check_result(result)

    async def _store(self, repository_id: str, context: Context) -> None:
        request = core_pb2.CoreStoreRequest(repository_id=repository_id)
        while True:
            stored = await self._core.store(request, time_left_s(context, _CALL_S))
            # Also without names: a log keeps its last entry, which may name a stored pack.
            await self._propose(log_pb2.Command(stored=stored))
            if not stored.names:
                return

    async def _evict(self, repository_id: str, context: Context) -> pb.NodeEviction:
        """Repeats the eviction on this node until nothing is left."""
        done = pb.NodeEviction(node=self._config.node.name)
        ends = time.monotonic() + min(_FREEING_S, time_left_s(context, _CALL_S) / 2)
        while True:
            try:
                answer = await self._reads.evict(GROUP_STORAGE, repository_id, _FREEING_S)
                done.evicted_bytes += answer.evicted_bytes
                if not answer.why_kept:
                    return done
                why = answer.why_kept
            except Rejected as error:
                why, ends = error.message, 0.0
            if time.monotonic() >= ends:
                done.problem = f"keeps files of the repository: {why}"
                return done
            await asyncio.sleep(_RETRY_S)

    async def _evict_at(
        self, node: str, address: str, request: pb.EvictRepositoryRequest, context: Context
    ) -> pb.NodeEviction:
        try:
            if await self._peers.health(address, _HEALTH_TIMEOUT_S) is None:
                raise NoAnswer(grpc.StatusCode.UNAVAILABLE, "")
            answer = await self._peers.ask(
                address, _EVICT, request, pb.EvictRepositoryResponse, authorization_of(context),
                time_left_s(context, _CALL_S),
            )  # fmt: skip
        except NoAnswer as why:
            return pb.NodeEviction(node=node, problem=str(why))
        return answer.nodes[0]

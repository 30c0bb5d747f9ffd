"""`client.tier`: cold packs in object storage."""

from __future__ import annotations

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.by_name import taken
from quorepo.rpc.client.tier_types import NodeEviction, TierStatus
from quorepo.v1 import tier_pb2 as pb


class Tier:
    """Calls of TierService. All raise `quorepo.errors.ApiError`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def status(self) -> TierStatus:
        """How much is stored, and how much waits."""
        return taken(TierStatus, (await self._calls.unary(pb.GetTierStatusRequest())).status)

    async def enable(self) -> TierStatus:
        """Makes the empty place at `tier.url` this cluster's tier. This cannot be undone."""
        return taken(TierStatus, (await self._calls.unary(pb.EnableTierRequest())).status)

    async def evict(self, repository: str, *, timeout_s: float = 600.0) -> list[NodeEviction]:
        """Stores a repository now, and returns when all reachable nodes have freed its files."""
        request = pb.EvictRepositoryRequest(repository=repository)
        answer = await self._calls.unary(request, timeout_s=timeout_s)
        return [taken(NodeEviction, node) for node in answer.nodes]

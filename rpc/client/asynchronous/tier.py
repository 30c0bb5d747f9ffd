"""`client.tier`: cold packs in object storage."""

from collections.abc import Sequence

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.tier_types import NodeEviction, TierFiles, TierPlace, TierStatus
from quorepo.v1 import tier_pb2 as pb


class Tier:
    """The client's methods for the tier, which keeps cold packs in object storage.

    They call TierService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def status(self) -> TierStatus:
        """Returns how much is in object storage, and how much awaits its upload."""
        return from_message(TierStatus, (await self._calls.unary(pb.GetTierStatusRequest())).status)

    async def enable(self) -> TierStatus:
        """Makes the empty store at `tier.url` this cluster's tier. This cannot be undone."""
        return from_message(TierStatus, (await self._calls.unary(pb.EnableTierRequest())).status)

    async def evict(self, repository: str, *, timeout_s: float = 600.0) -> list[NodeEviction]:
        """Uploads a repository now, and waits until all reachable nodes have freed its files."""
        request = pb.EvictRepositoryRequest(repository=repository)
        answer = await self._calls.unary(request, timeout_s=timeout_s)
        return [from_message(NodeEviction, node) for node in answer.nodes]

    async def files(self, *, page_token: str = "") -> TierFiles:
        """Returns a page of the files that are in the tier or are waiting to be uploaded to it, for
        `quorepo tier expire`.
        """
        request = pb.ListTierFilesRequest(page_token=page_token)
        return from_message(TierFiles, await self._calls.unary(request))

    async def release(self, place: TierPlace, files: Sequence[str]) -> list[str]:
        """Makes the cluster stop relying on the tier's copies of those `files` that it no longer
        needs, so that `quorepo tier expire` can delete them; returns those files.
        """
        request = pb.ReleaseTierFilesRequest(
            tier_id=place.tier_id, cluster_id=place.cluster_id, files=files
        )
        return list((await self._calls.unary(request)).released)

"""`client.observation`: what the nodes are doing now."""

from __future__ import annotations

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.by_name import taken
from quorepo.rpc.client.observation_types import Activity, Cancellation
from quorepo.v1 import observation_pb2 as pb


class Observation:
    """Calls of ObservationService, for an admin of `/`. All raise `quorepo.errors.ApiError`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def activity(self) -> Activity:
        """The running requests and the busiest repositories and users of all nodes that answer."""
        return taken(Activity, await self._calls.unary(pb.GetActivityRequest()))

    async def cancel(self, id: str) -> Cancellation:
        """Ends a running request, unless it may have changed something.

        Raises:
            NotFound: the request has ended.
        """
        return taken(Cancellation, await self._calls.unary(pb.CancelRequestRequest(id=id)))

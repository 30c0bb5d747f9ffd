"""`client.observation`: the nodes' running requests and CPU profiles."""

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.observation_types import Activity, Cancellation
from quorepo.rpc.client.profile_types import Profile
from quorepo.v1 import observation_pb2 as pb

_PROFILE_ANSWER_S = 20.0


class Observation:
    """The client's methods for listing and cancelling running requests, and for CPU profiles.

    They call ObservationService, for an admin of `/`. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def activity(self) -> Activity:
        """Returns the reachable nodes' running requests, busiest repositories and users."""
        return from_message(Activity, await self._calls.unary(pb.GetActivityRequest()))

    async def cancel(self, id: str) -> Cancellation:
        """Cancels a running request, unless it may have changed something.

        Raises:
            NotFound: the request has ended.
        """
        return from_message(Cancellation, await self._calls.unary(pb.CancelRequestRequest(id=id)))

    async def profile(self, node: str, *, duration_s: float = 10.0) -> Profile:
        """Records a CPU profile of all processes of a node, for 0.1 to 120 seconds.

        A node takes one at a time.
        """
        request = pb.ProfileRequest(node=node, duration_s=duration_s)
        timeout_s = max(0.0, duration_s) + _PROFILE_ANSWER_S
        return from_message(Profile, await self._calls.unary(request, timeout_s=timeout_s))

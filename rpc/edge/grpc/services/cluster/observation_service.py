"""ObservationService of quorepo.v1: lists and cancels running requests, and profiles nodes. The
node that is asked passes a call on to the nodes that it concerns, which answer for themselves
alone.
"""

import dataclasses

import grpc

from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.health.activity import Activity, node_of
from quorepo.rpc.edge.health.profiler import Profiler
from quorepo.rpc.edge.members.peer_channels import (
    NoAnswer,
    PeerChannels,
    authorization_of,
    was_forwarded,
)
from quorepo.rpc.edge.request.phases import Phase
from quorepo.storage.errors import InvalidArgument, NotFound, OutcomeUnknown, Rejected
from quorepo.v1 import observation_pb2 as pb
from quorepo.v1 import observation_pb2_grpc

_CANCEL = "/quorepo.v1.ObservationService/CancelRequest"
_CANCEL_TIMEOUT_S = 5.0
_PROFILE = "/quorepo.v1.ObservationService/Profile"
_PROFILE_S, _PROFILE_S_MIN, _PROFILE_S_MAX = 10.0, 0.1, 120.0
_PROFILE_ANSWER_S = 10.0
_REFUSALS = (
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.FAILED_PRECONDITION,
)


@dataclasses.dataclass(eq=False, repr=False)
class ObservationService(observation_pb2_grpc.ObservationServiceServicer):
    """Lists and cancels running requests, and profiles nodes.

    See protos/quorepo/v1/observation.proto.
    """

    activity: Activity
    guard: Guard
    peers: PeerChannels
    profiler: Profiler
    node: NodeSection

    async def GetActivity(
        self, request: pb.GetActivityRequest, context: Context
    ) -> pb.GetActivityResponse:
        """Returns the running requests and the busiest repositories and users of all nodes, and for
        a node that does not answer, the reason.
        """
        await self.guard.authorize("admin")
        if was_forwarded(context):
            return await self.activity.of_node()
        return await self.activity.of_cluster(authorization_of(context))

    async def CancelRequest(
        self, request: pb.CancelRequestRequest, context: Context
    ) -> pb.CancelRequestResponse:
        """Cancels a running request on any node, without waiting until its client is told."""
        await self.guard.authorize("admin")
        name = node_of(request.id)
        if name != self.node.name and not was_forwarded(context):
            for node in await self.activity.other_nodes():
                if node.name == name:
                    return await self._cancel_at(name, node.grpc_address, request, context)
            raise NotFound(f"there is no node {name!r}", next_step="quorepo node list")
        return await self.activity.cancel(request.id, caller().user)

    async def Profile(self, request: pb.ProfileRequest, context: Context) -> pb.ProfileResponse:
        """Runs a profiler on a node, and returns the profile. Never fails as UNAVAILABLE: another
        endpoint would fare no better.
        """
        await self.guard.authorize("admin")
        with Phase("idle"):  # a profile is long, and not slow
            return await self._profile(request, context)

    async def _profile(self, request: pb.ProfileRequest, context: Context) -> pb.ProfileResponse:
        name, duration_s = request.node, request.duration_s or _PROFILE_S
        if not _PROFILE_S_MIN <= duration_s <= _PROFILE_S_MAX:
            raise InvalidArgument(
                f"a profile takes {_PROFILE_S_MIN:g} to {_PROFILE_S_MAX:g} s, not {duration_s:g}"
            )
        if name == self.node.name:
            return await self.profiler.take(duration_s)
        others = [] if was_forwarded(context) else await self.activity.other_nodes()
        address = next((node.grpc_address for node in others if node.name == name), None)
        if address is None:
            raise NotFound(f"there is no node {name[:100]!r}", next_step="quorepo node list")
        try:
            return await self.peers.ask(
                address, _PROFILE, request, pb.ProfileResponse, authorization_of(context),
                duration_s + _PROFILE_ANSWER_S,
            )  # fmt: skip
        except NoAnswer as why:
            raise Rejected(f"node {name} {why}") from None

    async def _cancel_at(
        self, node: str, address: str, request: pb.CancelRequestRequest, context: Context
    ) -> pb.CancelRequestResponse:
        try:
            return await self.peers.ask(
                address, _CANCEL, request, pb.CancelRequestResponse, authorization_of(context),
                _CANCEL_TIMEOUT_S,
            )  # fmt: skip
        except NoAnswer as why:
            if why.code == grpc.StatusCode.NOT_FOUND:
                raise NotFound(why.details) from None
            if why.code in _REFUSALS:
                raise Rejected(f"nothing was cancelled, because node {node} {why}") from None
            raise OutcomeUnknown(
                f"node {node} {why}, so the request may or may not be cancelled",
                next_step="look for it with: quorepo top",
            ) from None

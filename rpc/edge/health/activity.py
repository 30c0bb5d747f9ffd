"""The running requests and the busiest repositories and users, of this node and of all nodes.

It assigns each request its id, and decides which requests may be cancelled. It checks no
permissions.
"""

import asyncio
import heapq
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.rows import NodeRow
from quorepo.rpc.common.methods import all_methods
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.health.feature_checks import FeatureChecks, RunningImport
from quorepo.rpc.edge.members.peer_channels import NoAnswer, PeerChannels
from quorepo.rpc.edge.reads.query_workers import QueryWorkers
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import ANYONE
from quorepo.rpc.edge.request.usage import WINDOW_S, Usage, busiest, summed
from quorepo.storage.errors import CancelledByAdmin, InvalidArgument, NotFound, Unavailable
from quorepo.v1 import observation_pb2 as pb

# A page has no token. It shows other nodes a ticket (`access/cookies.py`), good for this one call.
SIGN_IN_SCHEME = "Sign-in "
GET_ACTIVITY = "GetActivity"
_METHOD = f"/quorepo.v1.ObservationService/{GET_ACTIVITY}"
_PEER_TIMEOUT_S = 1.5
_REQUESTS_MAX = 500  # of one node
_BUSIEST = 20
_BUSIEST_OF_NODE = 100  # a name that leads the sum need not lead on any node


class FrontActivity(Protocol):
    """The interface through which the edge lists and cancels the running requests of all front
    processes.
    """

    async def activity(self) -> list[pb.GetActivityResponse]:
        """Returns each front's running requests, and its busiest repositories and users."""

    async def cancel(self, request_id: str, admin: str) -> pb.CancelRequestResponse | None:
        """Cancels a running request for an admin, in whichever front process is serving it."""


class ProcessActivity:
    """Reports and cancels the requests of one process."""

    def __init__(
        self,
        guard: Guard,
        node: NodeSection,
        imports: Callable[[], Iterable[RunningImport]] = tuple,
    ) -> None:
        self._guard, self._node, self._imports = guard, node, imports
        methods = all_methods()
        self.endless = {method.action for method in methods if method.endless}
        # Some of these, such as TransferLeader, act without proposing anything.
        self._on_cluster = {m.action for m in methods if m.changes and not m.changes_repository}

    def report(self) -> pb.GetActivityResponse:
        """Returns the running requests, and the busiest repositories and users."""
        running = self._running()
        listed = heapq.nsmallest(
            _REQUESTS_MAX,
            running,
            key=lambda ctx: (ctx.action in self.endless, ctx.phases.started),
        )
        return pb.GetActivityResponse(
            requests=[self._message(ctx, running[ctx]) for ctx in listed],
            repositories=_usage(self._guard.usage_by_repository.sums(), _BUSIEST_OF_NODE),
            users=_usage(self._guard.usage_by_user.sums(), _BUSIEST_OF_NODE),
            nodes=[pb.ActivityNode(name=self._node.name, requests=len(running))],
            window_s=WINDOW_S,
        )

    def cancel(self, request_id: str, admin: str) -> pb.CancelRequestResponse | None:
        """Cancels a running request of this process for an admin, but only if it is certain that
        the request then changes nothing. Returns None if it is unknown.
        """
        running = self._running()
        ctx = next((each for each in running if self._id(each) == request_id), None)
        if ctx is None:
            return None
        operation = running[ctx]
        request = self._message(ctx, operation)
        if request.cancellable:
            reason = CancelledByAdmin(
                f"the admin {admin!r} cancelled this request",
                unchanged=True,
                next_step="ask that admin before you retry",
            )
            if operation is None:
                ctx.end(reason)
            else:
                operation.stop(reason)
        return pb.CancelRequestResponse(cancelled=request.cancellable, request=request)

    def _running(self) -> dict[RequestContext, RunningImport | None]:
        """Maps the context of each running request to its import, or to None.

        An import outlasts its call, and keeps its context. A context without an action is a
        connection.
        """
        running: dict[RequestContext, RunningImport | None] = {
            ctx: None for ctx in self._guard.contexts if ctx.action not in ("", GET_ACTIVITY)
        }
        return running | {each.ctx: each for each in self._imports() if each.ctx}

    def _id(self, ctx: RequestContext) -> str:
        return f"{self._node.name}/{ctx.number:x}"

    def _message(self, ctx: RequestContext, operation: RunningImport | None) -> pb.RunningRequest:
        proposed = ctx.has_proposed if operation is None else operation.proposed
        return pb.RunningRequest(
            id=self._id(ctx),
            node=self._node.name,
            user=ctx.identity.user or ANYONE,
            repository=ctx.repository,
            action=ctx.action,
            via=ctx.via,
            client=ctx.client,
            phase=ctx.phases.current if operation is None else operation.phase,
            age_s=ctx.phases.age_s(),
            cpu_s=ctx.usage.cpu_s,
            received_bytes=ctx.usage.received_bytes,
            sent_bytes=ctx.usage.sent_bytes,
            cancellable=not proposed and ctx.action not in self._on_cluster,
        )


class Activity:
    """Reports the running requests and the busiest users and repositories, and cancels requests.

    Works without a leader.
    """

    def __init__(
        self,
        features: FeatureChecks,
        fronts: FrontActivity,
        guard: Guard,
        peers: PeerChannels,
        queries: QueryWorkers,
        states: States,
        node: NodeSection,
    ) -> None:
        self.own = ProcessActivity(guard, node, features.running_imports)
        self._fronts = fronts
        self._peers = peers
        self._queries = queries
        self._states = states
        self._node = node

    async def of_node(self) -> pb.GetActivityResponse:
        """Returns this node's running requests, and its busiest repositories and users."""
        self._queries.charge_running_jobs()
        answer = self._joined([self.own.report(), *await self._fronts.activity()], _BUSIEST_OF_NODE)
        answer.nodes[0].requests = sum(process.requests for process in answer.nodes)
        answer.nodes[0].name = self._node.name
        answer.nodes[0].problem = max(process.problem for process in answer.nodes)
        del answer.nodes[1:], answer.requests[_REQUESTS_MAX:]
        return answer

    async def of_cluster(self, authorization: str) -> pb.GetActivityResponse:
        """Returns the running requests and the busiest repositories and users of all nodes. Each
        other node checks `authorization` itself.
        """
        others = await self.other_nodes()
        parts = await asyncio.gather(*(self._part_of(node, authorization) for node in others))
        return self._joined([*parts, await self.of_node()], _BUSIEST)

    def _joined(self, parts: list[pb.GetActivityResponse], count: int) -> pb.GetActivityResponse:
        requests = [request for part in parts for request in part.requests]
        requests.sort(key=lambda request: (request.action in self.own.endless, -request.age_s))
        return pb.GetActivityResponse(
            requests=requests,
            repositories=_sum((part.repositories for part in parts), count),
            users=_sum((part.users for part in parts), count),
            nodes=sorted((node for part in parts for node in part.nodes), key=lambda n: n.name),
            window_s=WINDOW_S,
        )

    async def other_nodes(self) -> list[NodeRow]:
        """Returns the other nodes that this node's copy of the directory lists."""
        try:
            nodes = await self._states.in_thread(self._states.reader(GROUP_DIRECTORY).nodes)
        except Unavailable:  # no state yet: the node is forming its cluster
            return []
        return [node for node in nodes if node.name != self._node.name]

    async def cancel(self, request_id: str, admin: str) -> pb.CancelRequestResponse:
        """Cancels a running request of this node for an admin, but only if it is certain that the
        request then changes nothing. Raises NotFound.
        """
        answer = self.own.cancel(request_id, admin) or await self._fronts.cancel(request_id, admin)
        if answer is None:
            raise NotFound(
                f"request {request_id!r} is not running, so nothing was cancelled",
                next_step="list the running requests with: quorepo top",
            )
        return answer

    async def _part_of(self, node: NodeRow, authorization: str) -> pb.GetActivityResponse:
        try:
            return await self._peers.ask(
                node.grpc_address, _METHOD, pb.GetActivityRequest(), pb.GetActivityResponse,
                authorization, _PEER_TIMEOUT_S,
            )  # fmt: skip
        except NoAnswer as why:
            return pb.GetActivityResponse(nodes=[pb.ActivityNode(name=node.name, problem=str(why))])


def node_of(request_id: str) -> str:
    """Returns the node that runs a request, which is encoded in the request's id. Raises
    InvalidArgument.
    """
    node, _, number = request_id.partition("/")
    if not (node and number) or len(request_id) > 100:
        raise InvalidArgument(
            f"{request_id[:100]!r} is not a request id, which looks like 'n1/3f9a0c17'",
            next_step="list the running requests with: quorepo top",
        )
    return node


def _sum(parts: Iterable[Iterable[pb.Usage]], count: int) -> list[pb.Usage]:
    return _usage(summed((each.name, each) for part in parts for each in part), count)


def _usage(sums: Mapping[str, Usage], count: int) -> list[pb.Usage]:
    rows = [
        pb.Usage(
            name=name,
            requests=used.requests,
            cpu_s=used.cpu_s,
            received_bytes=used.received_bytes,
            sent_bytes=used.sent_bytes,
        )
        for name, used in busiest(sums, count).items()
    ]
    return sorted(rows, key=lambda row: (-row.cpu_s, row.name))

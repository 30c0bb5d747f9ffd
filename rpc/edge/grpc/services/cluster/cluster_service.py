"""ClusterService of quorepo.v1: the status of the cluster, and changes of its members."""

import contextlib
import dataclasses
import itertools
import shlex
import time

from quorepo.cluster.state.lookups.members import ChangeRow
from quorepo.cluster.state.machine.membership import HISTORY_ROWS_MAX
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.call_record import TOKEN_ID_CHARACTERS
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.conversions import timestamp
from quorepo.rpc.edge.health.cluster_status import ClusterStatus
from quorepo.rpc.edge.health.own_status import OwnStatus
from quorepo.rpc.edge.maintenance.history_cuts import HistoryCuts
from quorepo.rpc.edge.maintenance.time_rewind import TimeRewind
from quorepo.rpc.edge.members.member_changes import MemberRequest, Members
from quorepo.rpc.edge.members.member_views import (
    change_message,
    configuration_messages,
    join_token_message,
    verification_message,
)
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.origin import Origins
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.errors import DamagedState, InvalidArgument, NotFound, Unavailable
from quorepo.v1 import cluster_pb2, cluster_pb2_grpc

_JOIN_TOKEN_TIMEOUT_S = 15.0
_HISTORY_DEFAULT = 100
_MIRRORS_NAMED_MAX = 10

_Change = (
    cluster_pb2.AddNodeRequest
    | cluster_pb2.PromoteNodeRequest
    | cluster_pb2.DemoteNodeRequest
    | cluster_pb2.RemoveNodeRequest
    | cluster_pb2.ReplaceNodeRequest
)


@dataclasses.dataclass(eq=False, repr=False)
class ClusterService(cluster_pb2_grpc.ClusterServiceServicer):
    """Serves the cluster's status and membership calls. See protos/quorepo/v1/cluster.proto."""

    cluster_status: ClusterStatus
    core: Core
    directory: Directory
    guard: Guard
    history_cuts: HistoryCuts
    members: Members
    own_status: OwnStatus
    tasks: Tasks
    time_rewind: TimeRewind
    origins: Origins

    async def GetStatus(
        self, request: cluster_pb2.GetStatusRequest, context: Context
    ) -> cluster_pb2.GetStatusResponse:
        """Returns the cluster as this node sees it. Works without a leader, and without a core."""
        await self.guard.authorize("read")
        return await self._status(context, this_node_only=request.this_node_only)

    async def _status(
        self, context: Context, *, this_node_only: bool
    ) -> cluster_pb2.GetStatusResponse:
        timeout_s = time_left_s(context, CORE_TIMEOUT_S)
        status = await self.cluster_status.take(timeout_s, this_node_only=this_node_only)
        guard, identity = self.guard, caller()
        with contextlib.suppress(DamagedState):  # the status reports it
            for node in status.nodes:
                if node.name == status.answered_by:
                    node.serving.upkeep[:] = self.own_status.maintenance_runs(
                        lambda path: (
                            identity.reads_all
                            or guard.may(identity, "read", self.directory.resource(path))
                        )
                    )
                if node.stuck_webhooks and guard.may(identity, "admin"):
                    node.stuck_webhooks[:] = self.cluster_status.stuck_webhooks()
        troubled = map(self.directory.resource, self.cluster_status.troubled_mirror_paths())
        own = (resource.path for resource in troubled if guard.administers(identity, resource))
        with contextlib.suppress(Unavailable):  # the status must come without a directory too
            status.troubled_mirror_paths.extend(itertools.islice(own, _MIRRORS_NAMED_MAX))
            if status.stalled_moves:
                moves = await self.cluster_status.stalled_moves()
                status.stalled_moves[:] = [self._arguments(m.source, m.target) for m in moves]
        return status

    def _arguments(self, *folders: str) -> str:
        """Quotes folders for a command; empty unless the caller administers them all."""
        if not all(self.guard.administers(caller(), Resource(path)) for path in folders):
            return ""
        return "-- " * any(path.startswith("-") for path in folders) + shlex.join(folders)

    async def CreateJoinToken(
        self, request: cluster_pb2.CreateJoinTokenRequest, context: Context
    ) -> cluster_pb2.CreateJoinTokenResponse:
        """Creates a join token. Only this answer holds the token itself."""
        identity = caller()
        await self.guard.authorize("admin")
        self.origins.new(identity.user)  # a new request in the lines about it
        made = await self.core.create_join_token(
            request.node,
            float(request.lifetime_s),
            identity.user,
            time_left_s(context, _JOIN_TOKEN_TIMEOUT_S),
            request.keep_learner,
        )
        answer = cluster_pb2.CreateJoinTokenResponse(
            token=made.token,
            ca_fingerprint=made.ca_fingerprint,
            peer_addresses=made.peer_addresses,
            keep_learner=request.keep_learner,
        )
        answer.expire_time.FromMilliseconds(made.expires_ms)
        if (change := current_change()) is not None:
            change.details["token"] = made.token_digest.hex()[:TOKEN_ID_CHARACTERS]
        return answer

    async def ListJoinTokens(
        self, request: cluster_pb2.ListJoinTokensRequest, context: Context
    ) -> cluster_pb2.ListJoinTokensResponse:
        """Lists the tokens with which new nodes may join."""
        await self.guard.authorize("admin")
        rows = await self.members.join_tokens()
        now_ms = time.time_ns() // 1_000_000
        return cluster_pb2.ListJoinTokensResponse(
            tokens=[join_token_message(row, now_ms) for row in rows]
        )

    async def RevokeJoinToken(
        self, request: cluster_pb2.RevokeJoinTokenRequest, context: Context
    ) -> cluster_pb2.RevokeJoinTokenResponse:
        """Revokes an unused join token."""
        await self.guard.authorize("admin")
        row = await self.members.revoke(
            request.id, MemberRequest(caller().user, request.request_id)
        )
        message = join_token_message(row, time.time_ns() // 1_000_000)
        return cluster_pb2.RevokeJoinTokenResponse(token=message)

    # ---- members

    async def ListNodes(
        self, request: cluster_pb2.ListNodesRequest, context: Context
    ) -> cluster_pb2.ListNodesResponse:
        """Lists the nodes, with any running membership change."""
        await self.guard.authorize("read")
        status = await self._status(context, this_node_only=False)
        response = cluster_pb2.ListNodesResponse(nodes=status.nodes, level=status.level)
        with contextlib.suppress(Unavailable):  # no state yet
            running = (await self.members.desired_members()).running
            if running is not None:
                groups = await self._core_status(context)
                response.running.CopyFrom(change_message(running, groups))
        return response

    async def GetNode(
        self, request: cluster_pb2.GetNodeRequest, context: Context
    ) -> cluster_pb2.GetNodeResponse:
        """Returns one node's status and its replicas."""
        await self.guard.authorize("read")
        status = await self._status(context, this_node_only=False)
        node = next((node for node in status.nodes if node.name == request.node), None)
        if node is None:
            raise NotFound(f"there is no node {request.node!r}", next_step="quorepo node list")
        return cluster_pb2.GetNodeResponse(
            node=node,
            replicas=[
                cluster_pb2.ReplicaOfNode(group=group.group, replica=replica)
                for group in status.groups
                for replica in group.replicas
                if replica.node == request.node
            ],
        )

    async def AddNode(
        self, request: cluster_pb2.AddNodeRequest, context: Context
    ) -> cluster_pb2.MembershipResponse:
        """Begins to add a node to the cluster."""
        asked = await self._asked(request)
        return await self._answer(
            await self.members.add(request.node, request.peer_address, request.keep_learner, asked)
        )

    async def PromoteNode(
        self, request: cluster_pb2.PromoteNodeRequest, context: Context
    ) -> cluster_pb2.MembershipResponse:
        """Promotes a learner to a voter."""
        asked = await self._asked(request)
        return await self._answer(await self.members.set_vote(request.node, asked, votes=True))

    async def DemoteNode(
        self, request: cluster_pb2.DemoteNodeRequest, context: Context
    ) -> cluster_pb2.MembershipResponse:
        """Demotes a voter to a learner."""
        asked = await self._asked(request)
        return await self._answer(await self.members.set_vote(request.node, asked, votes=False))

    async def RemoveNode(
        self, request: cluster_pb2.RemoveNodeRequest, context: Context
    ) -> cluster_pb2.MembershipResponse:
        """Begins to remove a node from the cluster."""
        asked = await self._asked(request)
        return await self._answer(await self.members.remove(request.node, asked))

    async def ReplaceNode(
        self, request: cluster_pb2.ReplaceNodeRequest, context: Context
    ) -> cluster_pb2.MembershipResponse:
        """Begins to replace a member that comes back with an empty disk."""
        asked = await self._asked(request)
        return await self._answer(
            await self.members.replace(request.node, request.peer_address, asked)
        )

    async def GetMembershipChange(
        self, request: cluster_pb2.GetMembershipChangeRequest, context: Context
    ) -> cluster_pb2.MembershipChange:
        """Returns a membership change, with its progress if it is running."""
        await self.guard.authorize("read")
        row = await self.members.change(_change_id(request.change_id))
        return change_message(row, None if row.ended else await self._core_status(context))

    async def ListMembershipChanges(
        self, request: cluster_pb2.ListMembershipChangesRequest, context: Context
    ) -> cluster_pb2.ListMembershipChangesResponse:
        """Lists the newest membership changes and Raft configurations."""
        await self.guard.authorize("read")
        limit = min(request.limit or _HISTORY_DEFAULT, HISTORY_ROWS_MAX)
        rows, found = await self.members.history(limit)
        return cluster_pb2.ListMembershipChangesResponse(
            changes=[change_message(row) for row in rows],
            configurations=configuration_messages(found)[:limit],
        )

    async def CancelMembershipChange(
        self, request: cluster_pb2.CancelMembershipChangeRequest, context: Context
    ) -> cluster_pb2.MembershipChange:
        """Cancels a running membership change."""
        await self.guard.authorize("admin")
        asked = MemberRequest(caller().user, request.request_id)
        row = await self.members.cancel(_change_id(request.change_id), asked)
        return change_message(row, await self._core_status(context))

    async def DrainNode(
        self, request: cluster_pb2.DrainNodeRequest, context: Context
    ) -> cluster_pb2.DrainNodeResponse:
        """Marks a node as draining, to prepare for stopping it."""
        return await self._drain(request, context, draining=True)

    async def UndrainNode(
        self, request: cluster_pb2.UndrainNodeRequest, context: Context
    ) -> cluster_pb2.DrainNodeResponse:
        """Clears a node's draining mark."""
        return await self._drain(request, context, draining=False)

    async def _drain(
        self,
        request: cluster_pb2.DrainNodeRequest | cluster_pb2.UndrainNodeRequest,
        context: Context,
        *,
        draining: bool,
    ) -> cluster_pb2.DrainNodeResponse:
        await self.guard.authorize("admin")
        asked = MemberRequest(caller().user, request.request_id, request.dry_run)
        plan = await self.members.drain(request.node, draining, asked)
        status = await self._status(context, this_node_only=False)
        node = next((node for node in status.nodes if node.name == request.node), None)
        return cluster_pb2.DrainNodeResponse(plan=plan, node=node)

    async def TransferLeader(
        self, request: cluster_pb2.TransferLeaderRequest, context: Context
    ) -> cluster_pb2.TransferLeaderResponse:
        """Transfers the Raft leadership of one group, or of all."""
        await self.guard.authorize("admin")
        groups = [request.group] if request.HasField("group") else []
        asked = MemberRequest(caller().user, dry_run=request.dry_run)
        plan, transfers = await self.members.transfer(groups, request.to_node, asked)
        return cluster_pb2.TransferLeaderResponse(plan=plan, transfers=transfers)

    async def Verify(
        self, request: cluster_pb2.VerifyRequest, context: Context
    ) -> cluster_pb2.VerifyResponse:
        """Starts the verification of every node's packs, or reports its progress."""
        await self.guard.authorize("admin")
        timeout_s = time_left_s(context, CORE_TIMEOUT_S)
        return verification_message(await self.core.verify(request.start, timeout_s))

    async def CutHistory(
        self, request: cluster_pb2.CutHistoryRequest, context: Context
    ) -> cluster_pb2.CutHistoryResponse:
        """Deletes the records of changes to refs, paths and access before a given time; continues
        when the client disconnects.
        """
        await self.guard.authorize("admin")
        wanted_ms = request.before.seconds * 1000 + request.before.nanos // 1_000_000
        if not 0 < wanted_ms < 2**63:
            raise InvalidArgument("CutHistory needs `before`, a time after 1970")
        work = self.history_cuts.cut(self.origins.new(caller().user), wanted_ms)
        rows, before_ms = await self.tasks.finish(work, "cut history")
        return cluster_pb2.CutHistoryResponse(
            rows=rows, before=timestamp(before_ms) if before_ms else None
        )

    async def RewindTime(
        self, request: cluster_pb2.RewindTimeRequest, context: Context
    ) -> cluster_pb2.RewindTimeResponse:
        """Sets log time back; continues when the client disconnects."""
        await self.guard.authorize("admin")
        work = self.time_rewind.run(request, self.origins.new(caller().user))
        return await self.tasks.finish(work, "rewind time")

    async def FinishUpgrade(
        self, request: cluster_pb2.FinishUpgradeRequest, context: Context
    ) -> cluster_pb2.FinishUpgradeResponse:
        """Raises the cluster's feature level after all nodes were upgraded."""
        await self.guard.authorize("admin")
        status = await self._status(context, this_node_only=False)
        asked = MemberRequest(caller().user, dry_run=request.dry_run)
        former, level = await self.members.finish_upgrade(status.nodes, asked)
        return cluster_pb2.FinishUpgradeResponse(level=level, former_level=former)

    async def _asked(self, request: _Change) -> MemberRequest:
        await self.guard.authorize("admin")
        return MemberRequest(
            caller().user,
            request.request_id,
            request.dry_run,
            request.force,
            request.confirm_cluster,
        )

    async def _answer(
        self, answer: tuple[cluster_pb2.MembershipPlan, ChangeRow | None]
    ) -> cluster_pb2.MembershipResponse:
        plan, row = answer
        change = None if row is None else change_message(row)
        return cluster_pb2.MembershipResponse(plan=plan, change=change)

    async def _core_status(self, context: Context) -> core_pb2.CoreStatus:
        return await self.own_status.core_status(time_left_s(context, CORE_TIMEOUT_S))


def _change_id(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise InvalidArgument(
            f"{text[:80]!r} is not a valid change id", next_step="quorepo cluster history"
        ) from None

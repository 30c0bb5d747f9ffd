"""The edge's client for the core process: proposals, read index, replication, status and metrics.

It retries calls over the private socket, and decides what a caller may conclude from a failure. It
relies on Raft ordering a command once per request id.

A verdict "not applied" speaks for one attempt only (cluster/DESIGN.md, invariant 8): when an
earlier attempt of the same call broke midway, the call ends with a result or with `OutcomeUnknown`,
never with "not applied".
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import Message

from quorepo.cluster.core_calls import MESSAGE_BYTES_MAX, NEXT_STEP_KEY, NO_MAJORITY_STEP, CoreCalls
from quorepo.cluster.state.generations import refuse_out_of_service
from quorepo.internal.v1 import archiver_pb2, core_pb2, core_pb2_grpc, log_pb2
from quorepo.rpc.edge.core_client.batches import ProposalBatches
from quorepo.rpc.edge.core_client.rejections import (
    MembersTooOld,
    NeededAgain,
    check_result_for,
)
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.record import current_change
from quorepo.storage.certainty import Certainty
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    DamagedState,
    InvalidArgument,
    LimitExceeded,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    QuorepoError,
    Rejected,
    StorageFull,
    Unavailable,
)
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import get_logged_request

PROPOSE_TIMEOUT_S = 10.0  # for a command to be applied, where the caller has no deadline
CORE_TIMEOUT_S = 4.0  # for a status; above what the core gives its peers
_RETRY_PAUSE_S = 0.05
_REPLACEMENT_PAUSE_S = 2.0
_COPY_BYTES_PER_S_MIN = 16 * 1024  # the core ends a copy that stalls much sooner
_ANSWER_MARGIN_S = 0.5  # extra time for the core's answer after its deadline

# These commands only keep the two groups in step; none of them is the change that a client wants.
_MERE_STEPS = ("reserve_path", "release_path", "bury_repository")

UploadRequest = core_pb2.ReplicateLfsFilesRequest | core_pb2.ReplicateUploadRequest


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """This node's applied index in one Raft group, taken when a read index was confirmed."""

    group: int
    generation: int
    index: int
    lag: core_pb2.GroupLag | None = None  # of a partial read that ended before `index`


class Core:
    """Calls the core (Raft) process over a private unix socket, and survives its restarts."""

    def __init__(
        self,
        socket_path: Path | str,
        data_dir: Path | None = None,
    ) -> None:
        """Connects lazily. Linux limits `socket_path` to 107 bytes. `data_dir` shows whether the
        core is away for a repair."""
        self._data_dir = data_dir
        self._socket_path = str(socket_path)
        self._channel = grpc.aio.insecure_channel(
            f"unix:{self._socket_path}",
            options=[
                ("grpc.initial_reconnect_backoff_ms", 50),
                ("grpc.min_reconnect_backoff_ms", 50),
                ("grpc.max_reconnect_backoff_ms", 250),
                ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
                ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
                ("grpc.use_local_subchannel_pool", 1),
            ],
        )
        self._stub = core_pb2_grpc.CoreStub(self._channel)
        self._calls = CoreCalls(socket_path)
        self._batches = ProposalBatches(self._calls)

    async def close(self) -> None:
        """Closes the connections; calls under way are cancelled."""
        await self._calls.close()
        await self._channel.close()

    async def propose(
        self, group: int, command: log_pb2.Command, timeout_s: float
    ) -> log_pb2.Result:
        """Commits one command through Raft; every attempt carries the command's own request id.

        Returns:
            What apply said; never a rejection.

        Raises:
            Unavailable: certainly not applied: no leader, queue full, no core.
            OutcomeUnknown: it may have been applied, or may be later.
            QuorepoError: the command was rejected, see `check_result`.
        """
        with Phase("commit"):
            return await self._propose(group, command, timeout_s)

    async def _propose(
        self, group: int, command: log_pb2.Command, timeout_s: float
    ) -> log_pb2.Result:
        """Sends the command to the core until its outcome is known, or the time is over."""
        change = current_change()
        if change is not None and command.WhichOneof("kind") not in _MERE_STEPS:
            change.is_proposed = True

        deadline = _Deadline(timeout_s)
        payload = command.SerializeToString(deterministic=True)
        may_batch = self._batches.can_batch(command, len(payload))
        send = self._batches.propose if may_batch else self._calls.call

        # Once an attempt may have been applied, the refusal of a later one proves nothing, and is
        # not raised. Only apply's result, which is the same for all attempts, ends that doubt.
        certainty: Certainty[str] = Certainty()
        while True:
            response: core_pb2.ProposeResponse | None = None
            if await self._connected(deadline):
                request = core_pb2.ProposeRequest(
                    group=group, encoded_command=payload, timeout_ms=deadline.left_ms()
                )
                try:
                    failpoint("edge.propose.before_send")
                    response = await send(request, deadline.left_s() + _ANSWER_MARGIN_S)
                    failpoint("edge.propose.after_answer")
                except InvalidArgument:
                    if certainty.is_certain():
                        raise
                except grpc.aio.AioRpcError as error:
                    refused = _refusal(error)
                    if refused is not None and certainty.is_certain():
                        raise refused from error
                    certainty.note_unknown(error.details() or error.code().name.lower())

            if response is not None:
                if response.outcome == core_pb2.OUTCOME_APPLIED:
                    return check_result_for(command, response.result)
                if response.outcome != core_pb2.OUTCOME_NOT_APPLIED:
                    certainty.note_unknown(response.reason or "the core does not know")
                elif certainty.is_certain():
                    raise _not_applied(response)

            if deadline.left_s() <= _RETRY_PAUSE_S:
                raise _no_core() if certainty.is_certain() else _unknown(certainty.unknown_cause)
            await asyncio.sleep(_RETRY_PAUSE_S)

    async def read_index(
        self, groups: Sequence[int], timeout_s: float, partial: bool = False
    ) -> Mapping[int, Position]:
        """Gets a read index from each group's leader, and waits until this node has applied the log
        up to it.

        With `partial`, it does not wait for entries that the storage group's log lacks.

        Returns:
            The position of each group; a reader that opens its snapshot now sees at least that.

        Raises:
            Unavailable: no leader, or this node did not catch up, within `timeout_s`.
        """

        async def call(deadline: _Deadline) -> core_pb2.CoreReadIndexResponse:
            answer: core_pb2.CoreReadIndexResponse = await self._calls.call(
                core_pb2.CoreReadIndexRequest(
                    groups=groups, timeout_ms=deadline.left_ms(), partial=partial
                ),
                deadline.left_s() + _ANSWER_MARGIN_S,
            )
            return answer

        if not self._calls.is_connected:
            self._refuse_during_repair(groups)

        response = await self._until_answered(call, timeout_s)
        return {
            one.group: Position(
                one.group, one.generation, one.index, one.lag if one.HasField("lag") else None
            )
            for one in response.positions
        }

    async def replicate_pack(
        self,
        group: int,
        repository_id: str,
        pack: log_pb2.PackAddition,
        timeout_s: float,
        replacement: log_pb2.Command | None = None,
    ) -> Sequence[str]:
        """Copies a pack from this node's quarantine to a majority, the leader included.

        `replacement` is the command by which the pack will replace other packs. With it, the pack
        goes to every reachable replica, and each replica checks it against those packs.

        Returns:
            The names of the nodes that hold it durably.

        Raises:
            Unavailable: after `timeout_s` no majority has it or is receiving it. Harmless: nothing
                refers to it yet.
            Rejected: a replica found the replacement wrong.
        """

        async def call(deadline: _Deadline) -> core_pb2.ReplicatePackResponse:
            answer: core_pb2.ReplicatePackResponse = await self._stub.ReplicatePack(
                core_pb2.ReplicatePackRequest(
                    group=group,
                    repository_id=repository_id,
                    pack=pack,
                    timeout_ms=deadline.left_ms(),
                    replacement=replacement,
                    request_id=_asked_as(),
                ),
                timeout=deadline.left_s() + copy_s + _ANSWER_MARGIN_S,
            )
            return answer

        copy_s = timeout_s + (pack.pack_bytes + pack.index_bytes) / _COPY_BYTES_PER_S_MIN
        # Every replica reads the whole replacement, so retry it less often.
        pause_s = _RETRY_PAUSE_S if replacement is None else _REPLACEMENT_PAUSE_S
        response = await self._until_answered(call, timeout_s, pause_s)
        return tuple(response.replicas)

    async def replicate_upload(self, request: UploadRequest, timeout_s: float) -> None:
        """Copies LFS files to a majority of the nodes: whole small files, or the part of a large
        file that has been uploaded so far; see core.proto.

        Raises:
            Unavailable, StorageFull: harmless, nothing refers to the files yet.
        """

        async def call(deadline: _Deadline) -> core_pb2.ReplicateLfsResponse:
            request.timeout_ms = deadline.left_ms()
            answer: core_pb2.ReplicateLfsResponse = await self._calls.call(
                request, deadline.left_s() + _ANSWER_MARGIN_S
            )
            return answer

        with Phase("replicate"):
            response = await self._until_answered(call, timeout_s)
        if response.no_room:
            raise StorageFull(response.refusal.reason, next_step=response.refusal.next_step)
        if response.HasField("refusal"):
            raise _not_applied(response.refusal)

    async def load(self, request: core_pb2.LoadRequest, timeout_s: float) -> core_pb2.LoadResponse:
        """Starts or joins the download of a repository's packs or LFS files from cold storage, and
        reports its progress. Raises Unavailable without a core.
        """
        if not request.HasField("readers"):
            return await self._ask(self._stub.Load, request, timeout_s)

        # A frequent report, which waits for nothing.
        response: core_pb2.LoadResponse = await self._ask_directly(request, timeout_s)
        return response

    async def renew_leases(
        self, request: core_pb2.RenewLeasesRequest, timeout_s: float
    ) -> core_pb2.RenewLeasesResponse:
        """Renews the time-limited pins that keep this node from evicting the packs of repositories
        in use, and reports the pins that were lost. Raises Unavailable without a core.
        """
        return await self._ask(self._stub.RenewLeases, request, timeout_s)

    async def evict(
        self, request: core_pb2.CoreEvictRequest, timeout_s: float
    ) -> core_pb2.CoreEvictResponse:
        """Deletes this node's copies of a repository's files that are in cold storage. Raises
        Unavailable without a core.
        """
        return await self._ask(self._stub.Evict, request, timeout_s)

    async def claim_tier(self, timeout_s: float) -> log_pb2.EnableTier:
        """Claims an empty cold storage location for this cluster, by writing a tier id into it.
        Raises Rejected, Unavailable.
        """
        request = core_pb2.ClaimTierRequest()
        return await self._ask(self._stub.ClaimTier, request, timeout_s)

    async def store(self, request: core_pb2.CoreStoreRequest, timeout_s: float) -> log_pb2.Stored:
        """Uploads the next batch of a repository's files to cold storage. Raises Rejected,
        Unavailable.
        """
        return await self._ask(self._stub.Store, request, timeout_s)

    async def status(
        self,
        timeout_s: float = 5.0,
        *,
        this_node_only: bool = False,
        file_user: str = "",
        backup_request: archiver_pb2.BackupWish | None = None,
    ) -> core_pb2.CoreStatus:
        """Returns the status of the core and of every group.

        The core also asks the other nodes for their views, unless `this_node_only` is set.
        Each view says whether that node's file of users has the name `file_user`.
        Each node passes `backup_request` on to its archiver.

        Raises:
            Unavailable: no core within `timeout_s`.
        """
        request = core_pb2.CoreStatusRequest(
            this_node_only=this_node_only, file_user=file_user, backup_wish=backup_request
        )
        response: core_pb2.CoreStatus = await self._ask_directly(request, timeout_s)
        return response

    async def report_access(self, request: core_pb2.ReportAccessRequest, timeout_s: float) -> None:
        """Reports the state of this edge's authentication, such as the users in its users file, to
        the core, which includes it in the node's status. Raises Unavailable.
        """
        await self._ask_directly(request, timeout_s)

    async def create_join_token(
        self, node: str, lifetime_s: float, actor: str, timeout_s: float, keep_learner: bool
    ) -> core_pb2.CoreJoinTokenResponse:
        """Creates a token for one node to join. A retry is harmless: a lost token is never used.

        Raises:
            InvalidArgument, Rejected: not with this name or time, or not on this node.
            Unavailable: no core, or no leader, within `timeout_s`.
        """
        request = core_pb2.CoreJoinTokenRequest(
            node=node,
            lifetime_ms=int(lifetime_s * 1000),
            actor=actor,
            request_id=_asked_as(),
            keep_learner=keep_learner,
        )
        return await self._ask(self._stub.CreateJoinToken, request, timeout_s)

    async def metrics(self, timeout_s: float = 2.0) -> bytes:
        """Returns the core process's metrics in Prometheus' text format.

        Raises:
            Unavailable: no core within `timeout_s`.
        """
        response: core_pb2.CoreMetrics = await self._ask(
            self._stub.GetMetrics, core_pb2.CoreMetricsRequest(), timeout_s
        )
        return response.text

    async def identify_node(
        self, node: str, peer_address: str, timeout_s: float
    ) -> core_pb2.IdentifyNodeResponse:
        """Asks which node listens at a peer address; `problem` is set if no node answers.

        Raises:
            Unavailable: no core within `timeout_s`.
        """

        async def call(deadline: _Deadline) -> core_pb2.IdentifyNodeResponse:
            answer: core_pb2.IdentifyNodeResponse = await self._stub.IdentifyNode(
                core_pb2.IdentifyNodeRequest(
                    node=node, peer_address=peer_address, timeout_ms=deadline.left_ms()
                ),
                timeout=deadline.left_s() + _ANSWER_MARGIN_S,
            )
            return answer

        return await self._until_answered(call, timeout_s)

    async def verify(self, start: bool, timeout_s: float) -> core_pb2.CoreVerifyResponse:
        """Returns the status of the check of all packs on every node, and first starts one if
        `start` is set. Raises Unavailable.
        """

        async def call(deadline: _Deadline) -> core_pb2.CoreVerifyResponse:
            answer: core_pb2.CoreVerifyResponse = await self._stub.Verify(
                core_pb2.CoreVerifyRequest(start=start),
                timeout=deadline.left_s() + _ANSWER_MARGIN_S,
            )
            return answer

        return await self._until_answered(call, timeout_s)

    async def transfer_leader(
        self, group: int, to_node: str, timeout_s: float
    ) -> core_pb2.CoreTransferResponse:
        """Transfers a group's Raft leadership, through whichever node leads; `problem` is set if
        that failed.

        Raises:
            Unavailable: no core within `timeout_s`.
        """

        async def call(deadline: _Deadline) -> core_pb2.CoreTransferResponse:
            answer: core_pb2.CoreTransferResponse = await self._stub.TransferLeader(
                core_pb2.CoreTransferRequest(
                    group=group, to_node=to_node, timeout_ms=deadline.left_ms()
                ),
                timeout=deadline.left_s() + _ANSWER_MARGIN_S,
            )
            return answer

        return await self._until_answered(call, timeout_s)

    def _refuse_during_repair(self, groups: Sequence[int]) -> None:
        """Raises CannotCatchUp if the core is restarting for a repair, which ends this process. git
        takes a connection that breaks after a 401 for a wrong password, and erases it."""
        if self._data_dir is None:
            return

        try:
            for group in groups:
                refuse_out_of_service(GroupLayout(self._data_dir, group))
        except DamagedState as error:
            raise CannotCatchUp(error.message, next_step=error.next_step) from error

    async def _connected(self, deadline: _Deadline) -> bool:
        """Waits for the core. Returns False at the deadline; nothing was sent then."""
        if self._calls.is_connected:
            return True
        try:
            await asyncio.wait_for(self._calls.connected(), max(deadline.left_s(), 0.001))
        except TimeoutError:
            return False
        return True

    async def _ask[Response](
        self, method: Callable[..., Awaitable[Response]], request: Message, timeout_s: float
    ) -> Response:
        """Calls a gRPC method with the same idempotent request until it is answered."""
        return await self._until_answered(
            lambda deadline: method(request, timeout=deadline.left_s()), timeout_s
        )

    async def _ask_directly(self, request: Message, timeout_s: float) -> Any:
        """Does as `_ask`, through `CoreCalls`, where the request's type selects the method."""
        return await self._until_answered(
            lambda deadline: self._calls.call(request, deadline.left_s()), timeout_s
        )

    async def _until_answered[Response](
        self,
        call: Callable[[_Deadline], Awaitable[Response]],
        timeout_s: float,
        pause_s: float = _RETRY_PAUSE_S,
    ) -> Response:
        """Retries an idempotent call until it is answered or the deadline has passed."""
        deadline = _Deadline(timeout_s)
        while True:
            if not await self._connected(deadline):
                raise _no_core()
            try:
                return await call(deadline)
            except grpc.aio.AioRpcError as error:
                refused = _refusal(error)
                if refused is not None:
                    raise refused from error
                if deadline.left_s() <= pause_s:
                    message = error.details() or error.code().name.lower()
                    raise Unavailable(message, next_step=NO_MAJORITY_STEP) from error
            await asyncio.sleep(pause_s)


def _asked_as() -> bytes:
    """Returns the id of this task's request, for the logs of other processes and nodes."""
    work = get_logged_request()
    return b"" if work is None else work.request_id


class _Deadline:
    """A call's deadline, on the event loop's clock."""

    def __init__(self, timeout_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._at = self._loop.time() + timeout_s

    def left_s(self) -> float:
        return max(0.0, self._at - self._loop.time())

    def left_ms(self) -> int:
        return max(1, int(self.left_s() * 1000))


def _unknown(unknown_cause: str) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"the outcome is not known: {unknown_cause}", next_step="check the refs, or retry"
    )


def _no_core() -> Unavailable:
    return Unavailable("this node's core is not running", next_step="try again")


def _not_applied(response: core_pb2.ProposeResponse) -> QuorepoError:
    if response.obstacle == core_pb2.OBSTACLE_TOO_LARGE:
        return LimitExceeded(response.reason, limit="raft.command_bytes_max")
    kind = _OBSTACLES.get(response.obstacle, Unavailable)
    return kind(response.reason, next_step=response.next_step)


def _refusal(error: grpc.aio.AioRpcError) -> QuorepoError | None:
    """The error that the core answered with on purpose; None when the call itself broke."""
    details: Any = error.details() or ""
    code = error.code()
    if code == grpc.StatusCode.RESOURCE_EXHAUSTED:
        return LimitExceeded(details, limit="raft.command_bytes_max")
    kind = _REFUSALS.get(code)
    if kind is None:
        return None
    advice = (error.trailing_metadata() or {}).get(NEXT_STEP_KEY)
    next_step = advice.decode() if isinstance(advice, bytes) else ""
    return kind(details.removesuffix(f"; {next_step}"), next_step=next_step)


class CannotCatchUp(Unavailable):
    """Raised when a full disk or a damaged state keeps this node from catching up."""


class TierUnavailable(Unavailable):
    """Raised when an operator's cold storage command fails because of the store or a node.

    The client does not retry the command.
    """

    def __init__(self, message: str, *, next_step: str = "") -> None:
        super().__init__(message, next_step=next_step or "quorepo tier status", tier="fails")


_OBSTACLES: dict[int, type[QuorepoError]] = {
    core_pb2.OBSTACLE_MEMBERS_TOO_OLD: MembersTooOld,
    core_pb2.OBSTACLE_NEEDED_AGAIN: NeededAgain,
}
_REFUSALS: dict[grpc.StatusCode, type[QuorepoError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgument,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.OUT_OF_RANGE: CannotCatchUp,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
    grpc.StatusCode.FAILED_PRECONDITION: Rejected,
    grpc.StatusCode.ABORTED: TierUnavailable,
}

"""The gRPC server that the other nodes of the cluster call, behind mutual TLS.

Owns listening, identifying the caller, what a caller may ask, and the mapping of errors to status
codes; what the calls do lives in the transport, in packs, and in the handler that the core gives.

TLS refuses a caller without a valid certificate of the cluster's CA, before a method is reached.
"""

import contextlib
import functools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, NoReturn, Protocol

import grpc
from google.protobuf.message import DecodeError
from grpc import aio

from quorepo.cluster.peer.certificates import Credentials, node_of_names
from quorepo.cluster.peer.clients import (
    BULK_KEEPALIVE,
    Keepalive,
    reloading_server_credentials,
    server_options,
)
from quorepo.cluster.peer.incoming import Context
from quorepo.cluster.peer.join_token import is_joiner, token_digest
from quorepo.cluster.peer.raft_transport import PeerTransport
from quorepo.cluster.peer.roster import Roster, node_of_replica
from quorepo.internal.v1 import core_pb2, peer_pb2, peer_pb2_grpc
from quorepo.storage.errors import FatalError, QuorepoError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


class NodeHandler(Protocol):
    """Handles the peers' calls about identity, joining, status and leader transfer.

    The core implements it.
    """

    async def identify(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        """Returns this node's identity and cluster to a peer."""

    async def rejoin(self, request: peer_pb2.RejoinRequest) -> peer_pb2.RejoinResponse:
        """Handles a member's request to return as a new replica, after its disk was emptied."""

    async def join(
        self, request: peer_pb2.JoinRequest, token_digest: bytes
    ) -> peer_pb2.JoinResponse:
        """Handles a new node's request for a certificate, which a join token authorizes."""

    async def get_status(self, request: core_pb2.CoreStatusRequest) -> core_pb2.CoreStatus:
        """Returns this node's own status to a peer."""

    async def transfer_leader(
        self, request: core_pb2.CoreTransferRequest
    ) -> core_pb2.CoreTransferResponse:
        """Hands over a group's leadership at a peer's request, if this node leads."""


VerifyHandler = Callable[[core_pb2.CoreVerifyRequest], Awaitable[core_pb2.CoreNodeVerification]]


class PackHandler(Protocol):
    """Handles the peers' calls that bring packs to this node; see cluster/packs/receiver.py."""

    async def receive(
        self,
        requests: AsyncIterator[peer_pb2.StagePackRequest],
        enough: Callable[[], Awaitable[object]],
        sender: str,
    ) -> peer_pb2.StagePackResponse:
        """Receives a pack that a peer uploads, and stores it durably in quarantine."""

    async def serve_pull(
        self,
        request: peer_pb2.PullPackRequest,
        write: Callable[[peer_pb2.PullPackResponse], Awaitable[object]],
    ) -> None:
        """Downloads a pack from the third node that the calling peer names, and reports progress
        through `write`.
        """

    async def keep_lfs_files(
        self, request: peer_pb2.StageLfsFilesRequest, *, from_peer: bool
    ) -> None:
        """Stores the request's LFS files durably on this node, and verifies them if they are
        `from_peer`.
        """


class FetchHandler(Protocol):
    """Handles the peers' calls that fetch packs from this node; see cluster/packs/sender.py."""

    async def serve_batch(self, request: peer_pb2.FetchPacksRequest) -> list[bytes]:
        """Returns the contents of several small packs that a peer requests."""

    async def serve_fetch(
        self,
        request: peer_pb2.FetchPackRequest,
        write: Callable[[peer_pb2.FetchPackResponse], Awaitable[object]],
    ) -> None:
        """Streams a pack or LFS file to the peer that requests it."""


class SnapshotHandler(Protocol):
    """Handles the peers' requests for Raft snapshots; see cluster/snapshot/sender.py."""

    async def open(self, request: peer_pb2.OpenSnapshotRequest) -> peer_pb2.SnapshotManifest:
        """Returns the manifest of a snapshot for a peer to download, and makes the snapshot if
        needed.
        """

    async def read(
        self,
        request: peer_pb2.ReadSnapshotRequest,
        write: Callable[[peer_pb2.ReadSnapshotResponse], Awaitable[None]],
    ) -> None:
        """Streams a snapshot's database to a peer, from an offset."""


class PeerServer:
    """The gRPC server for the other nodes. It serves Raft and packs once `serve` was called."""

    def __init__(
        self,
        *,
        credentials: Credentials,
        node: NodeHandler,
        keepalive: Keepalive | None = None,
    ) -> None:
        self._credentials = credentials
        self._tls = reloading_server_credentials(lambda: self._credentials.pems)
        self._service = _PeerService(node)
        self._server = aio.server(
            interceptors=[_CallerCheck(self._service.caller_problem)],
            options=server_options(keepalive or BULK_KEEPALIVE),
        )
        peer_pb2_grpc.add_PeerServicer_to_server(self._service, self._server)

    async def start(self, address: str) -> int:
        """Listens at `address` ("host:port", port 0 picks one) and returns the port.

        Raises FatalError (EXIT_CONFIG) when the address can't be bound.
        """
        try:
            port = self._server.add_secure_port(address, self._tls)
        except RuntimeError as error:
            port, cause = 0, str(error)
        else:
            cause = "no port was bound"
        if port == 0:
            raise FatalError(
                f"cannot listen for peers at {address}: {cause}; "
                "stop what uses the port or change listen.peer",
                exit_code=FatalError.EXIT_CONFIG,
            )
        await self._server.start()
        return port

    def use_credentials(self, credentials: Credentials) -> None:
        """Sets the credentials of new connections."""
        self._credentials = credentials

    def serve(
        self,
        transport: PeerTransport,
        packs: PackHandler,
        fetches: FetchHandler,
        roster: Roster,
        snapshots: SnapshotHandler | None = None,
        verify: VerifyHandler | None = None,
    ) -> None:
        """Enables the Raft, pack and snapshot calls, once this node belongs to a cluster."""
        self._service.roster = roster
        self._service.transport = transport
        self._service.packs = packs
        self._service.fetches = fetches
        self._service.snapshots = snapshots
        self._service.verify = verify

    @contextlib.contextmanager
    def serving_copies(
        self, fetches: FetchHandler, snapshots: SnapshotHandler, roster: Roster
    ) -> Iterator[None]:
        """Lets peers download packs and snapshots during the `with` block, although this node
        cannot start Raft yet.
        """
        self._service.roster = roster
        self._service.fetches = fetches
        self._service.snapshots = snapshots
        try:
            yield
        finally:
            self._service.fetches = self._service.snapshots = None

    async def stop(self, grace_s: float | None = None) -> None:
        """Stops listening; calls in progress get `grace_s` seconds."""
        await self._server.stop(grace_s)


class _CallerCheck(aio.ServerInterceptor):
    """A gRPC interceptor that admits a call only if the caller's certificate permits the method.

    It also answers a request that cannot be parsed with INVALID_ARGUMENT. By default, gRPC would
    answer UNKNOWN and log a traceback.
    """

    def __init__(self, problem: Callable[[str, str], str]) -> None:
        """`problem(node, method)` returns why the node must not call the method, or ""."""
        self._problem = problem

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None  # no such method
        method = handler_call_details.method.rpartition("/")[2]
        for kind in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
            behavior = getattr(handler, kind)
            if behavior is not None:
                parse = None if handler.request_streaming else handler.request_deserializer
                checked = functools.partial(self._checked, method, behavior, parse)
                replaced = handler._replace(**{kind: _as_coroutine_function(checked)})
                # A single request is parsed in `_checked`; a stream's are, as they are read.
                return replaced._replace(request_deserializer=None) if parse else replaced
        return None

    async def _checked(
        self, method: str, behavior: Any, parse: Any, request: Any, context: Context
    ) -> Any:
        node = caller_of(context)
        problem = "the certificate names no node of a cluster"
        if node is not None:
            problem = self._problem(node, method)
        elif method == "Join" and is_joiner(_names_of(context)):
            problem = ""
        if problem:
            log.warning(
                "peer refused", extra=fields(peer=node or context.peer(), call=method, why=problem)
            )
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, problem)
        try:
            return await behavior(parse(request) if parse else request, context)
        except DecodeError:
            log.warning("a peer sent a malformed request", extra=fields(peer=node, call=method))
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, f"the request is not a valid message of {method}"
            )


def _as_coroutine_function(partial: Callable[..., Awaitable[Any]]) -> Any:
    async def call(request: Any, context: Context) -> Any:
        return await partial(request, context)

    return call


def caller_of(context: Context) -> str | None:
    """Returns the node that the caller's certificate names; TLS has verified the certificate."""
    return node_of_names(_names_of(context))


def _names_of(context: Context) -> list[str]:
    names = context.auth_context().get("peer_dns", ())
    return [name.decode("ascii", "replace") for name in names]


class _PeerService(peer_pb2_grpc.PeerServicer):
    def __init__(self, node: NodeHandler) -> None:
        self._node = node
        self.roster: Roster | None = None
        self.transport: PeerTransport | None = None
        self.packs: PackHandler | None = None
        self.fetches: FetchHandler | None = None
        self.snapshots: SnapshotHandler | None = None
        self.verify: VerifyHandler | None = None

    def caller_problem(self, node: str, method: str) -> str:
        """Why `node` must not call `method`; a removed node may only ask to come back."""
        problem = ""
        if self.roster is not None and method not in ("Identify", "Rejoin"):
            problem = self.roster.node_problem(node)
        if method == "Join" and not problem:
            return "a node that has a certificate does not join with a token"
        return problem

    # The stubs know streams of answers as iterators only; grpc.aio also takes context.write.
    async def Raft(  # type: ignore[override]
        self, _frames: AsyncIterator[peer_pb2.RaftFrame], context: Context
    ) -> None:
        if self.transport is None:
            await _not_formed(context)
        await self.transport.serve(context, caller_of(context) or "")

    async def StagePack(
        self, requests: AsyncIterator[peer_pb2.StagePackRequest], context: Context
    ) -> peer_pb2.StagePackResponse:
        if self.packs is None:
            await _not_formed(context)
        try:
            enough = functools.partial(context.send_initial_metadata, ())
            return await self.packs.receive(requests, enough, caller_of(context) or "")
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)

    async def StageLfsFiles(
        self, request: peer_pb2.StageLfsFilesRequest, context: Context
    ) -> peer_pb2.StagePackResponse:
        if self.packs is None:
            await _not_formed(context)
        try:
            await self.packs.keep_lfs_files(request, from_peer=True)
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)
        return peer_pb2.StagePackResponse()

    async def FetchPack(  # type: ignore[override]
        self,
        request: peer_pb2.FetchPackRequest,
        context: Context,
    ) -> None:
        if self.fetches is None:
            await _not_formed(context)
        try:
            await self.fetches.serve_fetch(request, context.write)
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)

    async def FetchPacks(
        self, request: peer_pb2.FetchPacksRequest, context: Context
    ) -> peer_pb2.FetchPacksResponse:
        if self.fetches is None:
            await _not_formed(context)
        try:
            return peer_pb2.FetchPacksResponse(contents=await self.fetches.serve_batch(request))
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)

    async def PullPack(  # type: ignore[override]
        self, request: peer_pb2.PullPackRequest, context: Context
    ) -> None:
        if self.packs is None:
            await _not_formed(context)
        try:
            await self.packs.serve_pull(request, context.write)
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)

    async def OpenSnapshot(
        self, request: peer_pb2.OpenSnapshotRequest, context: Context
    ) -> peer_pb2.SnapshotManifest:
        if self.snapshots is None:
            await _not_formed(context)
        try:
            return await self.snapshots.open(request)
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)

    async def ReadSnapshot(  # type: ignore[override]
        self, request: peer_pb2.ReadSnapshotRequest, context: Context
    ) -> None:
        if self.snapshots is None:
            await _not_formed(context)
        try:
            await self.snapshots.read(request, context.write)
        except (QuorepoError, FatalError) as error:
            await _abort(context, error)

    async def Identify(
        self, request: peer_pb2.IdentifyRequest, context: Context
    ) -> peer_pb2.IdentifyResponse:
        return await self._node.identify(request)

    async def Rejoin(
        self, request: peer_pb2.RejoinRequest, context: Context
    ) -> peer_pb2.RejoinResponse:
        node = caller_of(context)
        if request.node != node or node_of_replica(request.replica_id) != node:
            await context.abort(
                grpc.StatusCode.PERMISSION_DENIED,
                f"the certificate is of node {node!r}: it cannot bring back node {request.node!r} "
                f"as replica {request.replica_id!r}",
            )
        if self.roster is not None and (problem := self.roster.replica_problem(request.replica_id)):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, problem)
        try:
            return await self._node.rejoin(request)
        except QuorepoError as error:
            await _abort(context, error)

    async def Join(self, request: peer_pb2.JoinRequest, context: Context) -> peer_pb2.JoinResponse:
        (certificate,) = context.auth_context()["x509_pem_cert"]
        try:
            return await self._node.join(request, token_digest(certificate))
        except QuorepoError as error:
            await _abort(context, error)

    async def GetStatus(
        self, request: core_pb2.CoreStatusRequest, context: Context
    ) -> core_pb2.CoreStatus:
        return await self._node.get_status(request)

    async def TransferLeader(
        self, request: core_pb2.CoreTransferRequest, context: Context
    ) -> core_pb2.CoreTransferResponse:
        return await self._node.transfer_leader(request)

    async def Verify(
        self, request: core_pb2.CoreVerifyRequest, context: Context
    ) -> core_pb2.CoreNodeVerification:
        if self.verify is None:
            await _not_formed(context)
        try:
            return await self.verify(request)
        except QuorepoError as error:
            await _abort(context, error)


async def _not_formed(context: Context) -> NoReturn:
    await context.abort(grpc.StatusCode.UNAVAILABLE, "this node belongs to no cluster yet")


async def _abort(context: Context, error: QuorepoError | FatalError) -> NoReturn:
    if isinstance(error, FatalError):
        await context.abort(grpc.StatusCode.INTERNAL, "this node is going down")
    await context.abort(grpc.StatusCode[error.grpc_code], str(error))

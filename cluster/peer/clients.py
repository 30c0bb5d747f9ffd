"""The gRPC clients for calls to other nodes: channels, mutual TLS, and the mapping of errors.

Owns the gRPC options of the peer API on both sides.
"""

import asyncio
import dataclasses
import logging
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import grpc
from grpc import aio

from quorepo.cluster.peer.certificates import MEMBER_DNS_NAME, Credentials, node_dns_name
from quorepo.internal.v1 import core_pb2, peer_pb2, peer_pb2_grpc
from quorepo.storage import errors
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# The largest message is one log entry: raft.command_bytes_max (3 MiB) and its framing.
MESSAGE_BYTES_MAX = 8 * 1024 * 1024

TRANSFER_S_MAX = 6 * 3600.0  # even for a transfer that makes progress

Option = tuple[str, int]
Options = list[Option]


class PeerAddress(NamedTuple):
    """A peer's network address, and the node name that its certificate must have.

    If `node` is empty, any member of the cluster is accepted, and the caller learns the peer's name
    from the response.
    """

    node: str
    address: str  # "host:port"

    def __str__(self) -> str:
        return f"{self.node} at {self.address}" if self.node else self.address


@dataclasses.dataclass(frozen=True, slots=True)
class Keepalive:
    """The timing of HTTP/2 pings. A silent peer is dropped after `interval_s + timeout_s`."""

    interval_s: float = 2.0
    timeout_s: float = 2.0

    def options(self) -> Options:
        """Returns these ping timings as gRPC channel options."""
        return [
            ("grpc.keepalive_time_ms", int(self.interval_s * 1000)),
            ("grpc.keepalive_timeout_ms", int(self.timeout_s * 1000)),
            ("grpc.keepalive_permit_without_calls", 1),
            # This is the option that works: up to core 1.85 the keepalive timeout's own timer is
            # never armed (chttp2 writing.cc starts it only where it already runs), and a ping waits
            # 60 s.
            ("grpc.http2.ping_timeout_ms", int(self.timeout_s * 1000)),
            ("grpc.http2.max_pings_without_data", 0),
        ]


# A ping queues behind the bytes of a transfer, which a narrow link takes many seconds to carry.
BULK_KEEPALIVE = Keepalive(timeout_s=30.0)


def open_channel(
    peer: PeerAddress, credentials: Credentials, keepalive: Keepalive, more: Sequence[Option] = ()
) -> aio.Channel:
    """Opens a gRPC channel with mutual TLS that accepts only a certificate for `peer.node`.

    `more` options win over the usual ones.
    """
    tls = grpc.ssl_channel_credentials(*credentials.pems)
    # Certificates name nodes, not hosts: addresses and ports may change.
    verified = node_dns_name(peer.node) if peer.node else MEMBER_DNS_NAME
    name = ("grpc.ssl_target_name_override", verified)
    options: dict[str, str | int] = dict([name, *_channel_options(keepalive), *more])
    return aio.secure_channel(peer.address, tls, options=list(options.items()))


def _channel_options(keepalive: Keepalive) -> Options:
    return [
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        # Subchannels are shared per process by default, and with them a failed peer's long backoff.
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.min_reconnect_backoff_ms", 5000),  # for one attempt to connect: three round trips
        ("grpc.max_reconnect_backoff_ms", 2000),
        ("grpc.dns_min_time_between_resolutions_ms", 1000),
        # Peers are reached directly, whatever http_proxy says.
        ("grpc.enable_http_proxy", 0),
        ("grpc.enable_retries", 0),
        *keepalive.options(),
    ]


def server_options(keepalive: Keepalive) -> Options:
    """Returns the gRPC options of the server that peers call."""
    return [
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        # On by default: two nodes on one port would silently share the traffic.
        ("grpc.so_reuseport", 0),
        # Peers ping every few seconds; the default answers that with GOAWAY.
        ("grpc.http2.min_ping_interval_without_data_ms", 100),
        ("grpc.http2.max_ping_strikes", 0),
        *keepalive.options(),
    ]


def reloading_server_credentials(
    current: Callable[[], tuple[bytes | None, bytes, bytes]],
) -> grpc.ServerCredentials:
    """Returns gRPC server credentials that pick up renewed TLS files, by calling `current` for the
    clients' CAs, the key and the certificate.

    gRPC calls it from any thread, at each handshake. With CAs, every client needs a certificate.
    """
    served = current()

    def configuration() -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([served[1:]], served[0])

    def changed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal served
        before, served = served, current()
        return None if served == before else configuration()

    return grpc.dynamic_ssl_server_credentials(
        configuration(),
        changed,  # type: ignore[arg-type] # None is how it says "as before"
        require_client_authentication=served[0] is not None,
    )


_BY_STATUS: dict[grpc.StatusCode, type[errors.QuorepoError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: errors.InvalidArgument,
    grpc.StatusCode.NOT_FOUND: errors.NotFound,
    grpc.StatusCode.RESOURCE_EXHAUSTED: errors.StorageFull,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.PermissionDenied,
}
# When a write finds its stream closed, grpc.aio replaces the call's status by INTERNAL with this.
_WRITE_FAILED = "Internal error from Core"


def from_rpc_error(peer: PeerAddress, error: aio.AioRpcError) -> errors.QuorepoError:
    """Converts a failed gRPC call to `peer` into a QuorepoError. All calls are safe to retry."""
    if error.details() == _WRITE_FAILED:
        return errors.Unavailable(f"peer {peer}: unavailable: the connection closed during a write")
    kind = _BY_STATUS.get(error.code(), errors.Unavailable)
    return kind(f"peer {peer}: {error.code().name.lower()}: {error.details()}")


_HANDSHAKE = re.compile(r"(?:Tls|Ssl) handshake failed.*?(\w+)(?::\s*([^:]+))?(?::\s*OK)?\s*$")


_WRONG_NAME = "the certificate is for another name"
# BoringSSL's words, without and with the CA in the peer's chain.
_UNKNOWN_CA = (
    "unable to get local issuer certificate",
    "self signed certificate in certificate chain",
)


def handshake_failure(details: str) -> str:
    """Extracts why a TLS handshake failed from a gRPC call's `details`; "" if none did."""
    if "Hostname Verification Check failed" in details:
        return _WRONG_NAME
    found = _HANDSHAKE.search(details)
    return "" if found is None else (found.group(2) or found.group(1)).strip()


def is_of_another_ca(error: aio.AioRpcError) -> bool:
    """Returns whether a call failed because the peer's certificate is from an unknown CA."""
    return handshake_failure(error.details() or "") in _UNKNOWN_CA


def tls_problem(peer: PeerAddress, details: str) -> str:
    """Describes the certificate problem that gRPC's `details` show; empty if they show none.

    gRPC reports only this side's verdict. A peer that does not accept our certificate closes the
    connection without a word and writes why into its own log.
    """
    if (cause := handshake_failure(details)) == _WRONG_NAME:
        if not peer.node:
            return (
                f"the listener at {peer.address} has a certificate of no member, or of an old "
                "one; renew it there with `quorepo certificate renew`"
            )
        return (
            f"the listener at {peer.address} has no certificate of node {peer.node!r}; "
            "correct cluster.peers or the certificate there"
        )
    if cause:
        return (
            f"the certificate at {peer.address} is not accepted ({cause}); "
            "all nodes of a cluster need certificates of one CA"
        )
    return ""


class PeerClients:
    """Makes gRPC calls to other nodes, over channels that open on first use.

    A call goes where Raft's link to the peer goes. Only without a link is the peer's name looked
    up. Use it only on the event loop.
    """

    def __init__(
        self,
        credentials: Credentials,
        keepalive: Keepalive | None = None,
        *,
        route: Callable[[PeerAddress], str],
    ) -> None:
        """`route(peer)` returns the gRPC target at which Raft is connected to the peer, if any."""
        self._credentials = credentials
        self._keepalive = keepalive or Keepalive()
        self._bulk_keepalive = keepalive or BULK_KEEPALIVE
        self._channels: dict[tuple[PeerAddress, bool], aio.Channel] = {}
        self._targets: dict[tuple[PeerAddress, bool], str] = {}  # what each channel connects to
        self._closing: dict[asyncio.Task[None], aio.Channel] = {}
        self._last_logged: dict[PeerAddress, str] = {}
        self._outdated: set[aio.Channel] = set()  # they would reconnect with former credentials
        self.failed_handshakes: dict[str, str] = {}  # the cause by node; "": another failure
        self._route = route

    def use_credentials(self, credentials: Credentials) -> None:
        """Sets the credentials of new connections. A channel stays while it is connected."""
        self._credentials = credentials
        self._outdated = set(self._channels.values())

    def stub(self, peer: PeerAddress, *, bulk: bool = False) -> peer_pb2_grpc.PeerAsyncStub:
        """Returns the gRPC stub for `peer`.

        `bulk` selects a second connection, so that file transfers delay no other call.
        """
        key = (peer, bulk)
        route = self._route(peer)
        target = route or peer.address

        if (channel := self._channels.get(key)) is not None:
            goes_elsewhere = self._targets[key] != target
            if channel.get_state() is grpc.ChannelConnectivity.READY:
                is_stale = goes_elsewhere and bool(route)
            else:
                is_stale = goes_elsewhere or channel in self._outdated
            if is_stale:
                self._drop(peer, bulk)

        if key not in self._channels:
            keepalive = self._bulk_keepalive if bulk else self._keepalive
            routed = PeerAddress(peer.node, target)
            self._channels[key] = open_channel(routed, self._credentials, keepalive)
            self._targets[key] = target
        return peer_pb2_grpc.PeerStub(self._channels[key])

    def revive(self, node: str) -> None:
        """Drops the failed channels to a node that is back, so that the next call reconnects. A
        channel in backoff would fail every call for up to two more seconds, and a bulk channel may
        not have noticed yet that its connection is dead."""
        for (peer, bulk), channel in list(self._channels.items()):
            given_up = channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
            if peer.node == node and (given_up or bulk):
                self._drop(peer, bulk)

    def _drop(self, peer: PeerAddress, bulk: bool) -> None:
        channel = self._channels.pop((peer, bulk))
        del self._targets[peer, bulk]
        # Without the grace, a task that waits for a call is cancelled, and its work ends unnoticed.
        closing = asyncio.get_running_loop().create_task(channel.close(TRANSFER_S_MAX))
        self._closing[closing] = channel
        closing.add_done_callback(self._closing.pop)

    async def identify(
        self, peer: PeerAddress, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse:
        """Asks a peer for its node name, replica id and cluster. Raises `grpc.aio.AioRpcError`."""
        call: Any = self.stub(peer).Identify(request, timeout=timeout_s)
        try:
            response: peer_pb2.IdentifyResponse = await call
        except aio.AioRpcError as error:
            self._note(peer, error)
            raise
        return response

    async def rejoin(
        self, peer: PeerAddress, request: peer_pb2.RejoinRequest, timeout_s: float
    ) -> peer_pb2.RejoinResponse:
        """Asks the peer to admit this node to the Raft groups again, as a new replica, after its
        disk was emptied.

        Raises `grpc.aio.AioRpcError`.
        """
        call: Any = self.stub(peer).Rejoin(request, timeout=timeout_s)
        response: peer_pb2.RejoinResponse = await call
        return response

    async def status(
        self, peer: PeerAddress, request: core_pb2.CoreStatusRequest, timeout_s: float
    ) -> core_pb2.CoreStatus:
        """Asks the peer for its status. Raises `grpc.aio.AioRpcError`."""
        call: Any = self.stub(peer).GetStatus(request, timeout=timeout_s)
        try:
            response: core_pb2.CoreStatus = await call
        except aio.AioRpcError as error:
            self.failed_handshakes[peer.node] = handshake_failure(error.details() or "")
            raise
        self.failed_handshakes.pop(peer.node, None)
        return response

    async def transfer(
        self, peer: PeerAddress, request: core_pb2.CoreTransferRequest, timeout_s: float
    ) -> core_pb2.CoreTransferResponse:
        """Asks the peer to transfer leadership. Raises `grpc.aio.AioRpcError`."""
        call: Any = self.stub(peer).TransferLeader(request, timeout=timeout_s)
        response: core_pb2.CoreTransferResponse = await call
        return response

    async def verify(
        self, peer: PeerAddress, request: core_pb2.CoreVerifyRequest, timeout_s: float
    ) -> core_pb2.CoreNodeVerification:
        """Starts a scrub of the peer's packs and states, or polls its progress.

        Raises `grpc.aio.AioRpcError`.
        """
        call: Any = self.stub(peer).Verify(request, timeout=timeout_s)
        response: core_pb2.CoreNodeVerification = await call
        return response

    def _note(self, peer: PeerAddress, error: aio.AioRpcError) -> None:
        """Logs a peer's TLS problem once, because a node that forms a cluster retries forever."""
        problem = tls_problem(peer, error.details() or "")
        if problem and self._last_logged.get(peer) != problem:
            self._last_logged[peer] = problem
            log.warning("peer refused", extra=fields(peer=str(peer), reason=problem))

    async def close(self) -> None:
        """Closes all channels, which cancels the calls in flight."""
        channels = [*self._channels.values(), *self._closing.values()]
        self._channels.clear()
        for channel in channels:
            await channel.close()
        await asyncio.gather(*self._closing)

"""Validates a client's connection settings: endpoints, TLS, token and timeouts.

Never shows the token.
"""

import dataclasses
import os
from collections.abc import Callable, Sequence
from pathlib import Path

import grpc

from quorepo.rpc.client.choices import check_consistency
from quorepo.rpc.client.errors import InvalidArgument
from quorepo.rpc.common.client_tls import read_ca_file
from quorepo.rpc.common.endpoints import DEFAULT_ENDPOINT, needs_tls, parse_endpoint
from quorepo.rpc.common.loopback import is_local_endpoint
from quorepo.storage.text_files import UndecodableText, decode_text

CHANNEL_OPTIONS: list[tuple[str, int]] = [
    # A proxy of the environment must not get to see the token, nor keep a node out of reach.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 16 * 1024 * 1024),
    ("grpc.use_local_subchannel_pool", 1),  # what one client knows of a node is its own
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),  # a restarted pod has a new address
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    # This client retries calls itself (attempts.py); gRPC's buffering for its retries costs 3 %.
    ("grpc.enable_retries", 0),
    # For the sync client only: the iterating thread reads the stream, because a separate thread
    # costs more time than a small answer.
    ("SingleThreadedUnaryStream", 1),  # of grpc.experimental.ChannelOptions
]
# Calls that may work for long (`quick: false`) wait in silence, on a connection of their own. Its
# pings show within 15 s that a node is frozen or gone: after 10 s, 20 s and then every minute.
# Streams and uploads stay off it: on a slow link the answer to a ping comes behind their data.
WORK_CHANNEL_OPTIONS: list[tuple[str, int]] = [
    *(option for option in CHANNEL_OPTIONS if not option[0].startswith("grpc.keepalive_")),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),  # the one that works: cluster/peer/clients.py
    ("grpc.http2.bdp_probe", 0),  # pings with every answer, for which the same time would hold
]


@dataclasses.dataclass(frozen=True, slots=True)
class ClientOptions:
    """A client's connection settings: endpoints, TLS, token and timeouts. See `make_options`."""

    endpoints: tuple[str, ...]
    ca_pem: bytes | None
    timeout_s: float
    attempt_timeout_s: float
    consistency: str = "linearizable"
    token: str | None = dataclasses.field(default=None, repr=False)
    token_file: Path | None = None
    # Only quorepo's own commands set the rest, through `Client.with_options`.
    # Each call asks the first endpoint that serves, or else that answers, and fails after about
    # 5 s if none has ever answered.
    one_node: bool = False
    sticky: bool = False  # calls stay with one endpoint until it fails, in place of round robin
    always_tls: bool = False  # without `ca_pem`, the system's CAs are trusted
    server_name: str = ""  # the name in the certificate, if it is not the endpoint's host
    on_warning: Callable[[str], None] | None = None  # such as that the token expires soon
    token_source: Callable[[], str] | None = None  # asked for each call, in place of `token`

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Returns the gRPC metadata with the call's bearer token.

        A token file is read for each call: it may be replaced.
        """
        token = self.token_source() if self.token_source else self.token
        if self.token_file is not None:
            token = _read_token(self.token_file)
        return () if token is None else (("authorization", f"Bearer {token}"),)

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Returns the TLS credentials; None without TLS, which is for this machine only."""
        if self.ca_pem is None and not self.always_tls:
            return None
        return grpc.ssl_channel_credentials(root_certificates=self.ca_pem)


def make_options(
    endpoints: str | Sequence[str] | None,
    token: str | None,
    token_file: str | os.PathLike[str] | None,
    ca_file: str | os.PathLike[str] | None,
    timeout_s: float,
    attempt_timeout_s: float,
    consistency: str = "linearizable",
) -> ClientOptions:
    """Validates the arguments of `Client`, and takes missing ones from the environment.

    Raises:
        InvalidArgument: nothing was tried.
    """
    listed = _listed_endpoints(endpoints)
    addresses = _addresses(listed)
    token = _checked_token(token, has_file=token_file is not None)

    if timeout_s <= 0 or attempt_timeout_s <= 0:
        raise InvalidArgument.unsent("timeout_s and attempt_timeout_s have to be above 0")
    check_consistency(consistency)

    ca_pem = _read_ca(ca_file)
    if ca_pem is None:
        _check_without_tls(listed, addresses)

    return ClientOptions(
        endpoints=addresses,
        ca_pem=ca_pem,
        timeout_s=timeout_s,
        attempt_timeout_s=attempt_timeout_s,
        consistency=consistency,
        token=token,
        token_file=None if token_file is None else Path(token_file),
    )


def _listed_endpoints(endpoints: str | Sequence[str] | None) -> list[str]:
    """Returns the endpoints as the caller or the environment wrote them, or else the default."""
    if endpoints is None:
        endpoints = os.environ.get("QUOREPO_ENDPOINT", "") or DEFAULT_ENDPOINT
    return endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)


def _addresses(listed: Sequence[str]) -> tuple[str, ...]:
    """Returns each endpoint's HOST:PORT once, in the given order. Raises InvalidArgument."""
    try:
        addresses = [parse_endpoint(entry) for entry in listed if entry.strip()]
    except ValueError as error:
        raise InvalidArgument.unsent(str(error)) from error

    if not addresses:
        raise InvalidArgument.unsent("no endpoint: give HOST:PORT of at least one node")
    return tuple(dict.fromkeys(addresses))


def _checked_token(token: str | None, *, has_file: bool) -> str | None:
    """Returns the caller's token or else the environment's; None if a token file is given."""
    if has_file:
        if token is not None:
            raise InvalidArgument.unsent("token and token_file were both given")
        return None

    if token is None:
        token = os.environ.get("QUOREPO_TOKEN", "")
        if not token.strip():
            return None

    token = token.strip()
    if not (token and token.isascii() and token.isprintable()):
        raise InvalidArgument.unsent("the token is empty or contains invalid characters")
    return token


def _read_token(path: Path) -> str:
    what = f"the token file {str(path)!r}"
    try:
        token = decode_text(path.read_bytes()).strip()
    except OSError as error:
        raise InvalidArgument.unsent(f"cannot read {what}") from error
    except UndecodableText as error:
        raise InvalidArgument.unsent(f"cannot read {what}: it {error}") from None
    if not token.isascii():
        raise InvalidArgument.unsent(f"cannot read {what}: it is not ASCII")
    return token


def _read_ca(ca_file: str | os.PathLike[str] | None) -> bytes | None:
    """Reads the caller's CA file or else the environment's; None if neither names one."""
    ca_file = ca_file or os.environ.get("QUOREPO_CA_FILE")
    if not ca_file:
        return None

    try:
        return read_ca_file(Path(ca_file))
    except ValueError as error:
        raise InvalidArgument.unsent(str(error)) from error


def _check_without_tls(listed: Sequence[str], addresses: Sequence[str]) -> None:
    """Raises InvalidArgument if an endpoint asks for TLS, or is on another machine."""
    if any(needs_tls(entry) for entry in listed):
        raise InvalidArgument.unsent("an https:// endpoint needs TLS: give ca_file")

    for address in addresses:
        if not is_local_endpoint(address):
            raise InvalidArgument.unsent(
                f"{address} is another machine, and without TLS anyone on the way could read "
                "the token: give ca_file"
            )

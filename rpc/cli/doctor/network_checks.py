"""The doctor's network checks: listen addresses, links between nodes, versions, clocks, health.

The addresses of the others come from this node's own disk, or from the configuration before it has
a state; so everything but "do the others hear me" works on a stopped node.
"""

import asyncio
import contextlib
import email.utils
import ipaddress
import socket
import sqlite3
import ssl
import time
import urllib.parse
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from quorepo import Client, __version__, errors
from quorepo.cluster.members.formation import SHARE_ONE_INIT
from quorepo.cluster.peer.certificates import MEMBER_DNS_NAME, load_pair, node_dns_name, strict_pem
from quorepo.cluster.peer.sockets import listening_sockets
from quorepo.cluster.state.levels import Registration, is_too_old
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.cli.doctor.findings import Finding, Machine, Severity
from quorepo.rpc.client.options import ClientOptions
from quorepo.rpc.common.client_tls import client_context, read_ca_file
from quorepo.rpc.common.connecting import connect_to_first, resolve
from quorepo.rpc.common.loopback import is_local_endpoint
from quorepo.rpc.config.config_types import is_wildcard, split_address
from quorepo.rpc.edge.access.tls import trusted_by
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.health.member_problems import name_advice, too_old_advice
from quorepo.rpc.edge.health.url_probe import answered_marker, is_behind_proxy, probe_url
from quorepo.rpc.edge.health.url_problems import url_problem
from quorepo.rpc.node.healthcheck import own_endpoint
from quorepo.rpc.node.stored_identity import was_member
from quorepo.storage.certainty import NOTHING_CHANGED
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError, FatalError, QuorepoError
from quorepo.storage.text_files import as_utf8
from quorepo.v1 import cluster_pb2

_SKEW_WARNING_S, _SKEW_ERROR_S = 2.0, 60.0
_THREADS_MAX = 16
_AT_ONCE_S = 1.0
_CONTACT = "the node"  # at an address of cluster.join, whose name is not known
_UNKNOWN_CA = (19, 20)  # X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN, …_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
_VERDICTS: dict[str, Severity] = {"healthy": "ok", "degraded": "warning", "unavailable": "error"}
_SEVERITIES: dict[str, Severity] = {"critical": "error", "warning": "warning", "info": "info"}


class PeerNode:
    """A peer node's name, addresses and release. Values that this node lacks are empty."""

    def __init__(self, name: str, peer: str, row: Any = None) -> None:
        self.name = name
        self.peer = peer
        self.dns_name = MEMBER_DNS_NAME if name == _CONTACT else node_dns_name(name)
        self.grpc: str = row.grpc_address if row else ""
        self.http: str = row.http_url if row else ""
        self.version: str = Registration.decode(row.version).version if row else ""
        self.level: int = Registration.decode(row.version).level if row else 0


def other_nodes(machine: Machine) -> list[PeerNode]:
    """Returns the cluster's other nodes, from this node's copy of the directory group's state, or
    else from the setting cluster.peers.
    """
    own = machine.config.node.name
    reader = StateReader(GroupLayout(machine.config.node.data_dir, 0))
    with contextlib.closing(reader):
        try:
            rows = reader.nodes()
        except QuorepoError, FatalError, sqlite3.Error, OSError:  # a disk that can't be written
            rows = []
    if rows:
        return [PeerNode(row.name, row.peer_address, row) for row in rows if row.name != own]
    peers = machine.config.cluster.peers
    return [PeerNode(name, address) for name, address in peers.items() if name != own]


def check_addresses(machine: Machine) -> Iterator[Finding]:
    """Checks that each listen address answers, or is free if the node is stopped."""
    names = ["http", "grpc", "metrics", "peer", "ssh"]
    # A running node listens for Raft only once it belongs to a cluster.
    if not machine.running:
        names.append("raft")

    good = []
    for name in names:
        address = getattr(machine.config.listen, name)
        if address is None:
            continue
        problem = _listener_problem(machine, name, address)
        if problem is None:
            good.append(name)
        else:
            yield problem
    if good:
        state = "answering" if machine.running else "free"
        yield Finding(10, "ok", f"{', '.join(good)}: {state}")

    if machine.running and is_behind_proxy(machine.config):
        yield _check_advertised_url(machine)
    yield from _check_advertised_host(machine)


def _listener_problem(machine: Machine, name: str, address: str) -> Finding | None:
    """Connects to a running node's listen address, or binds a stopped one's. None: that works."""
    host, port = split_address(address)
    try:
        if machine.running:
            target = "localhost" if is_wildcard(host) else host
            _connect((target, port), machine.timeout_s).close()
        else:
            _bind(host, port)
    except OSError as error:
        reason = error.strerror or str(error)
        if machine.running:
            what = f"the node is up, but nothing answers at listen.{name} {address}: {reason}"
            step = "check its log for a process that keeps restarting"
        else:
            what = f"listen.{name} {address} cannot be used: {reason}"
            step = f"ss -ltnp 'sport = :{port}' shows what uses the port; or change listen.{name}"
        return Finding(10, "error", what, step)
    return None


def _check_advertised_host(machine: Machine) -> Iterator[Finding]:
    """Checks that peers and clients can reach this node at its advertised host."""
    config = machine.config
    if not is_wildcard(split_address(config.listen.peer)[0]):
        return

    host, port = split_address(config.advertise.peer_address)
    advice = name_advice(config.node.name)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        what = f"this node advertises {host}, which does not resolve: {error.args[-1]}"
        yield Finding(10, "warning", what, advice)
        return

    ips = [ipaddress.ip_address(entry[4][0]) for entry in found]
    is_confirmed = (
        config.advertise.host or config.cluster.peers or host in config.cluster.join_hosts
    )
    if "." not in host and not is_confirmed and all(ip.is_loopback for ip in ips):
        # Only a note, because the others may well find it through a search domain.
        what = f"this node advertises {host}, a short name that other machines may not know"
        yield Finding(10, "info", what, f"if they do not, {advice}")

    if all(ip.version == 6 for ip in ips):
        for name in ("http", "metrics", "raft", "ssh"):  # gRPC always takes both families
            address = getattr(config.listen, name) or ""
            if address.startswith("0.0.0.0:"):
                what = (
                    f"{host} has only IPv6 addresses, but listen.{name} {address} takes only IPv4"
                )
                step = f'set listen.{name} = "[::]:{split_address(address)[1]}", and restart'
                yield Finding(10, "warning", what, step)


def _check_advertised_url(machine: Machine) -> Finding:
    url = machine.config.advertise.http_url
    failure = asyncio.run(probe_url(url, machine.timeout_s))
    if not failure:
        return Finding(10, "ok", "advertise.http_url: answering")
    has_answered = exists(answered_marker(machine.config), on_error=False)
    problem = url_problem(url, failure, is_down=has_answered)
    if has_answered:
        return Finding(10, "error", problem.what, problem.next_step)
    return Finding(10, "warning", f"{problem.what}, and never has", problem.next_step)


def _connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
    """Like `socket.create_connection`, but does not wait for a silent address."""
    return connect_to_first(resolve(*address), timeout_s)


def _bind(host: str, port: int) -> None:
    for listener in listening_sockets(host, port):
        listener.close()


def check_peers(machine: Machine, others: Sequence[PeerNode]) -> Iterator[Finding]:
    """Checks that this machine reaches each other node's peer port with mutual TLS."""
    tls = machine.config.cluster.tls
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # with the checks that a node makes
    try:
        context.load_verify_locations(cadata=read_ca_file(tls.ca_file).decode())
        chain = strict_pem(as_utf8(tls.certificate_file.read_bytes()))
        load_pair(context, chain, strict_pem(as_utf8(tls.key_file.read_bytes())))
    except (OSError, ValueError, ConfigError) as error:
        yield Finding(11, "skipped", f"no usable peer certificate ({error})", "see check 7")
        return
    context.set_alpn_protocols(["h2"])

    config = machine.config
    is_new = not was_member(config)
    is_founding = is_new and bool(config.cluster.bootstrap_expect)
    if is_new and not others:
        contacts = (one for one in config.cluster.join if one != config.advertise.peer_address)
        others = [PeerNode(_CONTACT, address) for address in contacts]

    def probe(other: PeerNode) -> Finding:
        try:
            _handshake(other, context, machine.timeout_s)
        except ssl.SSLCertVerificationError as error:
            if is_founding and error.verify_code in _UNKNOWN_CA:
                what = f"{other.name} at {other.peer} has a certificate from another CA"
                return Finding(11, "error", what, SHARE_ONE_INIT)
            return Finding(
                11,
                "error",
                f"{other.name} at {other.peer} presents a certificate that is not its own or not "
                f"signed by our CA: {error.verify_message}",
                "check that the address is not another node's, and that all nodes use the same CA",
            )
        except ssl.SSLError as error:
            return Finding(
                11,
                "error",
                f"{other.name} at {other.peer} refuses our certificate: {error.reason}",
                "all nodes need certificates from the same CA; see check 7",
            )
        except socket.gaierror as error:
            what = f"{other.name} at {other.peer}: the name does not resolve: {error.strerror}"
            return Finding(11, "error", what, name_advice(other.name))
        except (OSError, ValueError) as error:
            return Finding(
                11,
                "error",
                f"{other.name} at {other.peer}: {error.args[-1]}",
                f"check that {other.name} is running and that no firewall blocks this port",
            )
        return Finding(11, "ok", f"{other.name} at {other.peer}: certificate of {other.dns_name}")

    yield from _each(others, probe)
    if not others:
        yield Finding(11, "info", "no other node is known here")


def _handshake(other: PeerNode, context: ssl.SSLContext, timeout_s: float) -> None:
    host, port = split_address(other.peer)
    with (
        _connect((host, port), timeout_s) as plain,
        context.wrap_socket(plain, server_hostname=other.dns_name) as secure,
    ):
        # In TLS 1.3 the other side checks our certificate after the handshake; its first message
        # (HTTP/2 settings, or an alert) shows the result.
        secure.settimeout(_AT_ONCE_S)
        with contextlib.suppress(TimeoutError):
            secure.recv(1)


def check_inbound_links(machine: Machine, others: Sequence[PeerNode]) -> Iterator[Finding]:
    """Checks that each other node is connected to this one, by querying that node's API."""
    if not machine.running:
        yield Finding(12, "skipped", "the node is stopped", "start it, then run doctor again")
        return
    if not machine.token:
        yield Finding(
            12,
            "skipped",
            "no access token for querying the other nodes",
            "pass --token-file FILE, or export QUOREPO_TOKEN=…",
        )
        return

    own = machine.config.node.name

    def ask(other: PeerNode) -> Finding:
        refused = _reason_to_skip(machine, other)
        if refused is not None:
            return refused

        try:
            with _client(machine, other.grpc, machine.timeout_s) as client:
                status = client.cluster.status(this_node_only=True)
        except errors.ApiError as error:
            step = (
                f"see check 11, and check that {other.name} is running (systemctl status quorepo)"
            )
            return _query_failure(12, f"{other.name} at {other.grpc}", error, step)

        replicas = [r for group in status.groups for r in group.replicas if r.node == own]
        if not replicas:
            return Finding(
                12,
                "warning",
                f"{other.name} does not count {own} as a member",
                f"{other.name} may have an empty or wrong disk, or this node may have been removed "
                "or belong to another cluster; keep every disk, and run quorepo cluster health",
            )
        if not all(replica.connected for replica in replicas):
            if old := [(one.name, one.version) for one in status.nodes if is_too_old(one.level)]:
                return Finding(12, "error", *too_old_advice(old))
            return Finding(
                12,
                "error",
                f"{other.name} has no connection to {own}",
                f"run doctor on {other.name}; it must reach "
                f"{machine.config.advertise.peer_address}",
            )
        return Finding(12, "ok", f"{other.name} is connected to {own}")

    yield from _each(others, ask)
    if not others:
        yield Finding(12, "info", "no other node is known here")


def _query_failure(number: int, node: str, error: errors.ApiError, usual_step: str) -> Finding:
    """Reports a failed call. The client knows why it could not connect, and often what helps."""
    what = f"cannot query {node}: {error.code.lower()}"
    if error.code in ("UNAUTHENTICATED", "PERMISSION_DENIED"):
        return Finding(number, "error", what, "check that it accepts the token")

    cause = str(error).removesuffix(f"; {NOTHING_CHANGED}")
    return Finding(number, "error", f"{what}: {cause}", error.next_step or usual_step)


def _reason_to_skip(machine: Machine, other: PeerNode) -> Finding | None:
    """Why the token is not sent to another node; None: it may be sent. Without TLS the token never
    leaves the machine, and another machine's loopback address would reach an unrelated process
    here."""
    there = f"on {other.name}: quorepo cluster health shows which nodes it cannot reach"
    if not other.grpc:
        return Finding(12, "skipped", f"the gRPC address of {other.name} is not known here")
    if is_local_endpoint(other.grpc):
        if is_local_endpoint(other.peer):
            return None
        return Finding(
            12, "skipped", f"{other.name} serves gRPC on loopback only ({other.grpc})", there
        )
    if machine.config.grpc.tls is None:
        return Finding(
            12,
            "skipped",
            f"{other.name} was not queried at {other.grpc}: without TLS, the access token could be "
            "intercepted",
            f"add [grpc.tls] to the configuration of this node, or {there}",
        )
    return None


def _client(machine: Machine, address: str, timeout_s: float, server_name: str = "") -> Client:
    """A client that trusts the CAs that this node trusts, whatever the environment says."""
    tls = machine.config.grpc.tls
    options = ClientOptions(
        endpoints=(address,),
        ca_pem=None if tls is None else trusted_by(tls, machine.config.cluster.tls),
        timeout_s=timeout_s,
        attempt_timeout_s=timeout_s,
        token=machine.token,
        always_tls=tls is not None,
        server_name=server_name,
    )
    return Client.with_options(options)


def check_versions(machine: Machine, others: Sequence[PeerNode]) -> Iterator[Finding]:
    """Compares this program's version with those that the other nodes last registered."""
    different = [other for other in others if other.version and other.version != __version__]
    if old := [(other.name, other.version) for other in others if is_too_old(other.level)]:
        what, step = too_old_advice(old)
        yield Finding(9, "warning", f"as far as this disk knows, {what}", step)
    elif different:
        listed = ", ".join(f"{other.name} {other.version}" for other in different)
        yield Finding(
            9,
            "warning",
            f"this program is {__version__}, but other nodes last ran: {listed}",
            "if quorepo cluster health names no held level, install the same version on every "
            "node, one node at a time",
        )
    else:
        known = sum(bool(other.version) for other in others)
        yield Finding(9, "ok", f"{__version__}, the same as {known} other node(s)")


def check_clocks(machine: Machine, others: Sequence[PeerNode]) -> Iterator[Finding]:
    """Compares this clock with the other nodes' HTTP Date headers, to about half a second."""
    asked = [other for other in others if other.http]
    if not asked:
        yield Finding(
            13,
            "skipped" if others else "info",
            "no HTTP address of another node is known here",
            "run doctor again once this node is a member" if others else "",
        )
        return

    def ask(other: PeerNode) -> Finding:
        try:
            skew = _skew_s(machine, other.http)
        except (OSError, ValueError) as error:
            return Finding(
                13,
                "skipped",
                f"{other.name} does not answer at {other.http} ({error})",
                "see check 11, and any proxy in front of that node",
            )
        text = f"{other.name} is {abs(skew):.1f} s {'ahead' if skew > 0 else 'behind'}"
        step = "run timedatectl on both nodes; chrony or systemd-timesyncd must be running"
        if abs(skew) > _SKEW_ERROR_S:
            return Finding(13, "error", f"{text}: certificates and request ids depend on it", step)
        if abs(skew) > _SKEW_WARNING_S:
            return Finding(13, "warning", text, step)
        return Finding(13, "ok", f"{other.name}: less than {_SKEW_WARNING_S:g} s apart")

    yield from _each(asked, ask)


def _skew_s(machine: Machine, url: str) -> float:
    """Seconds that the other clock is ahead of ours."""
    from quorepo.rpc.common.http_requests import connection_to

    context = None
    if urllib.parse.urlsplit(url).scheme == "https":
        # Either node may be behind a proxy, so the other's CA need not be that of our listener.
        context = client_context(ca_pem=read_ca_file(machine.config.cluster.tls.ca_file))
        context.load_default_certs()
        if (tls := machine.config.http.tls) and tls.ca_file:
            context.load_verify_locations(cadata=read_ca_file(tls.ca_file).decode())

    # The connection is made first, or a slow lookup would count as skew.
    with connection_to(url, context, machine.timeout_s) as connection:
        before = time.time()
        connection.request("GET", "/", preload_content=False)
        with connection.getresponse() as response:
            date = response.headers.get("Date")
        middle = (before + time.time()) / 2
    if date is None:
        raise ValueError("no Date header")
    # The header is truncated to whole seconds: on average half a second is missing.
    return email.utils.parsedate_to_datetime(date).timestamp() + 0.5 - middle


def _each(others: Sequence[PeerNode], ask: Callable[[PeerNode], Finding]) -> Iterator[Finding]:
    if others:
        with ThreadPoolExecutor(min(len(others), _THREADS_MAX)) as pool:
            yield from pool.map(ask, others)


def check_cluster(machine: Machine) -> Iterator[Finding]:
    """Checks the cluster's health through the node on this machine."""
    if not machine.running or not machine.token:
        why = "no access token to query the node" if machine.running else "the node is stopped"
        yield Finding(14, "skipped", why, "run quorepo cluster health on any running node")
        return
    address, server_name = own_endpoint(machine.config)
    try:
        # Twice the time, because the node waits for the others.
        with _client(machine, address, 2 * machine.timeout_s, server_name) as client:
            status = client.call(cluster_pb2.GetStatusRequest())
    except errors.ApiError as error:
        yield _query_failure(
            14, f"the node at {machine.config.listen.grpc}", error, "check its log"
        )
        return
    assessment = assess(status)
    yield Finding(
        14,
        _VERDICTS[assessment.verdict],
        f"{assessment.verdict}; served now: {assessment.served}",
        "" if assessment.verdict == "healthy" else "see below",
    )
    for problem in assessment.problems:
        yield Finding(14, _SEVERITIES[problem.severity], problem.what, problem.next_step)

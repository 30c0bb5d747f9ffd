"""TLS for client listeners: which certificate they present, and when it is replaced.

Owns reading, checking and issuing a listener's certificate, and noticing that files changed. An
unusable change is logged, and the previous certificate stays. Must not know what is served.

New connections get a new certificate; open connections keep the old certificate.
"""

from __future__ import annotations

import dataclasses
import datetime
import logging
import os
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path

import grpc
from cryptography import x509

from quorepo.cluster.members.certificate_watch import certificate_report
from quorepo.cluster.peer.authority import issue_listener_certificate, load_authority
from quorepo.cluster.peer.certificates import (
    EXPIRY_WARNING,
    certificate_pem,
    check_dates,
    checked_key,
    load_pair,
    read_certificates,
    strict_pem,
)
from quorepo.cluster.peer.clients import reloading_server_credentials
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.client_tls import read_ca_file, system_cas
from quorepo.rpc.config.cluster_config import TlsSection
from quorepo.rpc.config.config_types import is_wildcard, machine_host, split_address
from quorepo.rpc.config.listener_config import ListenerTls
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.storage.disk.changed_files import CHECK_INTERVAL_S, file_stamps
from quorepo.storage.errors import ConfigError
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_DAY = datetime.timedelta(days=1)


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


@dataclasses.dataclass(frozen=True, slots=True)
class _Shown:
    """The certificate, key and client CAs that a listener currently uses, as PEM."""

    certificate_pem: bytes
    client_ca_pem: bytes | None
    leaf: x509.Certificate
    key_pem: bytes = dataclasses.field(repr=False)
    files: tuple[object, ...] = ()  # what the files looked like

    @property
    def expires_at(self) -> datetime.datetime:
        return self.leaf.not_valid_after_utc


class ListenerCertificate:
    """Loads, renews and reloads the TLS certificate of one listener.

    It is used in the event loop, and gRPC reads it from any thread.
    """

    def __init__(
        self,
        name: str,
        tls: ListenerTls,
        cluster: TlsSection,
        hosts: Sequence[str],
        metrics: EdgeMetrics,
        now: Callable[[], datetime.datetime] = _now,
    ) -> None:
        """Loads the certificate. `name` is http, grpc or metrics; `hosts` go into a certificate
        that the CA signs.

        Raises:
            ConfigError: a file is missing or wrong, or there is no CA key to sign with.
        """
        self.name = name
        self._tls = tls
        self._cluster = cluster
        self._hosts = tuple(hosts)
        self._now = now
        self._reloads = metrics.certificate_reloads
        self._warned_at = datetime.datetime.min.replace(tzinfo=datetime.UTC)
        self._problem = ""
        self._shown = self._load()
        self._context = self._new_context(self._shown)
        expiry = metrics.listener_certificate_expiry.labels(name)
        expiry.set_function(lambda: (self._shown.expires_at - now()).total_seconds())

    # ---- what servers take

    def ssl_context(self) -> ssl.SSLContext:
        """Returns the context for an HTTP server; connections get the newest files."""
        context = self._new_context(self._shown)

        def choose(connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
            connection.context = self._context

        context.sni_callback = choose
        return context

    def grpc_credentials(self) -> grpc.ServerCredentials:
        """Returns gRPC server credentials that use the newest certificate and client CAs."""

        def current() -> tuple[bytes | None, bytes, bytes]:
            shown = self._shown
            return shown.client_ca_pem, shown.key_pem, shown.certificate_pem

        return reloading_server_credentials(current)

    def report(self) -> core_pb2.CoreCertificate:
        """Describes the certificate in use for the cluster's status."""
        return certificate_report(self.name, self._shown.leaf, unusable=bool(self._problem))

    # ---- changes

    def job(self) -> BackgroundJob:
        """Returns the job that reloads changed files, renews in time, and warns before expiry."""

        async def step() -> None:
            self.refresh()

        return BackgroundJob(
            f"{self.name} certificate", step, CHECK_INTERVAL_S, starts_at_once=True
        )

    def refresh(self) -> None:
        """Checks the files and the clock once."""
        if self._problem or self._is_due():
            self._reload()
        if self._tls.certificate_file is not None:  # else the core warns of the CA's expiry
            self._warn_of_expiry()

    def _reload(self) -> None:
        try:
            shown = self._load()
            context = self._new_context(shown)
        except ConfigError as error:
            if str(error) != self._problem:  # once per mistake, not every few seconds
                self._problem = str(error)
                self._reloads.labels(self.name, "failed").inc()
                log.error(
                    "the new certificate is not usable; keeping the previous one",
                    extra=fields(listener=self.name, error=str(error)),
                )
            return
        self._shown, self._context, self._problem = shown, context, ""
        self._reloads.labels(self.name, "ok").inc()
        log.info(
            "certificate changed",
            extra=fields(listener=self.name, expires_at=f"{shown.expires_at:%Y-%m-%dT%H:%M:%SZ}"),
        )

    def _is_due(self) -> bool:
        now = self._now()
        ends = self._shown.expires_at - now < EXPIRY_WARNING
        is_early = now < self._shown.leaf.not_valid_before_utc  # signed while the clock was ahead
        if self._tls.certificate_file is None and (
            is_early or (ends and now - self._loaded > _DAY)
        ):
            return True
        return file_stamps(self._paths()) != self._shown.files

    def _warn_of_expiry(self) -> None:
        now = self._now()
        left = self._shown.expires_at - now
        if left < EXPIRY_WARNING and abs(now - self._warned_at) > _DAY:
            self._warned_at = now
            log.log(
                logging.WARNING if left > datetime.timedelta() else logging.ERROR,
                "the certificate of a listener expires soon or has expired; put a new one into "
                "its certificate_file, which is reloaded without a restart",
                extra=fields(
                    listener=self.name,
                    expires_at=f"{self._shown.expires_at:%Y-%m-%dT%H:%M:%SZ}",
                    days_left=left.days,
                ),
            )

    def _paths(self) -> list[Path]:
        tls = self._tls
        if tls.certificate_file is not None and tls.key_file is not None:
            paths = [tls.certificate_file, tls.key_file]
        else:
            paths = [self._cluster.ca_file]
            if self._cluster.ca_key_file is not None:
                paths.append(self._cluster.ca_key_file)
        return [*paths, *filter(None, [tls.client_ca_file, tls.ca_file])]

    def _load(self) -> _Shown:
        self._loaded = self._now()
        section = f"{self.name}.tls"
        files = file_stamps(self._paths())  # first: a change during the read is read again
        if self._tls.certificate_file is not None and self._tls.key_file is not None:
            path = self._tls.certificate_file
            chain = read_certificates(path, "certificate_file", section)
            what = f"{section}.certificate_file {str(path)!r}"
            check_dates(chain[0], what, self._now())
            key_pem = checked_key(chain[0], self._tls.key_file, what, section)
        else:
            issued_pem, key_pem = self._issue(section)
            chain = x509.load_pem_x509_certificates(issued_pem)
        chain_pem = b"".join(map(certificate_pem, chain))  # the file may have changed since
        return _Shown(chain_pem, load_listener_cas(self.name, self._tls), chain[0], key_pem, files)

    def _issue(self, section: str) -> tuple[bytes, bytes]:
        if self._cluster.ca_key_file is None:
            raise ConfigError(
                f"[{section}] has no certificate_file, and this node has no "
                "cluster.tls.ca_key_file to sign one with",
                next_step="set certificate_file and key_file; `quorepo certificate issue` makes "
                "them on a node that has the CA's key",
            )
        authority = load_authority(self._cluster.ca_file, self._cluster.ca_key_file)
        try:
            issued = issue_listener_certificate(authority, self._hosts, self._now())
        except ValueError as error:
            raise ConfigError(f"cannot sign a certificate for [{section}]: {error}") from error
        return issued.certificate_pem, issued.key_pem

    def _new_context(self, shown: _Shown) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        load_pair(context, shown.certificate_pem, shown.key_pem, f"{self.name}.tls")
        if shown.client_ca_pem is not None:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=shown.client_ca_pem.decode("ascii", "replace"))
        return context


def load_listener_cas(name: str, tls: ListenerTls) -> bytes | None:
    """Checks a listener's CA files, and returns those of its clients as PEM. Raises ConfigError."""
    if name == "grpc" and tls.ca_file is not None:  # only `doctor` reads the other listeners'
        _read_cas(tls.ca_file)
    if tls.client_ca_file is None:
        return None
    authorities = read_certificates(tls.client_ca_file, "client_ca_file", f"{name}.tls")
    return b"".join(map(certificate_pem, authorities))


def listener_certificates(
    config: NodeConfig, metrics: EdgeMetrics, names: Sequence[str] = ("http", "grpc", "metrics")
) -> dict[str, ListenerCertificate]:
    """Loads the certificates of the named listeners that have TLS. Raises ConfigError."""
    advertise = config.advertise
    advertised = {
        "http": advertise.http_url.partition("://")[2].partition("/")[0],
        "grpc": advertise.grpc_address,
        "metrics": advertise.metrics_url.partition("://")[2].partition("/")[0],
    }
    certificates = {}
    for name in names:
        tls: ListenerTls | None = getattr(config, name).tls
        if tls is None:
            continue
        hosts = [_host(advertised[name]), *tls.names, config.node.name, machine_host()]
        listened, _port = split_address(getattr(config.listen, name))
        # Local clients reach the listener by its listening address.
        hosts += ["localhost", "127.0.0.1", "::1"] if is_wildcard(listened) else [listened]
        certificates[name] = ListenerCertificate(name, tls, config.cluster.tls, hosts, metrics)
    return certificates


def _host(location: str) -> str:
    """The host of HOST:PORT, HOST or [V6]:PORT."""
    if location.startswith("["):
        return location[1:].partition("]")[0]
    return location.partition(":")[0]


def trusted_by(tls: ListenerTls, cluster: TlsSection) -> bytes | None:
    """Returns the CAs that verify the same listener on another node, and never a peer port.

    None leaves the choice to the library. Raises ConfigError.
    """
    if tls.ca_file is not None or tls.certificate_file is None:
        return _read_cas(tls.ca_file or cluster.ca_file)
    # By itself, gRPC trusts only the file of this variable, or else a bundled list.
    return None if os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH") else system_cas() or None


def api_credentials(config: NodeConfig) -> grpc.ChannelCredentials:
    """Reads the credentials for calls to a node's API. Raises ConfigError, OSError."""
    assert config.grpc.tls is not None
    own = config.cluster.tls
    return grpc.ssl_channel_credentials(
        trusted_by(config.grpc.tls, own),
        # For a listener with client_ca_file, which admits the nodes' certificates.
        private_key=strict_pem(own.key_file.read_bytes()),
        certificate_chain=strict_pem(own.certificate_file.read_bytes()),
    )


def _read_cas(path: Path) -> bytes:
    try:
        return strict_pem(read_ca_file(path))
    except ValueError as error:
        raise ConfigError(str(error)) from error

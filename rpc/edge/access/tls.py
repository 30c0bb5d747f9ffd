"""TLS for the HTTP, gRPC and metrics ports: which certificate they present, and when it is
replaced.

An unusable change is logged, and the previous certificate stays.

New connections get a new certificate; open connections keep the old certificate.
"""

import contextlib
import dataclasses
import datetime
import logging
import os
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import grpc
from cryptography import x509

from quorepo.cluster.members.certificate_watch import certificate_report
from quorepo.cluster.peer.authority import issue_listener_certificate, load_authority
from quorepo.cluster.peer.certificates import (
    EXPIRY_WARNING,
    certificate_pem,
    check_dates,
    checked_key,
    read_certificates,
    strict_pem,
    warning_period,
)
from quorepo.cluster.peer.clients import reloading_server_credentials
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.client_tls import read_ca_file, system_cas
from quorepo.rpc.config.cluster_config import TlsSection
from quorepo.rpc.config.config_types import is_wildcard, machine_host, split_address
from quorepo.rpc.config.host_names import full_names
from quorepo.rpc.config.listener_config import ListenerTls
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.certificate_checks import PARSE_ERRORS, Authorities, Defect
from quorepo.rpc.edge.access.certificate_choice import Assessment, CertificateChoice
from quorepo.rpc.edge.access.tls_context import ServerCredentials, SwitchingContext
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.storage.disk.changed_files import CHECK_INTERVAL_S, file_stamps
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.external_calls import ExternalCall
from quorepo.storage.processes.logs import fields
from quorepo.storage.text_files import as_utf8

log = logging.getLogger(__name__)

_DAY = datetime.timedelta(days=1)


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


@dataclasses.dataclass(frozen=True, slots=True)
class _Pair:
    """A certificate with its chain, and its key."""

    chain: Sequence[x509.Certificate]
    key_pem: bytes = dataclasses.field(repr=False)

    def credentials(self, client_ca_pem: bytes | None = None) -> ServerCredentials:
        chain_pem = b"".join(map(certificate_pem, self.chain))
        return ServerCredentials(chain_pem, self.key_pem, client_ca_pem)


class _WatchedFiles:
    """Files that are loaded together, and independently of a listener's other files."""

    def __init__(self, paths: Sequence[Path | None], load: Callable[[], None]) -> None:
        """Calls `load` for the first time. Raises ConfigError."""
        self._paths = [path for path in paths if path is not None]
        self._load = load
        self._stamps = file_stamps(self._paths)  # first: a change during the read is read again
        self.error = ""
        load()

    def reload(self, *, is_due: bool = False) -> bool:
        """Loads the files if they have changed or were unusable. Returns whether it has."""
        stamps = file_stamps(self._paths)
        if stamps == self._stamps and not self.error and not is_due:
            return False

        try:
            self._load()
        except ConfigError as error:
            self.error = str(error)
            return False

        self._stamps = stamps
        self.error = ""
        return True


class ListenerCertificate:
    """Loads, renews and reloads the TLS certificate of one server port: HTTP, gRPC or metrics.

    `check` runs `refresh` in a thread, which alone changes it. Any thread may read it.
    """

    def __init__(
        self,
        name: str,
        tls: ListenerTls,
        cluster: TlsSection,
        hosts: Sequence[str],
        metrics: EdgeMetrics,
        now: Callable[[], datetime.datetime] = _now,
        *,
        public_host: str = "",
    ) -> None:
        """Loads the certificate. `name` is http, grpc or metrics; `hosts` go into a certificate
        that the CA signs. A certificate from a file should cover `public_host`.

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
        self._section = f"{name}.tls"
        self.check = ExternalCall(f"the files of [{self._section}]", self.refresh)
        self._logged: set[str] = set()
        self._choice = CertificateChoice(public_host, name == "grpc", tls.ca_file is not None)

        paths = [tls.certificate_file, tls.key_file]
        if tls.certificate_file is None:
            paths = [cluster.ca_file, cluster.ca_key_file]
        self._pair_files = _WatchedFiles(paths, self._load_pair)
        self._ca_files = {
            "ca_file": _WatchedFiles([tls.ca_file, cluster.ca_file], self._load_known_cas),
            "client_ca_file": _WatchedFiles([tls.client_ca_file], self._load_client_cas),
        }

        self._context = SwitchingContext(ssl.PROTOCOL_TLS_SERVER)
        self._choose()
        self._serve(self._served.credentials(self._client_ca_pem))
        expiry = metrics.listener_certificate_expiry.labels(name)
        expiry.set_function(lambda: (self._assessment.expires_at - now()).total_seconds())
        lifetime = metrics.listener_certificate_lifetime.labels(name)
        lifetime.set_function(lambda: self._lifetime().total_seconds())

    # ---- what servers take

    def ssl_context(self) -> ssl.SSLContext:
        """Returns the context for an HTTP server; connections get the current credentials."""
        return self._context

    def credentials(self) -> ServerCredentials:
        """Returns the certificate chain, key and client CAs that the server port currently uses."""
        return self._credentials

    def grpc_credentials(self) -> grpc.ServerCredentials:
        """Returns gRPC server credentials that use the current certificate and client CAs."""

        def current() -> tuple[bytes | None, bytes, bytes]:
            served = self._credentials
            return served.client_ca_pem, served.key_pem, served.chain_pem

        return reloading_server_credentials(current)

    # ---- reports

    def report(self) -> core_pb2.CoreCertificate:
        """Describes the certificate in use for the cluster's status."""
        is_unusable = bool(self._pair_files.error)
        report = certificate_report(self.name, self._served.chain[0], unusable=is_unusable)
        report.expires_s = int(self._assessment.expires_at.timestamp())

        for key in self._ca_errors():
            report.warnings.append(
                f"{self._section}.{key} is not usable, so a restart would fail; "
                "the previous CAs stay in use"
            )
        for one in self._objections:
            report.warnings.append(
                f"the new {self.name} certificate {one.what}; "
                "the previous one stays in use until it expires or the node restarts"
            )
        if self._now() < self._assessment.expires_at:  # else health reports the expiry
            report.warnings.extend(map(self._describe, self._assessment.evident))
        for one in filter(None, [*self._assessment.changes, self._assessment.misses_ca_file]):
            report.warnings.append(f"{self._describe(one)}; {one.next_step}")
        return report

    def defects(self) -> list[tuple[str, str]]:
        """Returns each reason why clients may refuse the certificate in use, with its fix."""
        what = f"{self._section}.certificate_file {str(self._tls.certificate_file)!r}"
        return [(f"{what} {one.what}", one.next_step) for one in self._assessment.defects]

    def warning_period(self) -> datetime.timedelta:
        """Returns how long before its expiry to warn of the certificate in use."""
        if self._tls.certificate_file is None:  # it is short only if the cluster's CA ends
            return EXPIRY_WARNING
        return warning_period(self._lifetime())

    def _lifetime(self) -> datetime.timedelta:
        return self._assessment.expires_at - self._served.chain[0].not_valid_before_utc

    def _describe(self, defect: Defect) -> str:
        return f"the {self.name} certificate {defect.what}"

    def _ca_errors(self) -> dict[str, str]:
        return {key: files.error for key, files in self._ca_files.items() if files.error}

    # ---- changes

    def job(self) -> BackgroundJob:
        """Returns the background job that reloads a port's TLS certificate when its files change,
        renews it when due, and warns before it expires.
        """
        return BackgroundJob(
            f"{self.name} certificate", self.check.run, CHECK_INTERVAL_S, starts_immediately=True
        )

    def refresh(self) -> None:
        """Reloads the certificate and CA files if they changed, renews the certificate if due, and
        logs its problems. Blocks.
        """
        reloaded = [self._pair_files.reload(is_due=self._is_renewal_due())]
        reloaded += [files.reload() for files in self._ca_files.values()]

        # Time alone can end a warning, or the validity of a certificate that was kept.
        found = self._assessment
        if any(reloaded) or self._objections or found.evident or found.changes:
            self._choose()
        self._switch()

        self._log_problems()
        if self._tls.certificate_file is not None:  # else the core warns of the CA's expiry
            self._warn_of_expiry()

    def _choose(self) -> None:
        """Takes the newest certificate, unless the one in use is evidently better."""
        now = self._now()
        self._objections = self._choice.objections(self._newest.chain, now)
        if not self._objections:
            self._served = self._newest

        if self._tls.certificate_file is None:
            self._assessment = Assessment(self._served.chain[0].not_valid_after_utc)
        else:
            self._assessment = self._choice.note_served(self._served.chain, now)

    def _serve(self, credentials: ServerCredentials) -> None:
        self._context.current = credentials.context(self._section)
        self._credentials = credentials

    def _switch(self) -> None:
        credentials = self._served.credentials(self._client_ca_pem)
        if credentials == self._credentials:
            return

        is_new = credentials.chain_pem != self._credentials.chain_pem
        self._serve(credentials)
        self._reloads.labels(self.name, "ok").inc()

        expires_at = f"{self._assessment.expires_at:%Y-%m-%dT%H:%M:%SZ}"
        log.info(
            "certificate changed" if is_new else "client CAs changed",
            extra=fields(listener=self.name, expires_at=expires_at),
        )
        if is_new and self._assessment.new_ca:
            log.warning(
                "the new certificate is from another CA, which clients must trust",
                extra=fields(listener=self.name, ca=self._assessment.new_ca),
            )

    def _log_problems(self) -> None:
        """Logs each problem when it appears, and not at every check."""
        ca_errors = self._ca_errors().values()
        errors = {self._pair_files.error, *ca_errors, *map(self._describe, self._objections)} - {""}
        for error in sorted(errors - self._logged):
            self._reloads.labels(self.name, "failed").inc()
            log.error(
                "the new CA file is not usable; keeping the previous CAs"
                if error in ca_errors
                else "the new certificate is not usable; keeping the previous one",
                extra=fields(listener=self.name, error=error),
            )

        defects = [*self._assessment.defects, *self._assessment.changes]
        warnings = {f"{self._describe(one)}; {one.next_step}" for one in defects}
        for warning in sorted(warnings - self._logged):
            log.warning(
                "clients may refuse the certificate",
                extra=fields(listener=self.name, cause=warning),
            )
        self._logged = errors | warnings

    def _is_renewal_due(self) -> bool:
        if self._tls.certificate_file is not None:
            return False

        now = self._now()
        leaf = self._served.chain[0]
        ends = leaf.not_valid_after_utc - now < EXPIRY_WARNING
        is_early = now < leaf.not_valid_before_utc  # signed while the clock was ahead
        return is_early or (ends and now - self._loaded > _DAY)

    def _warn_of_expiry(self) -> None:
        now = self._now()
        left = self._assessment.expires_at - now
        if left < self.warning_period() and abs(now - self._warned_at) > _DAY:
            self._warned_at = now
            log.log(
                logging.WARNING if left > datetime.timedelta() else logging.ERROR,
                "the certificate of a listener expires soon or has expired; put a new one into "
                "its certificate_file, which is reloaded without a restart",
                extra=fields(
                    listener=self.name,
                    expires_at=f"{self._assessment.expires_at:%Y-%m-%dT%H:%M:%SZ}",
                    days_left=left.days,
                ),
            )

    # ---- loading

    def _load_pair(self) -> None:
        self._loaded = self._now()
        tls = self._tls
        if tls.certificate_file is not None and tls.key_file is not None:
            pair = _read_pair(tls.certificate_file, tls.key_file, self._section, self._now())
        else:
            issued_pem, key_pem = self._issue(self._section)
            pair = _Pair(x509.load_pem_x509_certificates(issued_pem), key_pem)

        pair.credentials().context(self._section)  # OpenSSL has its own demands, such as key sizes
        self._newest = pair

    def _load_client_cas(self) -> None:
        pem = _read_client_cas(self.name, self._tls)
        if pem is not None:
            self._newest.credentials(pem).context(self._section)
        self._client_ca_pem = pem

    def _load_known_cas(self) -> None:
        _check_ca_file(self.name, self._tls)
        if self._tls.certificate_file is not None:
            self._choice.known = Authorities(
                _optional_cas(self._tls.ca_file), _optional_cas(self._cluster.ca_file), system_cas()
            )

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


def _read_pair(path: Path, key_file: Path, section: str, now: datetime.datetime) -> _Pair:
    chain = read_certificates(path, "certificate_file", section)
    what = f"{section}.certificate_file {str(path)!r}"
    try:
        key_pem = checked_key(chain[0], key_file, what, section)
    except ConfigError:
        if not any(_is_key_of(one, key_file) for one in chain[1:]):
            raise
        raise ConfigError(
            f"{what} is reversed or in the wrong order: the key's certificate is not the first",
            next_step="begin with the server's certificate, and follow each one with its issuer",
        ) from None

    check_dates(chain[0], what, now)
    return _Pair(chain, key_pem)


def _is_key_of(certificate: x509.Certificate, key_file: Path) -> bool:
    with contextlib.suppress(ConfigError, *PARSE_ERRORS):
        return bool(checked_key(certificate, key_file, "", ""))
    return False


def _optional_cas(path: Path | None) -> bytes:
    """Reads CAs that only help to check a chain, so a listener must start without them."""
    with contextlib.suppress(ConfigError):
        return b"" if path is None else _read_cas(path)
    return b""


def load_listener_cas(name: str, tls: ListenerTls) -> bytes | None:
    """Checks a server port's CA files, and returns the CAs for client certificates as PEM. Raises
    ConfigError.
    """
    _check_ca_file(name, tls)
    return _read_client_cas(name, tls)


def _check_ca_file(name: str, tls: ListenerTls) -> None:
    if name == "grpc" and tls.ca_file is not None:  # the other listeners work without theirs
        _read_cas(tls.ca_file)


def _read_client_cas(name: str, tls: ListenerTls) -> bytes | None:
    if tls.client_ca_file is None:
        return None
    authorities = read_certificates(tls.client_ca_file, "client_ca_file", f"{name}.tls")
    return b"".join(map(certificate_pem, authorities))


def listener_certificates(
    config: NodeConfig, metrics: EdgeMetrics, names: Sequence[str] = ("http", "grpc", "metrics")
) -> dict[str, ListenerCertificate]:
    """Loads the TLS certificates of the named server ports, and skips those without TLS. Raises
    ConfigError.
    """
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
        hosts += full_names(config.own_join_hosts())
        listened, _port = split_address(getattr(config.listen, name))
        # Local clients reach the listener by its listening address.
        hosts += ["localhost", "127.0.0.1", "::1"] if is_wildcard(listened) else [listened]

        # A public CA does not sign the nodes' internal names, and git needs only the public one.
        public = urlsplit(advertise.public_url).hostname if name == "http" else None
        public = public or _host(advertised[name])
        certificates[name] = ListenerCertificate(
            name, tls, config.cluster.tls, hosts, metrics, public_host=public
        )
    return certificates


def _host(location: str) -> str:
    """The host of HOST:PORT, HOST or [V6]:PORT."""
    if location.startswith("["):
        return location[1:].partition("]")[0]
    return location.partition(":")[0]


def trusted_by(tls: ListenerTls, cluster: TlsSection) -> bytes | None:
    """Returns the CAs with which to verify another node's port that has the TLS settings `tls`.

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
        private_key=strict_pem(as_utf8(own.key_file.read_bytes())),
        certificate_chain=strict_pem(as_utf8(own.certificate_file.read_bytes())),
    )


def _read_cas(path: Path) -> bytes:
    try:
        return strict_pem(read_ca_file(path))
    except ValueError as error:
        raise ConfigError(str(error)) from error

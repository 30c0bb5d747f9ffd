"""Checks of secret files and certificates."""

import datetime
import math
import stat
from collections.abc import Iterator
from pathlib import Path

from quorepo.cluster.peer.certificates import EXPIRY_WARNING, EXTEND_CA, chmod_advice, node_dns_name
from quorepo.rpc.cli.doctor.findings import Finding, Machine
from quorepo.rpc.config.node_config import load_peer_credentials
from quorepo.rpc.edge.access.tls import listener_certificates
from quorepo.rpc.edge.access.users_file import load_tokens
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.node.stored_identity import (
    new_ca_warning,
    refuse_lost_certificate,
    refuse_new_host_name,
    unused_secret_warning,
)
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError


def check_secret_files(machine: Machine) -> Iterator[Finding]:
    """Checks that the node's secret files are readable, and closed to other users."""
    seen = 0
    exposed: set[Path] = set()
    for key, path in _secret_files(machine):
        try:
            status = path.stat()
            path.open("rb").close()
        except FileNotFoundError:
            continue  # the checks that need the file report that it is missing
        except OSError as error:
            yield Finding(
                6,
                "error",
                f"{key} {path}: {error.strerror}",
                "run doctor as the user that runs the node; it must be able to read the file",
            )
            continue
        seen += 1
        if (step := chmod_advice(path, status)) is not None:
            exposed.add(path)
            mode = stat.S_IMODE(status.st_mode)
            yield Finding(
                6,
                "error",
                f"{key} {path} is accessible to others (mode {mode:04o})",
                f"{step}; others may have read the secret, so consider rotating it",
            )
    if machine.config.git.signing_key_file not in (None, *exposed):
        yield from _check_signing_key(machine)
    try:
        users = len(load_tokens(machine.config.auth.tokens_file))
    except ConfigError as error:
        if machine.config.auth.tokens_file not in exposed:  # else it was reported above
            yield Finding(6, "error", error.message, error.next_step or "correct the file")
        return
    yield Finding(6, "ok", f"{seen} secret files read, tokens of {users} user(s)")


def _check_signing_key(machine: Machine) -> Iterator[Finding]:
    from quorepo.rpc.edge.access.commit_keys import RENEW_KEY, ServerKeys

    try:
        end_s = ServerKeys(machine.config.git).expires_s
    except ConfigError as error:
        yield Finding(6, "error", error.message, error.next_step or "correct the file")
        return
    if end_s < math.inf:
        end = datetime.datetime.fromtimestamp(end_s, datetime.UTC)
        yield _expiry(6, "git.signing_key_file", end, RENEW_KEY)


def _secret_files(machine: Machine) -> Iterator[tuple[str, Path]]:
    config = machine.config
    candidates: list[tuple[str, Path | None]] = [
        ("auth.tokens_file", config.auth.tokens_file),
        ("cluster.tls.key_file", config.cluster.tls.key_file),
        ("cluster.tls.ca_key_file", config.cluster.tls.ca_key_file),
        ("cluster.bootstrap_secret_file", config.cluster.bootstrap_secret_file),
        ("cluster.join_token_file", config.cluster.join_token_file),
        ("git.signing_key_file", config.git.signing_key_file),
        *(config.ssh.files() if config.listen.ssh else ()),
    ]
    for name in ("http", "grpc", "metrics"):
        tls = getattr(config, name).tls
        if tls is not None:
            candidates.append((f"{name}.tls.key_file", tls.key_file))
    yield from ((key, path) for key, path in candidates if path is not None)


def check_peer_certificate(machine: Machine) -> Iterator[Finding]:
    """Checks the name, the issuer and the expiry of the node's peer certificate."""
    try:
        refuse_new_host_name(machine.config)
        refuse_lost_certificate(machine.config)
    except ConfigError as error:
        yield Finding(7, "error", error.message, error.next_step)
        return
    if warning := new_ca_warning(machine.config) or unused_secret_warning(machine.config):
        what, _, step = warning.rpartition("; ")
        yield Finding(7, "warning", what, step)

    tls = machine.config.cluster.tls
    if not machine.config.cluster.peers and not exists(tls.certificate_file):
        yield Finding(
            7,
            "info",
            f"{tls.certificate_file} does not exist yet; the node gets it when it joins or "
            "bootstraps its cluster",
        )
        return
    try:
        credentials = load_peer_credentials(machine.config)
    except ConfigError as error:
        yield Finding(
            7,
            "error",
            error.message,
            error.next_step
            or "put a certificate from the cluster CA there, or the node will not start",
        )
        return
    yield _expiry(
        7,
        f"{node_dns_name(credentials.node)}",
        credentials.expires_at,
        f"quorepo certificate show says how to renew {tls.certificate_file} or its CA",
        credentials.warning_period,
    )


def check_listener_certificates(machine: Machine) -> Iterator[Finding]:
    """Checks that the TLS certificates for HTTP, gRPC and metrics load, that clients would accept
    them, and when they expire.
    """
    metrics = EdgeMetrics()
    names = [name for name in ("http", "grpc", "metrics") if getattr(machine.config, name).tls]
    if not names:
        yield Finding(8, "ok", "no TLS for clients: they are served on loopback only")

    reported = set()  # listeners without files of their own share the CA's errors
    for name in names:
        try:
            certificate = listener_certificates(machine.config, metrics, [name])[name]
        except ConfigError as error:
            if error.message not in reported:
                reported.add(error.message)
                yield Finding(8, "error", error.message, error.next_step or "correct the files")
            continue

        for what, fix in certificate.defects():
            yield Finding(8, "warning", what, fix)

        now = datetime.datetime.now(datetime.UTC)
        left = metrics.registry.get_sample_value(
            "quorepo_listener_certificate_expiry_seconds", {"listener": name}
        )
        assert left is not None
        step = f"put a new one into {name}.tls.certificate_file; it is reloaded without a restart"
        if getattr(machine.config, name).tls.certificate_file is None:
            step = EXTEND_CA  # it was signed just now
        end = now + datetime.timedelta(seconds=left)
        yield _expiry(8, f"{name}", end, step, certificate.warning_period())


def _expiry(
    number: int,
    what: str,
    end: datetime.datetime,
    step: str,
    warning: datetime.timedelta = EXPIRY_WARNING,
) -> Finding:
    left = end - datetime.datetime.now(datetime.UTC)
    text = f"{what}: valid until {end:%Y-%m-%d}, {left.days} days"
    if left < warning:
        return Finding(number, "warning", text, step)
    return Finding(number, "ok", text)

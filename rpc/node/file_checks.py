"""Checks the files that a configuration names, by loading them as a starting node does.

Writes no file.
"""

import contextlib
import datetime
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from quorepo.cluster.members.enrolment import founders_authority, renewal_is_due, shared_authority
from quorepo.cluster.peer.authority import load_authority
from quorepo.cluster.peer.certificates import load_credentials, read_certificates
from quorepo.cluster.peer.join_token import read_join_token
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.commit_keys import ServerKeys
from quorepo.rpc.edge.access.tls import listener_certificates, load_listener_cas, trusted_by
from quorepo.rpc.edge.access.users_file import ignored_users, load_ssh_keys, load_tokens
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.ssh.algorithms import check_algorithms
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.ssh.defaults import lost_mark_warning
from quorepo.rpc.node.enrol import tls_files
from quorepo.rpc.node.requirements import mount_problems
from quorepo.rpc.node.stored_identity import (
    new_ca_warning,
    refuse_lost_certificate,
    refuse_new_host_name,
    unused_secret_warning,
)
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError


def file_problems(config: NodeConfig) -> list[str]:
    """Returns the problems with the configured files, such as certificates and keys, that would
    prevent the node from starting.

    Files that it would create may be missing.
    """
    mounts = mount_problems(config.node.data_dir)
    found = [f"{one.what}; {one.next_step}" for one in mounts if one.prevents]
    for load in _loaders(config):
        try:
            load()
        except (ConfigError, OSError) as error:
            found.append(str(error))
    return list(dict.fromkeys(found))


def file_warnings(config: NodeConfig) -> Iterator[str]:
    """Yields warnings about the configured files, such as certificates, that do not prevent the
    node from starting.
    """
    for name in ("imports", "callbacks"):
        try:
            if path := getattr(config, name).ca_file:
                client_context(ca_file=path)
        except OSError as error:
            yield f"cannot load {name}.ca_file {str(path)!r}: {error.strerror}"
    tls = config.cluster.tls
    if (api := config.grpc.tls) and api.ca_file:
        try:
            client_context(ca_pem=trusted_by(api, tls))
        except OSError, ValueError, TypeError:  # the last two for text that is not ASCII
            yield f"grpc.tls.ca_file {str(api.ca_file)!r} holds a damaged certificate"
    with contextlib.suppress(ConfigError, OSError):  # `file_problems` has these
        yield from ignored_users(config.auth.tokens_file)
    yield from certificate_warnings(config)
    if lost := lost_mark_warning(config):
        yield lost
    if warning := new_ca_warning(config) or unused_secret_warning(config):
        yield warning
    try:
        if tls.ca_key_file is not None and exists(tls.certificate_file):
            load_authority(tls.ca_file, tls.ca_key_file)
    except ConfigError as error:
        yield f"this node cannot renew its certificate: {error}"


def certificate_warnings(config: NodeConfig) -> Iterator[str]:
    """Yields the reasons why clients may reject the node's HTTP, gRPC or metrics certificates.

    Certificates whose files do not load are skipped.
    """
    for name in ("http", "grpc", "metrics"):
        tls = getattr(config, name).tls
        if tls is None or tls.certificate_file is None:
            continue

        with contextlib.suppress(ConfigError, OSError):  # `file_problems` has these
            certificate = listener_certificates(config, EdgeMetrics(), [name])[name]
            yield from (f"{what}; {fix}" for what, fix in certificate.defects())


def _loaders(config: NodeConfig) -> Iterator[Callable[[], object]]:
    """Yields a function for each file or key that a start would load."""
    cluster = config.cluster
    ca_key = cluster.tls.ca_key_file
    # An unreadable file counts as present, so that its loader names the error.
    is_new = not exists(cluster.tls.certificate_file, on_error=True)
    awaits_ca = is_new and ca_key is not None and not exists(ca_key, on_error=True)
    join_token = cluster.join_token_file if is_new and not cluster.makes_its_certificate else None

    # A node that joins with a token gets the users file from the cluster.
    users_file = config.auth.tokens_file
    if join_token is None or exists(users_file, on_error=True):
        yield lambda: (load_tokens(users_file), load_ssh_keys(users_file))

    yield config.backup.check_key
    yield config.tier.check_key
    yield partial(ServerKeys, config.git)

    yield partial(check_algorithms, config.ssh)
    if config.listen.ssh and not (config.ssh.needs_ca_key and awaits_ca):
        yield partial(load_ssh_credentials, config)

    yield partial(_load_identity, config, join_token, is_new=is_new)
    yield from _listener_loaders(config, awaits_ca=awaits_ca)


def _load_identity(config: NodeConfig, join_token: Path | None, *, is_new: bool) -> None:
    """Loads the node's peer certificate, or the files with which a new node would get one."""
    refuse_new_host_name(config)
    refuse_lost_certificate(config)

    cluster = config.cluster
    now = datetime.datetime.now(datetime.UTC)
    if join_token is not None:
        read_join_token(join_token, now)
    elif is_new and cluster.bootstrap_secret_file is not None:
        shared_authority(tls_files(config), cluster.bootstrap_secret_file, now)
    elif is_new and cluster.bootstrap:
        founders_authority(tls_files(config), now)
    else:
        _load_peer_files(config, now)


def _listener_loaders(config: NodeConfig, *, awaits_ca: bool) -> Iterator[Callable[[], object]]:
    """Yields a loader for each listener's TLS files.

    With `awaits_ca`, the cluster's CA key is not there yet, so no certificate can be issued.
    """
    for name in ("http", "grpc", "metrics"):
        tls = getattr(config, name).tls
        if tls is not None and tls.certificate_file is None and awaits_ca:
            yield partial(load_listener_cas, name, tls)
        else:
            yield partial(listener_certificates, config, EdgeMetrics(), [name])


def _load_peer_files(config: NodeConfig, now: datetime.datetime) -> None:
    files = tls_files(config)
    certificate = read_certificates(files.certificate, "certificate_file")[0]
    last = certificate.not_valid_after_utc - datetime.timedelta(seconds=1)
    valid_at = min(max(now, certificate.not_valid_before_utc), last)
    if valid_at != now and renewal_is_due(files, now):
        now = valid_at  # a start renews it first, so its dates do not matter
    load_credentials(files.node, files.ca, files.certificate, files.key, now)

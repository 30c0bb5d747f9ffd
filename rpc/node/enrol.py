"""Obtains or renews a node's certificate before its processes start, as [cluster] configures."""

import datetime
import logging
import os
import subprocess
import sys
from pathlib import Path

from quorepo.cluster.members.enrolment import (
    TlsFiles,
    enrol_founder,
    enrol_with_secret,
    renew_if_due,
)
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.node.stored_identity import (
    RESTORE_TLS,
    new_ca_warning,
    other_members,
    refuse_lost_certificate,
    refuse_new_host_name,
    unused_secret_warning,
)
from quorepo.rpc.node.systemd import notify
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError, FatalError
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.process import PARENT_VARIABLE

log = logging.getLogger(__name__)


def tls_files(config: NodeConfig) -> TlsFiles:
    """Returns the paths that the node's [cluster.tls] names."""
    tls = config.cluster.tls
    return TlsFiles(
        node=config.node.name,
        ca=tls.ca_file,
        certificate=tls.certificate_file,
        key=tls.key_file,
        ca_key=tls.ca_key_file,
    )


def enrol(config: NodeConfig, path: Path) -> None:
    """Obtains the node's certificate if it is missing, or renews it if it expires soon.

    Raises:
        ConfigError: the certificate cannot be made; existing files are unchanged.
    """
    refuse_new_host_name(config)  # first, or a renewal would sign the new name
    refuse_lost_certificate(config)
    if warning := new_ca_warning(config) or unused_secret_warning(config):
        log.warning(warning)

    cluster, files = config.cluster, tls_files(config)
    now = datetime.datetime.now(datetime.UTC)
    if exists(files.certificate):
        renew_if_due(files, now)
        return
    if cluster.bootstrap:
        enrol_founder(files, now)
    elif cluster.bootstrap_secret_file is not None:
        enrol_with_secret(files, cluster.bootstrap_secret_file, now)
    elif cluster.join_token_file is not None:
        if other_members(config):
            log.warning(
                "this node is a member already, but has lost its certificate; if its join token "
                f"does not work again, stop it and {RESTORE_TLS}"
            )
        _join(path)
    else:
        raise ConfigError(
            f"node {config.node.name!r} has no certificate: {str(files.certificate)!r} does not "
            "exist; nothing was started",
            next_step="run `quorepo node token` on a member, save what it prints as "
            "cluster.join_token_file, and start again; or bring the files of `quorepo certificate "
            f"issue --node {config.node.name}` here",
        )
    log.info("node enrolled", extra=fields(config=str(path)))


def _join(path: Path) -> None:
    """Joins in a separate process, because a process that has used gRPC must not start others."""
    notify("READY=1", "STATUS=waiting for a member to admit this node")  # maybe for ever
    code = subprocess.run(
        [sys.executable, "-P", "-m", "quorepo.rpc.node.join_main", "--config", str(path)],
        stdin=subprocess.DEVNULL,
        env={**os.environ, PARENT_VARIABLE: str(os.getpid())},
        check=False,
    ).returncode
    failed = "this node did not join a cluster; the line above says why; nothing was started"
    if code == FatalError.EXIT_CONFIG:
        raise ConfigError(failed)
    if code:  # such as a kill or a full disk, so another start may succeed
        raise FatalError(failed)

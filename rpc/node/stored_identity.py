"""Checks that a node's name and TLS files still match the identity stored on its disk.

Writes no file.

A renamed machine, a lost `tls/` and a replaced bootstrap secret would otherwise all show as a bad
certificate. The node's start, `config validate --files` and the doctor run these checks.
"""

import contextlib
import datetime
import sqlite3
from pathlib import Path

from quorepo.cluster.disk.identity import NodeIdentity, stored_node_name
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.members.enrolment import is_ca_of_secret
from quorepo.cluster.peer.certificates import node_of_certificate, read_certificates
from quorepo.cluster.state.lookups.members import configurations
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError, FatalError, QuorepoError

RESTORE_TLS = (
    "restore the node's TLS files; or copy the files of cluster.tls.ca_file and ca_key_file from "
    "another member, with their owner and mode, and run quorepo certificate renew. If no node has "
    'them, create their folder and follow "Replace the CA" in docs/network.md'
)


def refuse_new_host_name(config: NodeConfig) -> None:
    """Raises ConfigError if node.name defaults to the host name, and the host was renamed after the
    node's data directory or certificate was created.

    The node must not take the stored name by itself, because a cloned machine would then run as
    its original.
    """
    node = config.node
    certified = _certified_name(config.cluster.tls.certificate_file)
    stored = stored_node_name(node.data_dir)
    former = stored or certified
    # If only one of the two differs, the disk or the certificate is wrong, and not the host name.
    if "name" in node.model_fields_set or not former or node.name in (stored, certified):
        return

    address = "" if config.advertise.host else ", and set advertise.host to its name in DNS"
    raise ConfigError(
        f"the host name has changed: it makes node.name {node.name!r}, but the files here belong "
        f"to node {former!r}",
        unchanged=True,
        next_step=f'if this machine is {former}, add the line name = "{former}" under [node] in '
        f"the configuration{address}. Never do that on a copy of {former}, because two machines "
        "would run as one node: set a copy up as a new node, with quorepo init --join in an empty "
        "folder",
    )


def refuse_lost_certificate(config: NodeConfig) -> None:
    """Raises ConfigError if a node with peers has lost its certificate, and cannot get another."""
    tls = config.cluster.tls
    if exists(tls.certificate_file) or _can_obtain_certificate(config):
        return

    if others := other_members(config):
        raise ConfigError(
            f"cluster.tls.certificate_file {str(tls.certificate_file)!r} is missing, but this node "
            f"already forms a cluster with {', '.join(others)}, and needs a certificate from that "
            "cluster's CA",
            unchanged=True,
            next_step=RESTORE_TLS,
        )


def new_ca_warning(config: NodeConfig) -> str:
    """Returns a warning if starting the node would create a new CA, although its data directory
    already belongs to a cluster; else "".
    """
    cluster = config.cluster
    has_files = exists(cluster.tls.certificate_file) or _can_obtain_certificate(config)
    if not cluster.bootstrap or has_files or _member(config) is None:
        return ""
    return (
        "the data directory belongs to a cluster, but the TLS files are missing, so the start "
        "creates a new CA, and new SSH host keys with it; give all clients the new "
        f"{cluster.tls.ca_file}, or stop the node and restore the former TLS files"
    )


def unused_secret_warning(config: NodeConfig) -> str:
    """Returns a warning if a new node ignores its bootstrap secret because it already has a
    certificate from a CA that was not derived from that secret; else "".

    That is no error, because founders may bring certificates from a CA of their own.
    """
    cluster, tls = config.cluster, config.cluster.tls
    secret = cluster.bootstrap_secret_file
    if secret is None or was_member(config) or not exists(tls.certificate_file):
        return ""

    try:
        if is_ca_of_secret(tls.ca_file, secret, datetime.datetime.now(datetime.UTC)):
            return ""
    except ConfigError:  # such a node needs no secret, and other checks report an unusable CA
        return ""
    return (
        f"the CA in {tls.ca_file} is not that of the bootstrap secret, which counts only while the "
        "node has no certificate; if you have replaced the secret, stop the node, delete "
        f"{tls.ca_file} and {tls.certificate_file}, and start it again"
    )


def was_member(config: NodeConfig) -> bool:
    """Returns whether the node's disk or its TLS files have ever belonged to a cluster."""
    marker = config.cluster.marker
    return _member(config) is not None or (marker is not None and exists(marker))


def other_members(config: NodeConfig) -> list[str]:
    """Returns the names of the other members of this disk's cluster; none if it has no cluster."""
    identity = _member(config)
    if identity is None or identity.founding is None:
        return []

    replicas = identity.founding.replicas
    reader = StateReader(GroupLayout(config.node.data_dir, GROUP_DIRECTORY))
    # Without a readable state, the founders are all that is known.
    unreadable = contextlib.suppress(QuorepoError, FatalError, sqlite3.Error, OSError)
    with contextlib.closing(reader), unreadable:
        for newest in reader.read(lambda state: configurations(state, 1)):
            # A restored state still has the members of the archive's cluster.
            if any(one.replica_id == identity.replica_id for one in newest.configuration.replicas):
                replicas = newest.configuration.replicas
    return sorted(one.node for one in replicas if one.node != identity.node)


def _can_obtain_certificate(config: NodeConfig) -> bool:
    """Returns whether the files exist with which a start gets a certificate from an existing CA."""
    cluster = config.cluster
    if cluster.bootstrap:
        needed = [cluster.tls.ca_file, cluster.tls.ca_key_file]
    else:
        needed = [cluster.bootstrap_secret_file or cluster.join_token_file]
    return all(path is not None and exists(path) for path in needed)


def _member(config: NodeConfig) -> NodeIdentity | None:
    """Returns the disk's identity if it belongs to a cluster."""
    data_dir = config.node.data_dir
    if not (name := stored_node_name(data_dir)):
        return None
    try:
        identity = NodeIdentity.open(data_dir, name, start=False)
    except FatalError:  # the core refuses this disk, and says why
        return None
    return identity if identity.formed else None


def _certified_name(certificate_file: Path) -> str:
    try:
        return node_of_certificate(read_certificates(certificate_file, "certificate_file")[0]) or ""
    except ConfigError:  # a new node has none, and loading it reports any other cause
        return ""

"""Decides whether a cluster has the default SSH host keys and algorithms of quorepo 0.9.0 and
later, or those of earlier releases.

The defaults are fixed when the CA is created: a client may prefer a new type of key to the one that
it knows, or depend on an old algorithm. A newer CA has a mark. The line in its key's file gets lost
when a tool copies only the PEM block, so the mark is also in its certificate. A certificate that
0.9.0 made lacks it, and must stay as it is; then each node keeps a note beside its own certificate.
"""

import contextlib
import logging
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from quorepo.cluster.config_section import resolve_links
from quorepo.cluster.peer.authority import load_authority
from quorepo.cluster.peer.certificates import MARK_EXTENSION, SSH_DEFAULTS_MARK
from quorepo.rpc.config.cluster_config import TlsSection
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.logs import fields
from quorepo.storage.text_files import as_utf8

log = logging.getLogger(__name__)

_UNUSABLE = (ConfigError, OSError, ValueError, UnsupportedAlgorithm)  # the loaders report these


def is_marked(tls: TlsSection) -> bool:
    """Returns whether the cluster's CA has the marker that selects the default SSH host keys and
    algorithms of quorepo 0.9.0 and later.

    Returns False on a node without the CA's key. Raises OSError or UndecodableText.
    """
    return _is_in_key_file(tls) or _is_recorded(tls)


def record_mark(tls: TlsSection) -> None:
    """Copies the marker that selects the newer default SSH host keys and algorithms to a separate
    file, if only the CA's key file has it.
    """
    with contextlib.suppress(*_UNUSABLE):
        if _is_in_key_file(tls) and not _is_recorded(tls):
            note = _note(_authority(tls))
            try:
                write_durably(_note_file(tls), note, 0o644)
            except OSError as error:  # a read-only mount
                log.info("cannot note the CA's SSH defaults", extra=fields(error=str(error)))


def lost_mark_warning(config: NodeConfig) -> str:
    """Returns a warning if SSH is on and the CA's key file has lost the line that selects the newer
    default host keys and algorithms.
    """
    tls = config.cluster.tls
    if not (config.listen.ssh and _is_recorded(tls)) or _is_in_key_file(tls):
        return ""
    return (
        f"cluster.tls.ca_key_file {str(tls.ca_key_file)!r} has lost its last line, "
        f"{SSH_DEFAULTS_MARK.decode()!r}; append it again, or nodes that get this file may offer "
        "other SSH host keys and algorithms"
    )


def _is_in_key_file(tls: TlsSection) -> bool:
    path = tls.ca_key_file
    return path is not None and SSH_DEFAULTS_MARK in as_utf8(path.read_bytes())


def _is_recorded(tls: TlsSection) -> bool:
    with contextlib.suppress(*_UNUSABLE):
        authority = _authority(tls)
        if any(one.value == MARK_EXTENSION for one in authority.extensions):
            return True
        return _note_file(tls).read_bytes().split() == _note(authority).split()
    return False


def _authority(tls: TlsSection) -> x509.Certificate:
    if tls.ca_key_file is None:
        raise ConfigError("this node has no cluster.tls.ca_key_file")
    issued = load_authority(tls.ca_file, tls.ca_key_file)
    return x509.load_pem_x509_certificate(issued.certificate_pem)


def _note(authority: x509.Certificate) -> bytes:
    """Returns a note that names the CA by its key: it outlasts an extension, but not a new CA."""
    key_id = x509.SubjectKeyIdentifier.from_public_key(authority.public_key()).digest
    return SSH_DEFAULTS_MARK + b"\n" + key_id.hex().encode() + b"\n"


def _note_file(tls: TlsSection) -> Path:
    return resolve_links(tls.certificate_file).with_suffix(".ssh-defaults")

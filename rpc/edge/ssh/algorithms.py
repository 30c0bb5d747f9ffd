"""Chooses the ciphers, MACs and key exchanges that the SSH server offers.

The client chooses among them, so the server avoids a slow one only by not offering it. A client
may depend on any of them, so the defaults are tied to the cluster's founding, as its host keys are.
"""

import logging
import warnings
from typing import NamedTuple

from quorepo.rpc.config.cluster_config import TlsSection
from quorepo.rpc.config.sections import SshSection
from quorepo.rpc.edge.ssh.defaults import is_marked
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


class Algorithms(NamedTuple):
    """Lists of SSH algorithm names, with one field for each such key of the `[ssh]` section."""

    ciphers: list[str]
    macs: list[str]
    key_exchanges: list[str]


def offered_algorithms(section: SshSection, tls: TlsSection) -> Algorithms:
    """Returns the SSH algorithms to offer: the configured lists, and the cluster's defaults for the
    rest. Raises ConfigError.
    """
    check_algorithms(section)
    # ChaCha20 is slow in asyncssh. AES-CTR must stay, because JSch has no AES-GCM.
    omitted = ("chacha20", "sha1") if _has_fast_defaults(tls) else ()
    lists = (
        getattr(section, key) or (name for name in names if not any(w in name for w in omitted))
        for key, names in _supported()._asdict().items()
    )
    return Algorithms(*map(list, lists))


def check_algorithms(section: SshSection) -> None:
    """Raises ConfigError if the configuration names an algorithm that this node cannot offer."""
    for key in Algorithms._fields:
        for name in getattr(section, key):
            if name not in (supported := getattr(_supported(), key)):
                raise ConfigError(
                    f"ssh.{key} lists {name!r}, which this node does not support",
                    next_step=f"give each name as its own string, from: {', '.join(supported)}",
                )


def _supported() -> Algorithms:
    """Returns asyncssh's defaults, which have no CBC or RC4. UMAC needs the system's libnettle."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # cryptography's, of DSA, which is not used here
        from asyncssh import encryption, kex, mac  # slow to load, and rarely needed for a check

    return Algorithms(
        [name.decode() for name in encryption.get_default_encryption_algs()],
        [name.decode() for name in mac.get_default_mac_algs()],
        [name.decode() for name in kex.get_default_kex_algs() if not name.startswith(b"gss-")],
    )


def _has_fast_defaults(tls: TlsSection) -> bool:
    """Returns whether the cluster was founded with 0.9.0 or later."""
    try:
        return is_marked(tls)
    except (OSError, ValueError) as error:  # a node with host key files needs no CA key
        message = "cannot read the CA's key, so SSH defaults to all supported algorithms"
        log.warning(message, extra=fields(error=str(error)))
        return False

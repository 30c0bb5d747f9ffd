"""The files of the SSH server: its host key and the users' keys.

All nodes share one host key, so a client that reaches another node sees the same host.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from quorepo.cluster.peer.certificates import read_private
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.users_file import load_ssh_keys
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import ConfigError

_PURPOSE = b"quorepo ssh host key"


def load_ssh_credentials(config: NodeConfig) -> tuple[bytes, Mapping[bytes, Identity]]:
    """The host key, and the owners of the users' keys. Raises ConfigError."""
    key = host_key(config.ssh.host_key_file, config.cluster.tls.ca_key_file)
    return key, load_ssh_keys(config.auth.tokens_file)


def host_key(host_key_file: Path | None, ca_key_file: Path | None) -> bytes:
    """The private key in OpenSSH's format; see `ssh.host_key_file`.

    Raises:
        ConfigError: the file can't be used, or there is none.
    """
    if host_key_file is not None:
        return _given(host_key_file)
    assert ca_key_file is not None, "the configuration asks for one of them"
    pem = read_private(ca_key_file, "ca_key_file")
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(
            f"cluster.tls.ca_key_file {ca_key_file} is no private key in PEM, or is encrypted",
            next_step="copy the CA's key from another node",
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(
            "no SSH host key can be derived from cluster.tls.ca_key_file, which is no EC key",
            next_step="set ssh.host_key_file, the same file on all nodes",
        )
    number = key.private_numbers().private_value
    secret = number.to_bytes((key.key_size + 7) // 8, "big")
    seed = HKDF(hashes.SHA256(), length=32, salt=None, info=_PURPOSE).derive(secret)
    return ed25519.Ed25519PrivateKey.from_private_bytes(seed).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.OpenSSH,
        serialization.NoEncryption(),
    )


def _given(path: Path) -> bytes:
    content = read_private(path, "host_key_file", "ssh")
    for load in (serialization.load_ssh_private_key, serialization.load_pem_private_key):
        try:
            load(content, None)
            return content
        except (ValueError, TypeError, UnsupportedAlgorithm):  # another format, or encrypted
            continue
    if content.startswith(b"PuTTY-User-Key-File"):
        raise ConfigError(
            f"ssh.host_key_file {str(path)!r} is in PuTTY's format (.ppk)",
            next_step="convert it: puttygen FILE -O private-openssh -o NEW_FILE",
        )
    raise ConfigError(
        f"ssh.host_key_file {str(path)!r} holds no private key that is not encrypted",
        next_step="make one: ssh-keygen -t ed25519 -N '' -f FILE",
    )

"""Loads or derives the SSH server's host keys, and loads the users' public keys.

All nodes share their host keys, so a client that reaches another node sees the same host.
"""

import warnings
from collections.abc import Mapping, Sequence

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from quorepo.cluster.peer.authority import derive_key
from quorepo.cluster.peer.certificates import read_private, strict_pem
from quorepo.rpc.config.cluster_config import TlsSection
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.config.sections import SshSection
from quorepo.rpc.edge.access.users_file import load_ssh_keys
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.ssh.defaults import is_marked
from quorepo.storage.errors import ConfigError

_PURPOSE = b"quorepo ssh host key"
_ECDSA_PURPOSE = b"quorepo ssh host key, P-256"


def load_ssh_credentials(config: NodeConfig) -> tuple[list[bytes], Mapping[bytes, Identity]]:
    """Returns the host keys, and the owners of the users' keys. Raises ConfigError."""
    keys = host_keys(config.ssh, config.cluster.tls)
    return keys, load_ssh_keys(config.auth.tokens_file)


def host_keys(section: SshSection, tls: TlsSection) -> list[bytes]:
    """Returns the private host keys, in OpenSSH's format or PEM.

    Raises:
        ConfigError: a file can't be used, or two keys have the same type.
    """
    found = {
        f"{name} {str(path)!r}": read_private(path, name.removeprefix("ssh."), "ssh")
        for name, path in section.files()
    }
    if section.needs_ca_key:
        derived = derive_host_keys(tls, section.derived_host_keys)
        found |= {f"ssh.derived_host_keys {kind!r}": key for kind, key in derived.items()}
    sources: dict[str, str] = {}
    for source, content in found.items():
        if (first := sources.setdefault(_key_type(source, content), source)) != source:
            raise ConfigError(
                f"{first} and {source} are keys of the same type, and SSH can offer only one",
                next_step="keep the one that your clients know",
            )
    return [_checked_by_server(source, content) for source, content in found.items()]


def derive_host_keys(tls: TlsSection, types: Sequence[str] = ()) -> dict[str, bytes]:
    """Derives host keys from the CA's key, and returns them by type. Raises ConfigError.

    Without `types`, it derives those that the cluster was founded with.
    """
    ca_key_file = tls.ca_key_file
    assert ca_key_file is not None, "the configuration requires it"
    pem = read_private(ca_key_file, "ca_key_file")
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(
            f"cluster.tls.ca_key_file {ca_key_file} is not a PEM private key, or is encrypted",
            next_step="copy the CA's key from another node",
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(
            f"cluster.tls.ca_key_file {ca_key_file} is not an EC key, so it gives no SSH host key",
            next_step="set ssh.host_key_files, with the same keys on all nodes",
        )
    number = key.private_numbers().private_value
    secret = number.to_bytes((key.key_size + 7) // 8, "big")
    seed = HKDF(hashes.SHA256(), length=32, salt=None, info=_PURPOSE).derive(secret)
    keys: dict[str, serialization.SSHPrivateKeyTypes] = {
        "ed25519": ed25519.Ed25519PrivateKey.from_private_bytes(seed),
        "ecdsa": derive_key(secret, _ECDSA_PURPOSE),
    }
    founded_with = ("ed25519", "ecdsa") if is_marked(tls) else ("ed25519",)
    return {
        kind: keys[kind].private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.OpenSSH,
            serialization.NoEncryption(),
        )
        for kind in types or founded_with
    }


def _checked_by_server(source: str, content: bytes) -> bytes:
    """Returns a key in the form that the SSH server has parsed. Raises ConfigError."""
    pem = strict_pem(content)
    if not source.startswith("ssh.derived"):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # cryptography's, of DSA, which is not used here
            import asyncssh  # slow to load, so only for keys from files
        try:
            asyncssh.import_private_key(pem)
        except ValueError as error:
            raise ConfigError(f"{source} is no key that SSH can use: {error}") from error
    return pem


def _key_type(source: str, content: bytes) -> str:
    """Returns a private key's type; in SSH each curve is a type. Raises ConfigError."""
    for load in (serialization.load_ssh_private_key, serialization.load_pem_private_key):
        try:
            key = load(content, None)
        except TypeError:  # the library's word for a missing password
            raise ConfigError(
                f"{source} is encrypted", next_step="remove the passphrase: ssh-keygen -p -f FILE"
            ) from None
        except ValueError, UnsupportedAlgorithm:  # another format
            continue
        return key.curve.name if isinstance(key, ec.EllipticCurvePrivateKey) else type(key).__name__
    if content.startswith(b"PuTTY-User-Key-File"):
        raise ConfigError(
            f"{source} is in PuTTY's format (.ppk)",
            next_step="convert it: puttygen FILE -O private-openssh -o NEW_FILE",
        )
    raise ConfigError(
        f"{source} contains no unencrypted private key",
        next_step="copy the whole key again, and not its .pub file; clients would refuse a new key",
    )

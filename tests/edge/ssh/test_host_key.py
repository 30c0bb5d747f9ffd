"""One host key for all nodes, made of what they share, or given."""

from __future__ import annotations

import datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from support.edge import edge_config

from quorepo.cluster.peer.certificates import make_authority
from quorepo.rpc.edge.ssh.credentials import host_key
from quorepo.storage.errors import ConfigError


def private(path: Path, content: bytes, mode: int = 0o600) -> Path:
    path.write_bytes(content)
    path.chmod(mode)
    return path


def test_nodes_with_one_ca_are_one_host(tmp_path: Path) -> None:
    one, other = (make_authority(datetime.datetime.now(datetime.UTC)).key_pem for _ in range(2))
    keys = [
        serialization.load_ssh_private_key(host_key(None, private(tmp_path / "ca", pem)), None)
        for pem in (one, one, other)
    ]
    first, second, third = (
        key.public_key().public_bytes(
            serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
        )
        for key in keys
    )
    assert first == second != third


def test_the_derived_key_never_changes(tmp_path: Path) -> None:
    """Clients remember it: another derivation would lock them out."""
    key = ec.derive_private_key(12345678901234567890, ec.SECP256R1())
    pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    derived = serialization.load_ssh_private_key(
        host_key(None, private(tmp_path / "ca", pem)), None
    )
    public = derived.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    assert (
        public
        == b"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIBWV1GFbIFA09LV4qmNeCH5XEyiBvu9NkupJX+89H0IN"
    )


def test_a_key_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read ssh\.host_key_file .*none"):
        host_key(tmp_path / "none", None)
    with pytest.raises(ConfigError, match=r"ssh\.host_key_file .* is open to other users"):
        host_key(private(tmp_path / "open", b"key", 0o644), None)
    with pytest.raises(ConfigError, match="holds no private key"):
        host_key(private(tmp_path / "wrong", b"key"), None)
    pem = rsa.generate_private_key(65537, 2048).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    with pytest.raises(ConfigError, match="is no EC key"):
        host_key(None, private(tmp_path / "rsa", pem))


def test_ssh_without_any_key_is_refused_with_the_file(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"listen\.ssh needs ssh\.host_key_file"):
        edge_config(tmp_path / "data", ssh={})

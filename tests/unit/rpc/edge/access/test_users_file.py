"""The SSH keys of users; their tokens are in test_config.py."""

import hmac
import json
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from quorepo.rpc.edge.access.users_file import ignored_users, load_ssh_keys, load_tokens, load_users
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import ConfigError

TOKEN = f'admin = "{"a" * 20}"\n'


def line(key: ed25519.Ed25519PrivateKey | ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> str:
    public = key.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    return f"{public.decode()} someone@laptop"


def users(path: Path, text: str) -> Path:
    path.touch(mode=0o600)
    path.write_text(text)
    return path


def test_keys_belong_to_users_with_or_without_a_token(tmp_path: Path) -> None:
    lines = [
        line(ed25519.Ed25519PrivateKey.generate()),
        line(ec.generate_private_key(ec.SECP256R1())),
        line(rsa.generate_private_key(65537, 2048)),
    ]
    path = users(
        tmp_path / "tokens",
        f"{TOKEN}"
        f'dev = {{ role = "write", sha256 = "{"0" * 64}", ssh_keys = {json.dumps(lines[:2])} }}\n'
        f'flux = {{ role = "read", ssh_keys = {json.dumps(lines[2:])} }}\n',
    )
    owners = list(load_ssh_keys(path).values())
    assert owners == [Identity("dev", "write"), Identity("dev", "write"), Identity("flux", "read")]
    assert load_tokens(path).keys() == {"admin", "dev"}


def test_invalid_weak_or_duplicate_ssh_key_is_refused(tmp_path: Path) -> None:
    good = line(ed25519.Ed25519PrivateKey.generate())
    weak = line(rsa.generate_private_key(65537, 1024))
    for keys, expected in [
        (["ssh-ed25519 AAAA"], "SSH key 1 of 'dev' is not a public key"),
        ([good, ""], "SSH key 2 of 'dev' is not a public key"),
        ([good, 7], "SSH key 2 of 'dev' is not a public key"),
        (["ssh-dss AAAA"], "is a DSA key"),
        ([weak], "has 1024 bits; RSA needs at least 2048"),
        ([good, good], "an SSH key is listed twice"),
        (good, "must be a list"),
    ]:
        text = f'{TOKEN}dev = {{ role = "write", ssh_keys = {json.dumps(keys)} }}\n'
        with pytest.raises(ConfigError, match=expected):
            load_ssh_keys(users(tmp_path / "tokens", text))


def test_users_file_without_any_token_is_refused(tmp_path: Path) -> None:
    """URLs of bundles are signed with the digests: without any, everybody could sign them."""
    keys = json.dumps([line(ed25519.Ed25519PrivateKey.generate())])
    for text in ("", f'dev = {{ role = "write", ssh_keys = {keys} }}\n'):
        with pytest.raises(ConfigError, match="no user has a token"):
            load_tokens(users(tmp_path / "tokens", text))


def test_user_whose_token_is_a_public_key_is_ignored_and_others_are_kept(tmp_path):
    for key in (
        ed25519.Ed25519PrivateKey.generate(),
        ec.generate_private_key(ec.SECP256R1()),
        rsa.generate_private_key(65537, 2048),
    ):
        text = line(key)
        pem = key.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        for form in (text, f"no-pty {text}\n", text.split()[1], text[:60], pem.decode()):
            path = users(tmp_path / "tokens", f"{TOKEN}ci = {json.dumps(form)}")
            assert load_users(path).roles == {"admin": "admin"}
            (warning,) = ignored_users(path)
            assert "'ci' is ignored" in warning
    left = load_users(users(path, f'ci = "{text}"\nb = {{role = "read", ssh_keys = ["{text}"]}}'))
    assert left.roles == {"b": "read"}
    assert left.derived_key(b"x") != hmac.digest(b"", b"quorepo x", "sha256")

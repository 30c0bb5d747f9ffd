"""Checks roles, lifetimes and public keys before a call is made.

Only text that has the form of a public key is sent, so a private key in any format stays on this
machine. Errors never repeat the text.
"""

from __future__ import annotations

import codecs
import re
from typing import get_args

from quorepo.rpc.client.choices import choice
from quorepo.rpc.client.errors import InvalidArgument
from quorepo.rpc.client.literals import Role
from quorepo.v1 import access_pb2

__all__ = ["lifetime_s", "mint_options", "pem_public_keys", "role_value", "ssh_public_key"]

_ROLES = {role: access_pb2.Role.Value(f"ROLE_{role.upper()}") for role in get_args(Role)}
_PRIVATE = re.compile(r"PRIVATE KEY ?--|PuTTY-User-Key-File")
_SSH_KEY = re.compile(r"(ssh|ecdsa|sk)-\S+\s+AAAA[A-Za-z0-9+/]+=*(\s.*)?")
_PEM_KEY = re.compile(r"-----BEGIN ((?:RSA )?PUBLIC KEY)-----[A-Za-z0-9+/=\s]+-----END \1-----")


def role_value(role: str) -> access_pb2.Role.ValueType:
    """A role in the words of the API. Raises InvalidArgument."""
    return choice("role", _ROLES, role)


def lifetime_s(asked_s: float | None) -> float:
    """None asks for the default. Raises InvalidArgument for 0, which a node would take for that."""
    if asked_s is not None and not asked_s > 0:
        raise InvalidArgument.unsent(f"a lifetime must be above 0 s, not {asked_s:g} s")
    return asked_s or 0.0


def mint_options(write: bool, as_name: str, ttl_s: float | None) -> access_pb2.MintOptions:
    """Raises InvalidArgument."""
    return access_pb2.MintOptions(write=write, as_name=as_name, ttl_s=lifetime_s(ttl_s))


def ssh_public_key(content: str | bytes) -> str:
    """The line of a `.pub` file. Raises InvalidArgument."""
    wanted = "give one line as in ~/.ssh/id_ed25519.pub"
    lines = [line for line in _public_lines(content, wanted) if not line.startswith("#")]
    if not lines or not all(map(_SSH_KEY.fullmatch, lines)):
        raise InvalidArgument.unsent(f"this is no public key in OpenSSH's format: {wanted}")
    if len(lines) > 1:
        raise InvalidArgument.unsent(f"these are {len(lines)} keys: {wanted}")
    return lines[0]


def pem_public_keys(content: str | bytes) -> list[str]:
    """The keys of a PEM file, without the text around them. Raises InvalidArgument."""
    wanted = "give the output of `openssl pkey -in KEY -pubout`"
    text = "\n".join(_public_lines(content, wanted))
    keys = [f"{found[0]}\n" for found in _PEM_KEY.finditer(text)]
    if not keys:
        raise InvalidArgument.unsent(f"this is no public key in PEM format: {wanted}")
    return keys


def _public_lines(content: str | bytes, wanted: str) -> list[str]:
    if isinstance(content, bytes):
        is_wide = content.startswith(codecs.BOM_UTF16_LE)  # PowerShell's `>` writes that
        content = content.decode("utf-16" if is_wide else "utf-8", "replace")
    if _PRIVATE.search(content):
        raise InvalidArgument.unsent(f"this is a private key, and it was not sent: {wanted}")
    return [line.strip() for line in content.lstrip("\ufeff").splitlines() if line.strip()]

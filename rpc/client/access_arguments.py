"""Checks roles, lifetimes and public keys before a call is made.

Only text that has the form of a public key is sent, so a private key in any format stays on this
machine. Errors never repeat the text.
"""

import re
from collections.abc import Sequence
from typing import get_args

from quorepo.rpc.client.choices import choice
from quorepo.rpc.client.errors import InvalidArgument
from quorepo.rpc.client.literals import Role
from quorepo.rpc.common.public_keys import openpgp_block, openssh_line, public_lines
from quorepo.v1 import access_pb2

_ROLES = {role: access_pb2.Role.Value(f"ROLE_{role.upper()}") for role in get_args(Role)}
_PEM_KEY = re.compile(r"-----BEGIN ((?:RSA )?PUBLIC KEY)-----[A-Za-z0-9+/=\s]+-----END \1-----")


def role_value(role: str) -> access_pb2.Role.ValueType:
    """Converts a role's name to the API's enum value. Raises InvalidArgument."""
    return choice("role", _ROLES, role)


def lifetime_s(asked_s: float | None) -> float:
    """Converts a token's requested lifetime for the API; None becomes 0, which means the default.

    Raises InvalidArgument unless positive.
    """
    if asked_s is not None and not asked_s > 0:
        raise InvalidArgument.unsent(f"a lifetime must be above 0 s, not {asked_s:g} s")
    return asked_s or 0.0


def mint_options(
    write: bool, as_name: str, ttl_s: float | None, also_read: str | Sequence[str]
) -> access_pb2.MintOptions:
    """Builds the options of a minted token. Raises InvalidArgument for a bad lifetime."""
    paths = [also_read] if isinstance(also_read, str) else also_read
    return access_pb2.MintOptions(
        write=write, as_name=as_name, ttl_s=lifetime_s(ttl_s), also_read=paths
    )


def ref_patterns(name: str, patterns: str | Sequence[str] | None) -> list[str]:
    """Encodes ref patterns; None means all refs.

    Raises InvalidArgument for an empty list, which must not mean all.
    """
    if patterns is None:
        return []
    if not (listed := [patterns] if isinstance(patterns, str) else list(patterns)):
        raise InvalidArgument.unsent(f"{name} is empty: give a pattern, or None for all refs")
    return listed


def user_public_key(content: str | bytes) -> str:
    """Returns a user's key as an OpenSSH line or an armored OpenPGP key. Raises InvalidArgument."""
    try:
        return openpgp_block(content) or openssh_line(content)
    except ValueError as error:
        raise InvalidArgument.unsent(f"this {error}") from None


def pem_public_keys(content: str | bytes) -> list[str]:
    """Returns the public keys of a PEM file, without the text around them.

    Raises InvalidArgument.
    """
    wanted = "give the output of `openssl pkey -in KEY -pubout`"
    try:
        text = "\n".join(public_lines(content, wanted))
    except ValueError as error:
        raise InvalidArgument.unsent(f"this {error}") from None
    keys = [f"{found[0]}\n" for found in _PEM_KEY.finditer(text)]
    if not keys:
        raise InvalidArgument.unsent(f"this is not a public key in PEM format: {wanted}")
    return keys

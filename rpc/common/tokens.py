"""The tokens of the directory's users, as clients and nodes make them."""

from __future__ import annotations

import hashlib
import secrets

LOGIN_PATH = "/quorepo.v1:login.json"  # on the HTTP port; says where people get a token
TOKEN_PREFIX = "quorepo_"  # noqa: S105 - lets scanners for leaked secrets find a token


def new_token() -> str:
    """A token of 192 random bits that needs no quoting in a URL or a shell."""
    return TOKEN_PREFIX + secrets.token_hex(24)


def token_digest(token: str) -> bytes:
    """The stored form of a token. Tokens are random, so they need no stretching."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()

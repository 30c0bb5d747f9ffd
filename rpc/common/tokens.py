"""Creates and hashes access tokens, and finds an OpenID Connect provider's device endpoint."""

import hashlib
import secrets
from collections.abc import Mapping

LOGIN_PATH = "/quorepo.v1:login.json"  # on the HTTP port; says where people get a token
TOKEN_PREFIX = "quorepo_"  # noqa: S105 - lets scanners for leaked secrets find a token
# An `Authorization` header up to this length passes the usual limit of proxies.
SHORT_HEADER_CHARACTERS = 7168


def new_token() -> str:
    """Returns a token of 192 random bits that needs no quoting in a URL or a shell."""
    return TOKEN_PREFIX + secrets.token_hex(24)


def token_digest(token: str) -> bytes:
    """Returns a token's SHA-256, which is stored in its place.

    Tokens are random, so they need no stretching.
    """
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


def device_endpoint(metadata: Mapping[str, object]) -> str:
    """Returns an OpenID Connect provider's device authorization URL; empty if it has none."""
    if isinstance(named := metadata.get("device_authorization_endpoint"), str):
        return named
    grants = metadata.get("grant_types_supported")
    # GitLab lists the grant under this short name, and has the endpoint only in its manual.
    is_gitlab = isinstance(grants, list) and "device_code" in grants
    return f"{metadata['issuer']}/oauth/authorize_device" if is_gitlab else ""

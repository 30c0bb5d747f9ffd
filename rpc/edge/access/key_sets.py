"""Fetches and parses an issuer's public keys (JWKS, RFC 7517) through OpenID Connect discovery.

The answers are not trusted, and an error never quotes them.
"""

import contextlib
import json
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import jwt
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from quorepo.rpc.common.tokens import device_endpoint
from quorepo.rpc.edge.access.signed_tokens import public_key
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.storage.errors import InvalidArgument, Unavailable

_TIMEOUT_S = 4.0  # for each of the two requests; a login may wait for them
_ANSWER_BYTES_MAX = 1024 * 1024
_KEYS_MAX = 100
_PEM_CHARACTERS_MAX = 3000  # RSA of 16,384 bits; OpenSSL verifies with no larger key
_PUBLIC_MEMBERS = ("kty", "crv", "n", "e", "x", "y")


class Published(NamedTuple):
    """A token issuer's current public keys, as PEM, and whether it supports OAuth's device flow for
    logins.
    """

    keys: list[str]
    has_device_flow: bool


async def discovered_keys(sender: Sender, url: str) -> Published:
    """Fetches a token issuer's current public keys through OpenID Connect discovery. Raises
    InvalidArgument.
    """
    what = "the issuer's discovery document"
    found = _object(await _get(sender, f"{url.rstrip('/')}/.well-known/openid-configuration", what))
    if found.get("issuer") != url:
        raise InvalidArgument(
            f"{what} does not name exactly {url!r} as its 'issuer'",
            next_step="use the exact 'iss' claim of its tokens as the URL",
        )
    where = found.get("jwks_uri")
    if not (
        isinstance(where, str) and where.startswith(("https://", f"{urlsplit(url).scheme}://"))
    ):
        raise InvalidArgument(f"{what} has no https:// URL as its 'jwks_uri'")
    keys = keys_of(await _get(sender, where, "the issuer's JWKS"))
    return Published(keys, bool(device_endpoint(found)))


def keys_of(jwks: bytes) -> list[str]:
    """Returns the usable keys of a JWKS as PEM, sorted so that a reordered set compares equal.

    Raises: InvalidArgument if there is none.
    """
    listed = _object(jwks).get("keys")
    keys = [key for key in listed if isinstance(key, dict)] if isinstance(listed, list) else []
    if len(keys) > _KEYS_MAX:
        raise InvalidArgument(f"the JWKS has more than {_KEYS_MAX} keys")
    if any("d" in key for key in keys):
        raise InvalidArgument("the JWKS holds a private key")
    if usable := sorted({pem for key in keys if (pem := _pem(key))}):
        return usable
    raise InvalidArgument("the JWKS has no signing key for RS256, ES256 or EdDSA")


def _pem(jwk: dict[str, Any]) -> str:
    """Converts a JWK to PEM; empty for another kind or use, which the RFC says to ignore."""
    with contextlib.suppress(jwt.PyJWTError, InvalidArgument, ValueError, TypeError, KeyError):
        if jwk.get("use", "sig") == "sig" and jwk.get("kty") in ("RSA", "EC", "OKP"):
            key = jwt.PyJWK({name: jwk[name] for name in _PUBLIC_MEMBERS if name in jwk}).key
            pem: str = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
            if len(pem) <= _PEM_CHARACTERS_MAX and jwk.get("alg") in (None, *public_key(pem)[1]):
                return pem
    return ""


async def _get(sender: Sender, url: str, what: str) -> bytes:
    try:
        return await sender.get(url, _TIMEOUT_S, _ANSWER_BYTES_MAX)
    except Unavailable as error:
        raise InvalidArgument(
            f"cannot get {what}: {error.message}",
            next_step="check the URL; if the issuer needs a credential, give its JWKS as a file",
        ) from None


def _object(content: bytes) -> dict[str, Any]:
    """Parses a JSON object; empty for anything else, so the caller names the missing member."""
    try:
        found = json.loads(content)
    except ValueError, RecursionError:
        return {}
    return found if isinstance(found, dict) else {}

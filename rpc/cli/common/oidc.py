"""A public OpenID Connect client: the device flow (RFC 8628), refresh, and revocation (RFC 7009).

It checks no signature, because the cluster does.
"""

import base64
import hashlib
import secrets
import time
from typing import Any
from urllib.parse import urlencode

from quorepo.rpc.cli.common.failures import EXIT_UNAVAILABLE, Failure
from quorepo.rpc.cli.common.http_json import Unreachable, request_json
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.common.tokens import device_endpoint

_INTERVAL_S = 5  # RFC 8628, section 3.5: the default, and what `slow_down` adds
_BACKDATED_S_MAX = 360  # Entra ID dates `iat` five minutes back


class Refused(Failure):
    """Raised for an error answer of the provider. `code` is OAuth's, such as `invalid_grant`."""

    def __init__(self, status: int, answer: dict[str, Any]) -> None:
        self.code = answer.get("error") or f"HTTP {status}"
        reason = answer.get("error_description") or "no reason given"
        super().__init__(f"the identity provider answered {self.code} ({reason})")


def post(endpoint: str, client_id: str, **form: str) -> dict[str, Any]:
    """Posts a form to an OpenID Connect provider's endpoint, and returns the JSON response.

    Raises Failure.
    """
    status, answer = request_json(endpoint, urlencode({"client_id": client_id, **form}).encode())
    if status >= 500 or status == 429:
        message = f"the identity provider is unavailable (HTTP {status})"
        raise Unreachable(message, exit_code=EXIT_UNAVAILABLE)
    if status != 200 or "error" in answer:
        raise Refused(status, answer)
    return answer


def discover(issuer: str) -> dict[str, Any]:
    """Fetches an OpenID Connect provider's discovery document.

    Raises Failure unless it offers the device flow.
    """
    status, metadata = request_json(f"{issuer.rstrip('/')}/.well-known/openid-configuration")
    if metadata.get("issuer") != issuer:
        raise Failure(f"{issuer} publishes no OpenID configuration for itself (HTTP {status})")
    if not device_endpoint(metadata) or not isinstance(metadata.get("token_endpoint"), str):
        raise Failure(f"{issuer} does not offer the device flow", next_step="pass --with-token")
    return metadata


def device_flow(metadata: dict[str, Any], client_id: str, scopes: str) -> dict[str, Any]:
    """Shows a code, waits until the user approves it in a browser, and returns the tokens."""
    challenge, proof = _pkce(metadata)
    offer = post(device_endpoint(metadata), client_id, scope=scopes, **challenge)
    try:
        page = offer.get("verification_uri_complete") or offer.get("verification_url")  # Google's
        page = page or offer["verification_uri"]
        deadline_s = time.monotonic() + float(offer["expires_in"])
        interval_s = max(1.0, float(offer.get("interval", _INTERVAL_S)))
        form = {
            "grant_type": "urn:ietf:params:oauth:grant-type:device_code",
            "device_code": offer["device_code"],
        }
        note(f"Open {page} and confirm the code {offer['user_code']}")
    except (KeyError, TypeError, ValueError) as error:
        raise Failure(f"the identity provider sent an invalid device code: {error!r}") from error
    while time.monotonic() < deadline_s:
        time.sleep(interval_s)
        try:
            return post(metadata["token_endpoint"], client_id, **form, **proof)
        except Unreachable as error:
            note(f"{error.message}; retrying")
            interval_s += _INTERVAL_S
        except Refused as error:
            if error.code == "slow_down":
                interval_s += _INTERVAL_S
            elif error.code != "authorization_pending":
                raise
    raise Failure("the code expired before it was confirmed")


def _pkce(metadata: dict[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the challenge and its proof (RFC 7636), which a Keycloak client may require."""
    if "S256" not in (metadata.get("code_challenge_methods_supported") or ()):
        return {}, {}
    verifier = secrets.token_urlsafe(32)
    digest = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest())
    challenge = {"code_challenge": digest.decode().rstrip("="), "code_challenge_method": "S256"}
    return challenge, {"code_verifier": verifier}


def claims_of(token: str) -> dict[str, Any]:
    """Returns a token's unverified claims; empty if it is no JWT."""
    import jwt

    try:
        return jwt.decode(token, options={"verify_signature": False})
    except jwt.InvalidTokenError:
        return {}


def lifetime_s(tokens: dict[str, Any]) -> float:
    """Returns for how many seconds the ID token in a provider's token response is valid.

    A wrong clock at most halves that.
    """
    try:
        claims = claims_of(tokens["id_token"])
        life_s = float(claims["exp"] - claims["iat"]) - 1  # `iat` is rounded down
    except (KeyError, TypeError) as error:
        raise Failure("the identity provider sent no valid ID token") from error
    age_s = time.time() - float(claims["iat"])
    return life_s - min(age_s, life_s / 2) if 0 < age_s <= _BACKDATED_S_MAX else life_s

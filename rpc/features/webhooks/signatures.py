"""The headers of a webhook's request: GitHub's, and those of Standard Webhooks."""

import base64
import hmac

from quorepo.rpc.features.webhooks.github_events import Message
from quorepo.storage.errors import InvalidArgument

_ENCODED = b"whsec_"


def signing_key(secret: bytes) -> bytes:
    """Returns the HMAC key for a Standard Webhooks signature: the secret, decoded from base64 if it
    begins with `whsec_`. Raises InvalidArgument.
    """
    if not secret.startswith(_ENCODED):
        return secret
    text = secret.removeprefix(_ENCODED).rstrip(b"=")
    try:
        key = base64.b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except ValueError:
        key = b""
    if not key:
        raise InvalidArgument("a secret that begins with 'whsec_' must continue in base64")
    return key


def signed_headers(message: Message, delivery_id: str, secret: bytes, now_s: int) -> dict[str, str]:
    """Returns the HTTP headers of a webhook request, with HMAC signatures in the formats of GitHub
    and of Standard Webhooks. Call it for each attempt, as receivers refuse an old timestamp.
    """
    signed = f"{delivery_id}.{now_s}.".encode() + message.body
    signature = base64.b64encode(hmac.digest(signing_key(secret), signed, "sha256")).decode()
    return {
        "Content-Type": "application/json",
        "X-GitHub-Event": message.kind,
        "X-GitHub-Delivery": delivery_id,
        # GitHub sends both, and older receivers know only the first.
        "X-Hub-Signature": f"sha1={hmac.digest(secret, message.body, 'sha1').hex()}",
        "X-Hub-Signature-256": f"sha256={hmac.digest(secret, message.body, 'sha256').hex()}",
        "webhook-id": delivery_id,
        "webhook-timestamp": str(now_s),
        "webhook-signature": f"v1,{signature}",
    }

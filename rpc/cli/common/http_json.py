"""Small HTTP requests with a JSON answer, for logging in. They follow no redirects."""

from __future__ import annotations

import http.client
import json
import ssl
import urllib.request
from typing import Any
from urllib.parse import urlsplit

from quorepo import __version__
from quorepo.rpc.cli.common.failures import EXIT_REFUSED, EXIT_UNAVAILABLE, Failure
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.loopback import is_loopback

TIMEOUT_S = 10.0
_ANSWER_BYTES_MAX = 1 << 20


class Unreachable(Failure):
    """Raised when a server gives no HTTP answer."""


class Untrusted(Failure):
    """Raised when a server's certificate cannot be verified. The request was not sent."""


def is_local(url: str) -> bool:
    """Returns whether a URL is on this machine."""
    return is_loopback(urlsplit(url).hostname or "")


def request_json(
    url: str,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
) -> tuple[int, dict[str, Any]]:
    """Sends a GET, or a POST of `body`. Returns the status and the JSON object, or an empty one."""
    opener, server = urllib.request.OpenerDirector(), urlsplit(url).netloc
    opener.addheaders = [("Accept", "application/json"), ("User-Agent", f"quorepo/{__version__}")]
    if url.startswith("https://"):
        opener.add_handler(urllib.request.HTTPSHandler(context=tls or client_context()))
    elif url.startswith("http://") and is_local(url):
        opener.add_handler(urllib.request.HTTPHandler())
    else:
        raise Failure(f"{server} is another machine, so it needs https://", exit_code=EXIT_REFUSED)
    if not is_local(url):
        opener.add_handler(urllib.request.ProxyHandler())
    request = urllib.request.Request(url, body, headers or {})  # noqa: S310 (checked above)
    try:
        with opener.open(request, timeout=TIMEOUT_S) as response:
            status, content = response.status, response.read(_ANSWER_BYTES_MAX)
    except (OSError, http.client.HTTPException, UnicodeError) as error:
        cause = getattr(error, "reason", error)
        if isinstance(cause, ssl.SSLCertVerificationError):
            message = f"cannot verify the certificate of {server}: {cause.verify_message}"
            raise Untrusted(message, exit_code=EXIT_REFUSED) from error
        if isinstance(cause, http.client.HTTPException):
            cause = "no HTTP answer"
        raise Unreachable(f"cannot reach {server}: {cause}", exit_code=EXIT_UNAVAILABLE) from error
    try:
        answer = json.loads(content)
    except ValueError:
        answer = None
    return status, answer if isinstance(answer, dict) else {}

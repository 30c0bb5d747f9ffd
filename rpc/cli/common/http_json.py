"""Small HTTP requests with a JSON answer, for logging in. They follow no redirects."""

import json
import ssl
from typing import Any
from urllib.parse import urlsplit

from quorepo import __version__
from quorepo.rpc.cli.common.failures import EXIT_REFUSED, EXIT_UNAVAILABLE, EXIT_USAGE, Failure
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.loopback import is_loopback

TIMEOUT_S = 10.0
_ANSWER_BYTES_MAX = 1 << 20
_WRONG_NAME = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and _IP_ADDRESS_MISMATCH
_WRONG_DATE = (9, 10)  # X509_V_ERR_CERT_NOT_YET_VALID and _CERT_HAS_EXPIRED


class Unreachable(Failure):
    """Raised when a server gives no HTTP answer."""


class Untrusted(Failure):
    """Raised when a server's certificate cannot be verified. The request was not sent."""

    def __init__(self, server: str, cause: ssl.SSLCertVerificationError) -> None:
        why, next_step = cause.verify_message, ""
        if cause.verify_code in _WRONG_NAME:
            next_step = "use the host name in the server's certificate"
        elif cause.verify_code in _WRONG_DATE:
            next_step = "check this machine's clock; if it is right, tell your admin"
        else:
            why = f"no trusted CA has signed it ({why})"
        message = f"cannot verify the certificate of {server}: {why}"
        super().__init__(message, next_step=next_step, exit_code=EXIT_REFUSED)


def is_local(url: str) -> bool:
    """Returns whether a URL is on this machine."""
    return is_loopback(urlsplit(url).hostname or "")


def request_json(
    url: str,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
    timeout_s: float = TIMEOUT_S,
) -> tuple[int, dict[str, Any]]:
    """Sends a GET, or a POST of `body`. Returns the status and the JSON object, or an empty one."""
    from quorepo.rpc.common.http_requests import send_request

    try:
        server = urlsplit(url).netloc
    except ValueError as error:
        raise Failure(f"invalid URL: {error}", exit_code=EXIT_USAGE) from error

    if url.startswith("https://"):
        tls = tls or client_context()
    elif not (url.startswith("http://") and is_local(url)):
        raise Failure(f"{server} is another machine, so it needs https://", exit_code=EXIT_REFUSED)

    usual = {"Accept": "application/json", "User-Agent": f"quorepo/{__version__}"}
    if body is not None:
        usual["Content-Type"] = "application/x-www-form-urlencoded"

    try:
        status, content = send_request(
            "GET" if body is None else "POST",
            url,
            body,
            headers=usual | (headers or {}),
            tls=tls,
            timeout_s=timeout_s,
            bytes_max=_ANSWER_BYTES_MAX,
            proxy_url="" if is_local(url) else _system_proxy(server),
        )
    except ssl.SSLCertVerificationError as error:
        raise Untrusted(server, error) from error
    except (OSError, ValueError) as error:
        raise Unreachable(f"cannot reach {server}: {error}", exit_code=EXIT_UNAVAILABLE) from error

    try:
        answer = json.loads(content)
    except ValueError:
        answer = None
    return status, answer if isinstance(answer, dict) else {}


def _system_proxy(server: str) -> str:
    """Returns the URL of this machine's proxy for https:// requests to a server; empty if none."""
    from urllib.request import getproxies, proxy_bypass  # these know Windows and macOS too

    proxy = getproxies().get("https")
    if not proxy or proxy_bypass(server):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"

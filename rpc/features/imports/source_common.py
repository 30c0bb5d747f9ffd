"""Provides HTTP connections, errors and retries for git and LFS requests to other servers."""

import base64
import contextlib
import dataclasses
import json
import re
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Iterator
from http.client import IncompleteRead, RemoteDisconnected
from urllib.parse import urljoin, urlsplit

import urllib3
from urllib3.exceptions import HTTPError, ProtocolError, TimeoutError, URLSchemeUnknown

from quorepo.rpc.common.retry_after import retry_after_s
from quorepo.rpc.edge.allowed_connections import AddressRefused, ProxyFailed, pool_manager
from quorepo.rpc.features.imports.source_messages import (
    FailureKind,
    FailureReport,
    ProgressReport,
    RemoteSettings,
)
from quorepo.storage.workers.job_frames import valid_text
from quorepo.version import __version__

# Some servers distinguish git from a browser by the start of this header.
AS_GIT = {"User-Agent": f"git/quorepo-{__version__}"}
AS_GIT_LFS = {"User-Agent": f"git-lfs/quorepo-{__version__}"}

_PROGRESS_INTERVAL_S = 0.5
_CHARACTERS_SHOWN, _EXPLANATION_BYTES_MAX = 300, 16 * 1024
_EXPLAINED = (401, 402, 403, 410, 413, 422, 429, 501, 507, 509)  # statuses with several causes
_LASTING_5XX = (501, 507, 509)  # not implemented, or over a quota
_RETRIES, _IMPORT_LFS_RETRIES = 3, 8  # the latter is git-lfs's default
_RETRY_S_MAX = 10.0  # as in git-lfs
_SECRET_CHARACTERS_MIN = 8  # a shorter text, such as `git`, is a user's name
_PAUSE_S = 60.0  # after a 429 that names no time; also the longest pause within an import
_MIRROR_PAUSE_S_MAX = 2.0  # what a busy quorepo asks for


class RequestFailed(Exception):
    """Raised when a request to another server fails. `report` converts it to a `FailureReport`."""

    def __init__(
        self,
        kind: FailureKind,
        message: str,
        limit: str = "",
        *,
        status: int = 0,
        wait_s: float = 0.0,
        is_page: bool = False,
    ) -> None:
        super().__init__(message)
        self.kind = kind
        self.limit = limit
        self.status = status
        self.wait_s = wait_s
        self.is_page = is_page
        self.serves_no_lfs = False
        self.retry_after_s = 0.0  # unlike `wait_s`, only what the server has named
        self.is_timeout = False

    @property
    def is_transient(self) -> bool:
        """Whether the same request may succeed later."""
        return self.kind in ("SourceDown", "Unreachable") and self.status not in _LASTING_5XX


@dataclasses.dataclass(frozen=True, slots=True)
class Retries:
    """A policy for retrying after transient failures, with exponential backoff.

    It stops retrying if the server asks for a pause above `wait_s_max`, because the request would
    occupy one of the node's few slots meanwhile. For a mirror, that pause delays the next run
    instead.
    """

    count: int
    first_pause_s: float
    wait_s_max: float
    after_timeouts: bool = False

    @classmethod
    def of(cls, settings: RemoteSettings, *, is_mirror: bool, is_lfs: bool = False) -> Retries:
        """Returns the retry policy of an import or a mirror.

        Mirrors stop retrying early, because readers may be waiting, and another run follows.
        """
        if is_mirror:
            return cls(_RETRIES, settings.first_retry_s, _MIRROR_PAUSE_S_MAX)
        if is_lfs:
            return cls(_IMPORT_LFS_RETRIES, settings.first_retry_s, _PAUSE_S, after_timeouts=True)
        return cls(_RETRIES, settings.first_retry_s, _PAUSE_S)

    def covers(self, failed: RequestFailed) -> bool:
        """Returns whether a failure is worth a retry."""
        if failed.is_timeout:
            return self.after_timeouts
        return failed.is_transient and failed.wait_s <= self.wait_s_max

    def pause_s(self, retried: int, retry_after_s: float) -> float:
        """Returns the delay before the next retry: exponential in the number of retries so far, and
        at least the server's `Retry-After`.
        """
        backoff_s = min(self.first_pause_s * (1 << retried), _RETRY_S_MAX)
        return max(backoff_s, retry_after_s)

    def run[T](self, request: Callable[[], T]) -> T:
        """Calls an idempotent `request` until it succeeds. Raises its last RequestFailed."""
        retried = 0
        while True:
            try:
                return request()
            except RequestFailed as failed:
                if retried == self.count or not self.covers(failed):
                    raise
                time.sleep(self.pause_s(retried, failed.retry_after_s))
            retried += 1


def is_transient_status(status: int) -> bool:
    """Returns whether an HTTP status reports an overload or an outage."""
    return status in (408, 429) or (status >= 500 and status not in _LASTING_5XX)


def _pause_s(response: urllib3.BaseHTTPResponse) -> float:
    return retry_after_s(response.headers) or (_PAUSE_S if response.status == 429 else 0.0)


class ByteCounter:
    """Counts and limits the bytes that an import receives, and reports progress to the parent."""

    def __init__(self, bytes_max: int, send: Callable[[ProgressReport], None]) -> None:
        self._bytes_max = bytes_max
        self._send = send
        self._reported_at = 0.0
        self.received = 0
        self.objects = 0
        self._discarded = 0  # bytes of failed attempts

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Wraps one download attempt: if it fails, its bytes do not count against the limit."""
        before = self.received
        try:
            yield
        except RequestFailed:
            self._discarded += self.received - before
            raise

    def add(self, count: int) -> None:
        """Counts received bytes and reports progress.

        Raises RequestFailed above imports.bytes_max.
        """
        self.received += count
        if self.received - self._discarded > self._bytes_max:
            raise RequestFailed(
                "LimitExceeded",
                f"the source sent more than imports.bytes_max ({self._bytes_max} bytes)",
                "imports.bytes_max",
            )
        if time.monotonic() - self._reported_at >= _PROGRESS_INTERVAL_S:
            self._reported_at = time.monotonic()
            self._send(ProgressReport(self.received, self.objects))


def connections(settings: RemoteSettings) -> urllib3.PoolManager:
    """Returns a connection pool that enforces the address and TLS settings of `[imports]`.

    Raises RequestFailed if the CAs cannot be loaded.
    """
    try:
        return pool_manager(
            allow_http=settings.allow_http,
            allow_private=settings.allow_private,
            idle_timeout_s=settings.idle_timeout_s,
            ca_file=settings.ca_file,
            proxy_url=settings.proxy_url,
        )
    except OSError as error:
        words = f"this node cannot load imports.ca_file: {error.strerror}"
        raise RequestFailed("SourceFailed", words) from error


def send_request(
    pool: urllib3.PoolManager,
    settings: RemoteSettings,
    method: str,
    url: str,
    headers_for: Callable[[str], dict[str, str]],
    body: bytes | Iterable[bytes] | None,
) -> tuple[str, urllib3.BaseHTTPResponse]:
    """Sends a request, follows its redirects, and returns the last URL with its unread response.

    Like git-lfs, it keeps the method and the body after every kind of redirect. An iterator cannot
    be sent again, so its redirect is returned. `headers_for` returns the headers that a URL may
    get. Raises RequestFailed, and urllib3's errors.
    """
    for _ in range(settings.redirects_max + 1):
        response = pool.urlopen(
            method, url, redirect=False, headers=headers_for(url), body=body, preload_content=False
        )
        location = response.get_redirect_location()
        if not location or isinstance(body, Iterator):
            return url, response
        response.close()
        url = urljoin(url, location)

    host = urlsplit(settings.url).hostname
    words = f"{host} redirects more often than imports.redirects_max allows"
    raise RequestFailed("LimitExceeded", words, "imports.redirects_max")


def failure_of(error: BaseException, host: str, idle_timeout_s: float) -> RequestFailed:
    """Converts an error of urllib3 into a RequestFailed that names its cause."""
    for seen in _wrapped(error):
        if isinstance(seen, AddressRefused):
            return RequestFailed("SourceNotAllowed", f"{seen}, which is not public")
        if isinstance(seen, ProxyFailed):
            return RequestFailed("ProxyFailed", str(seen))
        if isinstance(seen, URLSchemeUnknown):
            return RequestFailed(
                "SourceNotAllowed", f"{host} redirects to a scheme that is not allowed"
            )
        if isinstance(seen, TimeoutError):
            words = f"{host} sent nothing for {idle_timeout_s:g} s (imports.idle_timeout_s)"
            failed = RequestFailed("Unreachable", words)
            failed.is_timeout = True
            return failed
        if isinstance(seen, ssl.SSLCertVerificationError):
            words = f"the certificate of {host} is not trusted: {seen.verify_message}"
            return RequestFailed("SourceFailed", f"{words}; imports.ca_file may name other CAs")
        # urllib3 finds the end of a truncated chunked body when it parses the next chunk's size.
        is_truncated = isinstance(error, ProtocolError) and isinstance(seen, ValueError)
        if is_truncated or isinstance(seen, IncompleteRead | RemoteDisconnected | ssl.SSLEOFError):
            return RequestFailed(
                "SourceDown", f"{host} closed the connection before its answer ended"
            )
        if isinstance(seen, OSError) and seen.strerror:
            return RequestFailed(_kind_of(seen), f"{host} can't be reached: {seen.strerror}")
    return RequestFailed(_kind_of(seen), f"{host}: {short(seen)}")


def _kind_of(error: BaseException) -> FailureKind:
    """Returns "Unreachable" for a failure of the network, which may be transient."""
    if isinstance(error, socket.gaierror):
        return "Unreachable" if error.errno == socket.EAI_AGAIN else "SourceFailed"
    is_network = isinstance(error, OSError) and not isinstance(error, ssl.SSLError)
    return "Unreachable" if is_network else "SourceFailed"


def refusal(
    settings: RemoteSettings,
    response: urllib3.BaseHTTPResponse,
    host: str,
    words: str = "",
    *,
    may_quote: bool = True,
) -> RequestFailed:
    """Converts an HTTP error response into a RequestFailed. `words` replace the default message."""
    status, wait_s = response.status, _pause_s(response)
    if status == 407 and settings.proxy_url:
        return RequestFailed(
            "ProxyFailed", "the proxy (node.proxy_url) wants another password (407)"
        )
    if status == 429:
        words = f"{host} gets too many requests"
    general = "is down or has a fault" if status >= 500 else "refuses the request"
    message = f"{words or f'{host} {general}'} ({status})"
    if wait_s:
        message += f", and needs a pause of {wait_s:.0f} s"
    if (
        may_quote
        and status in _EXPLAINED
        and (said := in_one_line(settings, _explanation(response)))
    ):
        message += f": {said}"
    is_down = wait_s or status >= 500 or is_transient_status(status)
    kind: FailureKind = "SourceDown" if is_down else "SourceFailed"
    failed = RequestFailed(kind, message, status=status, wait_s=wait_s)
    failed.retry_after_s = retry_after_s(response.headers)
    return failed


def _explanation(response: urllib3.BaseHTTPResponse) -> bytes:
    """The part of a refusal that git or git-lfs would show."""
    kind = response.headers.get("Content-Type", "")
    with contextlib.suppress(HTTPError, ValueError, KeyError, TypeError, RecursionError):
        if kind.startswith("text/plain"):
            return response.read(_EXPLANATION_BYTES_MAX)
        if kind.startswith("application/vnd.git-lfs+json"):
            return str(json.loads(response.read(_EXPLANATION_BYTES_MAX))["message"]).encode()
    return b""


def in_one_line(settings: RemoteSettings, text: bytes) -> str:
    """Turns a remote server's message into one short printable line, without the credential."""
    said = without_credential(settings, text.decode(errors="replace"))
    line = " ".join(re.sub(r"(?m)^error:", "", said).split())
    if len(line) > _CHARACTERS_SHOWN:
        line = line[:_CHARACTERS_SHOWN].rsplit(" ", 1)[0] + " …"
    return "".join(filter(str.isprintable, line))


def _wrapped(error: BaseException) -> Iterator[BaseException]:
    """An error and its causes, outermost first."""
    seen: BaseException | None = error
    while seen is not None:
        yield seen
        candidates = (getattr(seen, "reason", None), *seen.args)  # as urllib3's errors have it
        inner = next((one for one in candidates if isinstance(one, BaseException)), None)
        seen = inner or seen.__cause__ or seen.__context__


def without_credential(settings: RemoteSettings, text: str) -> str:
    """Masks the credential in a server's message, which is stored and logged."""
    for secret in settings.authorization.split()[-1:]:
        text = text.replace(secret, "***")
        with contextlib.suppress(ValueError):  # only HTTP Basic decodes
            for part in base64.b64decode(secret, validate=True).decode().split(":", 1):
                text = text.replace(part, "***") if len(part) >= _SECRET_CHARACTERS_MIN else text
    return text


def report(settings: RemoteSettings, error: RequestFailed) -> FailureReport:
    """Converts a failed request to another server into the report for the parent process, with the
    credential masked.
    """
    return FailureReport(
        kind=error.kind,
        message=valid_text(without_credential(settings, str(error))),
        limit=error.limit,
        status=error.status,
        wait_s=error.wait_s,
        is_page=error.is_page,
        serves_no_lfs=error.serves_no_lfs,
    )


def short(error: BaseException) -> str:
    """Formats an exception's type and message as one line of at most 300 characters."""
    return " ".join(f"{type(error).__name__}: {error}".split())[:300]

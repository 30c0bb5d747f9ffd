"""Sends signed HTTP requests to callbacks, with limits on the time and on the answer's size.

The answer is not trusted, and an error never quotes it: the URL may name a server that its admin
cannot read.
"""

import asyncio
import contextlib
import hmac
import io
import json
import logging
import shlex
import socket
import ssl
import string
import threading
import unicodedata
from collections.abc import AsyncIterator, Callable, Mapping
from http import HTTPStatus
from typing import Annotated, Literal
from urllib.parse import SplitResult, quote, urlsplit
from weakref import WeakValueDictionary

import aiohttp
import cachetools
from pydantic import AfterValidator, BaseModel, StrictBool, ValidationError
from yarl import URL

from quorepo.cluster.peer.resolver import is_name_gone
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.retry_after import retry_after_s
from quorepo.rpc.config.sections import CallbacksSection, NodeSection
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.http_resolvers import CheckedTargets, ConfiguredHosts
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.slots import FairThreads, queue_hooks
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.external_calls import waiting_for
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.shares import Slots

log = logging.getLogger(__name__)

_ANSWER_BYTES_MAX = 64 * 1024
_MESSAGE_CHARACTERS_MAX = 2000
_RESOLVER_THREADS = 16  # apart from the loop's threads, which a slow name server must not take
_SLOW_LOOKUP_S = 1.0
_ROUTES_MAX = 10_000
_ANY_TARGET = "checked.invalid"  # a host that only `CheckedTargets` resolves
_NOT_CONNECTED = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.ClientHttpProxyError,
)


def _plain(text: str | None) -> str:
    """Shortens a message, and replaces the control characters that a terminal would obey."""
    lines = (text or "").expandtabs(4)[:_MESSAGE_CHARACTERS_MAX].strip().splitlines()
    return "\n".join(
        "".join("?" if unicodedata.category(each)[0] == "C" else each for each in line)
        for line in lines
    )


class CallbackResponse(BaseModel):
    """A callback's JSON response: allow or deny, with an optional message.

    Pydantic's validators receive the `Callback` as their validation context.
    """

    allow: StrictBool
    message: Annotated[str | None, AfterValidator(_plain)] = ""


_Route = tuple[str, list[str]]  # a proxy's URL or "", and the allowed targets


class CallbackFailed(Unavailable):
    """Raised when an HTTP callback gives no usable response, and so neither allows nor denies."""


class CallbackStopped(CallbackFailed):
    """Raised when an HTTP callback is disabled. An admin must set it again or remove it."""


class NotDelivered(Unavailable):
    """Raised when a webhook's receiver does not accept a request.

    `wait_s` is the delay that the response's Retry-After header asks for.
    """

    def __init__(self, message: str, wait_s: float = 0.0) -> None:
        super().__init__(message)
        self.wait_s = wait_s


class _Unusable(Exception):
    """Raised when an outbound HTTP request gets no usable response. Users may see the message."""

    def __init__(self, why: str, wait_s: float = 0.0) -> None:
        super().__init__(why)
        self.wait_s = wait_s


class Sender:
    """The HTTP client for callbacks, webhooks and issuers' keys; it calls allowed addresses only.

    Lives in the edge's event loop.
    """

    def __init__(
        self,
        why_stopped: Callable[[Callback, str], str],
        clock: Clock,
        metrics: EdgeMetrics,
        callbacks_config: CallbacksSection,
        node: NodeSection,
    ) -> None:
        self._why_stopped = why_stopped
        self._clock = clock
        self._metrics = metrics
        self._config = callbacks_config
        self._node = node
        self._threads = FairThreads(_RESOLVER_THREADS, "callbacks", daemon=True)
        self._proxy_resolver = ConfiguredHosts()
        self._routes: cachetools.LRUCache[str, _Route] = cachetools.LRUCache(_ROUTES_MAX)
        self._routes_lock = threading.Lock()
        self._turns: WeakValueDictionary[tuple[str, str], Slots] = WeakValueDictionary()
        self._hooks = queue_hooks(metrics, "callbacks")
        self._tls: ssl.SSLContext | None = None

    def close(self) -> None:
        """Shuts down the HTTP client's thread pool, without waiting for it."""
        self._threads.close(wait=False)

    async def ask[AnswerT: CallbackResponse](
        self,
        callback: Callback,
        kind: Literal["push", "login", "rename"],
        repository: str,
        payload: Mapping[str, object],
        expected: type[AnswerT],
    ) -> AnswerT:
        """Posts a request to a callback, and returns its parsed answer.

        Raises CallbackFailed, or plain Unavailable if the callback was not asked at all.
        """
        metrics, path = self._metrics, callback.path(repository)
        with Phase("callback"):
            async with self._turn(callback, kind, path):
                self._require_running(callback, kind, repository)
                now_s = self._clock.now_ms() // 1000
                about = {
                    "kind": kind,
                    "time": now_s,
                    "path": path,
                    "repository": repository or None,
                }
                body = json.dumps({**about, **payload}).encode()
                try:
                    with metrics.callback_seconds.labels(kind).time():
                        async with asyncio.timeout(callback.timeout_s):
                            content = await self._post(callback, body)
                    answer = expected.model_validate_json(content, context=callback)
                except (_Unusable, aiohttp.ClientError, OSError, ValueError) as error:
                    why = _reason(error, callback.timeout_s, expected)
                    metrics.callbacks.labels(kind, "failed").inc()
                    log_fields = fields(path=path, kind=kind, why=why, cause=_cause(error))
                    log.warning("callback failed", extra=log_fields)
                    raise CallbackFailed(
                        f"the callback of {path!r} failed: {why}",
                        next_step="try again, or tell an admin of that path",
                    ) from None
        metrics.callbacks.labels(kind, "yes" if answer.allow else "no").inc()
        return answer

    def _require_running(self, callback: Callback, kind: str, repository: str) -> None:
        """Raises CallbackStopped if the callback is stopped.

        The error leaves out the reason, which names a user, because unauthenticated callers get
        this error too.
        """
        if why := self._why_stopped(callback, repository):
            path = callback.path(repository)
            self._metrics.callbacks.labels(kind, "failed").inc()
            log.warning("callback failed", extra=fields(path=path, kind=kind, why=why))
            raise CallbackStopped(
                f"the callback of {path!r} is stopped",
                next_step="an admin must remove it or set it again; "
                f"`quorepo access callback list {shlex.quote(path)}` tells that admin why",
            )

    @contextlib.asynccontextmanager
    async def _turn(self, callback: Callback, kind: str, path: str) -> AsyncIterator[None]:
        """Holds one of the callback's slots. Raises Unavailable if none comes free in time.

        That is no failure of the callback, or a flood would get past `fail_open`.
        """
        new = Slots(self._config.concurrent_max, self._hooks)
        turns = self._turns.setdefault((callback.scope, kind), new)
        async with contextlib.AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(callback.timeout_s):
                    # As one caller, because a reserve for others would exceed the limit.
                    await stack.enter_async_context(turns.slot(""))
            except TimeoutError:
                self._metrics.callbacks.labels(kind, "busy").inc()
                raise Unavailable(
                    f"too many requests queued for the callback of {path!r} "
                    "(callbacks.concurrent_max)",
                    next_step="try again later",
                ) from None
            yield

    async def get(self, url: str, timeout_s: float, bytes_max: int) -> bytes:
        """Sends an HTTP GET and returns the response body; like a callback, it may connect only to
        allowed addresses.

        Raises Unavailable, whose message is the reason.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._request(urlsplit(url), {}, None, timeout_s, bytes_max)
        except (_Unusable, aiohttp.ClientError, OSError, ValueError) as error:
            raise Unavailable(_reason(error, timeout_s, CallbackResponse)) from None

    async def post(
        self, url: str, headers: Mapping[str, str], body: bytes, timeout_s: float
    ) -> None:
        """Sends an HTTP POST, as for a webhook, and ignores the response body. Raises NotDelivered
        unless the status is 2xx.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._request(urlsplit(url), headers, body, timeout_s, 0)
        except (_Unusable, aiohttp.ClientError, OSError, ValueError) as error:
            wait_s = error.wait_s if isinstance(error, _Unusable) else 0.0
            raise NotDelivered(_reason(error, timeout_s, CallbackResponse), wait_s) from None

    async def _post(self, callback: Callback, body: bytes) -> bytes:
        signature = hmac.new(callback.secret.encode(), body, "sha256").hexdigest()
        headers = {"Content-Type": "application/json", "Quorepo-Signature": f"sha256={signature}"}
        url = urlsplit(callback.url)
        return await self._request(url, headers, body, callback.timeout_s, _ANSWER_BYTES_MAX)

    async def _request(
        self,
        url: SplitResult,
        more_headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
        bytes_max: int,
    ) -> bytes:
        proxy, targets = await self._route(url, timeout_s)
        headers = {
            "Host": url.netloc,
            "User-Agent": "quorepo",
            "Accept-Encoding": "identity",
            **more_headers,
        }

        async def attempt(target: str, timeout: aiohttp.ClientTimeout) -> bytes:
            resolver = self._proxy_resolver if proxy else CheckedTargets(targets)
            connector = aiohttp.TCPConnector(resolver=resolver)
            async with aiohttp.ClientSession(
                connector=connector, proxy=proxy or None, timeout=timeout, auto_decompress=False
            ) as session:
                return await self._request_to(session, url, target, headers, body, bytes_max)

        *others, last = _attempts(targets, timeout_s, has_proxy=bool(proxy))
        for target, timeout in others:
            try:
                return await attempt(target, timeout)
            except _NOT_CONNECTED as error:  # whose own words may have the proxy's password
                log_fields = fields(
                    address=target, error=_reason(error, timeout_s, CallbackResponse)
                )
                log.debug("could not connect to an address; trying the next", extra=log_fields)
        return await attempt(*last)

    async def _route(self, url: SplitResult, timeout_s: float) -> _Route:
        """Returns a URL's route. The last one stands in while DNS is slow or down."""
        if url.scheme != "https":  # only TLS makes an outdated address safe
            return await self._threads.run(lambda: self._prepare(url))

        with self._routes_lock:
            last = self._routes.get(url.netloc)
        try:
            async with asyncio.timeout(min(_SLOW_LOOKUP_S, timeout_s / 2) if last else None):
                return await self._threads.run(lambda: self._prepare_and_remember(url))
        except TimeoutError, socket.gaierror:
            with self._routes_lock:
                last = self._routes.get(url.netloc)  # the lookup may have found the name gone
            if last is None:
                raise
            return last

    def _prepare_and_remember(self, url: SplitResult) -> _Route:
        # In the thread, so that an answer that comes too late still serves the next request.
        try:
            route = self._prepare(url)
        except socket.gaierror as error:
            if is_name_gone(error):
                with self._routes_lock:
                    self._routes.pop(url.netloc, None)
            raise

        with self._routes_lock:
            self._routes[url.netloc] = route
        return route

    def _prepare(self, url: SplitResult) -> _Route:
        """Loads the CAs, and gives a URL's proxy and its allowed targets as HOST:PORT. Blocks."""
        # It loads urllib3, which an edge without callbacks does not need.
        from quorepo.rpc.edge.allowed_connections import AddressRefused, allowed_targets, proxy_for

        is_plain = url.scheme == "http"
        if is_plain and not self._config.allow_http:
            raise _Unusable("this node does not allow http:// (callbacks.allow_http)")
        if not is_plain and self._tls is None:
            try:
                with waiting_for(self._config.ca_file or "the system's CAs"):
                    self._tls = client_context(ca_file=self._config.ca_file)
            except OSError as error:
                raise _Unusable("this node cannot read callbacks.ca_file") from error
        host, port = url.hostname or "", url.port or (80 if is_plain else 443)
        proxy = proxy_for(host, port, self._node.proxy_url)
        try:
            return proxy, allowed_targets(host, port, self._config.allow_private, proxy)
        except AddressRefused:
            raise _Unusable("its address is not public (callbacks.allow_private)") from None

    async def _request_to(
        self,
        session: aiohttp.ClientSession,
        url: SplitResult,
        address: str,
        headers: Mapping[str, str],
        body: bytes | None,
        bytes_max: int,
    ) -> bytes:
        """Sends a request to the checked `address`, and returns the answer's body. The URL's host
        name serves only to verify the certificate.

        With `bytes_max` 0, any 2xx status is a success and the body is not read. Otherwise the
        status must be 200.
        """
        async with session.request(
            "GET" if body is None else "POST",
            _target(url, address),
            headers=headers,  # a session's headers would go to the proxy too
            data=None if body is None else io.BytesIO(body),
            allow_redirects=False,
            ssl=self._tls or True,
            server_hostname=url.hostname if url.scheme == "https" else None,
        ) as response:
            if not bytes_max and HTTPStatus.OK <= response.status < HTTPStatus.MULTIPLE_CHOICES:
                return b""

            if response.status != HTTPStatus.OK:
                why = f"it answered with the status {response.status}"
                why += ", not 200" if bytes_max else ", not 2xx"
                if HTTPStatus.MULTIPLE_CHOICES <= response.status < HTTPStatus.BAD_REQUEST:
                    why += "; redirects are not followed"
                if response.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                    why += "; a proxy wants another password (node.proxy_url)"
                raise _Unusable(why, retry_after_s(response.headers))

            content = bytearray()
            async for piece in response.content.iter_any():
                content += piece
                if len(content) > bytes_max:
                    raise _Unusable(f"its answer has more than {bytes_max} bytes")
            return bytes(content)


def _attempts(
    targets: list[str], timeout_s: float, *, has_proxy: bool
) -> list[tuple[str, aiohttp.ClientTimeout]]:
    """Returns what to connect to, in order, so that a silent address leaves time for the next."""
    from quorepo.rpc.edge.allowed_connections import tunnel_attempts

    if has_proxy:
        tunnels = tunnel_attempts(targets, timeout_s)
        return [(target, aiohttp.ClientTimeout(connect=limit_s)) for target, limit_s in tunnels]

    # In the first attempt, aiohttp takes the first address that accepts a connection.
    # The other attempts are for when the TLS handshake fails there.
    first = _ANY_TARGET if len(targets) > 1 else targets[0]
    timeout = aiohttp.ClientTimeout(sock_connect=timeout_s / len(targets))
    return [(target, timeout) for target in (first, *targets[1:])]


def _target(url: SplitResult, address: str) -> URL:
    """Returns the URL with `address` as its host.

    Keeps the query byte for byte, since it may be signed. aiohttp would decode some of it.
    """
    base = URL(url._replace(netloc=address, query="", fragment="").geturl())
    return (
        URL(f"{base}?{quote(url.query, string.punctuation)}", encoded=True) if url.query else base
    )


def _reason(error: Exception, timeout_s: float, expected: type[CallbackResponse]) -> str:
    """Returns why a request failed, for users. It never quotes the body of the answer."""
    if isinstance(error, _Unusable):
        return str(error)
    if isinstance(error, TimeoutError):
        return f"it did not answer within {timeout_s:g} s"

    if isinstance(error, ValidationError):
        where = error.errors()[0]["loc"]
        if not where:
            return "its answer is not a JSON object"
        if where[0] in expected.model_fields:
            return f"the field {where[0]!r} of its answer is missing or not allowed"
        return "its answer has an unknown field"

    if isinstance(error, aiohttp.ClientHttpProxyError):
        if error.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            return "the proxy (node.proxy_url) wants another password (407)"
        return f"the proxy (node.proxy_url) opens no tunnel to it ({error.status})"
    if isinstance(error, aiohttp.ClientProxyConnectionError | aiohttp.ClientConnectorDNSError):
        return "the proxy (node.proxy_url) cannot be reached"  # aiohttp resolves no other name

    # A certificate error is also a ClientSSLError, and both are OSErrors, so the order matters.
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        found = getattr(error.certificate_error, "verify_message", "")
        return f"its certificate is not trusted (callbacks.ca_file): {found}"
    if isinstance(error, aiohttp.ClientSSLError):
        return "the TLS handshake with it failed"

    if isinstance(error.__cause__, ConnectionRefusedError):
        return "it cannot be reached: the connection was refused"
    if isinstance(error, socket.gaierror):
        return "it cannot be reached: its name was not resolved"
    if isinstance(error, OSError):
        return "it cannot be reached"
    return "its HTTP response was incomplete"


def _cause(error: Exception) -> str:
    """Returns the underlying OS or TLS error for the log. Other errors may quote the answer."""
    return str(error.__cause__) if isinstance(error.__cause__, OSError) else ""

"""Probes this node's advertised URL, when a proxy or a load balancer stands in front of its HTTP
port.

Owns the request, and the record that the URL has ever answered. Must not affect readiness: a
balancer that dropped the node because of a failed probe would keep that probe failing.
"""

import asyncio
import collections
import datetime
import hashlib
from pathlib import Path

import aiohttp
from aiohttp.connector import Connection
from cryptography import x509
from yarl import URL

from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.background import BackgroundJob, NeedsOperator
from quorepo.rpc.edge.health.url_problems import UrlState
from quorepo.rpc.edge.http_resolvers import ConfiguredHosts
from quorepo.storage.disk.presence import exists

_INTERVAL_S = 5.0
_TIMEOUT_S = 5.0
_LINE_BYTES_MAX = 64 * 1024
_WINDOW = 6  # probes
_FAILURES_MIN = 3  # within the window; a proxy's restart causes fewer
_SUCCESSES_MIN = 3  # in a row; a flapping URL stays reported
_ANSWERS = (200, 401, 403, 429)  # a working proxy may refuse anonymous requests


def is_behind_proxy(config: NodeConfig) -> bool:
    """Returns whether advertise.http_url differs from the URL of the node's own HTTP port."""
    unset = AdvertiseSection(host=config.advertise.host)
    own = unset.completed(config.listen, config.http, config.metrics, config.default_host())
    return config.advertise.http_url != own.http_url


def answered_marker(config: NodeConfig) -> Path:
    """Returns the path of the empty file which records that this node's advertised HTTP URL has
    answered a probe at least once.
    """
    digest = hashlib.sha256(config.advertise.http_url.encode()).hexdigest()
    return config.node.data_dir / f"url-answered-{digest[:16]}"


async def probe_url(url: str, timeout_s: float, resolver: ConfiguredHosts | None = None) -> str:
    """Sends a request for `/healthz` below `url`, without credentials. Returns why that failed, or
    "".
    """
    try:
        async with asyncio.timeout(timeout_s):
            return await _request(URL(url) / "healthz", resolver or ConfiguredHosts())
    except TimeoutError:
        return f"no answer within {timeout_s:g} s"
    except (_ProbeFailed, aiohttp.ClientError, OSError, ValueError) as error:
        cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
        if isinstance(cause, ConnectionRefusedError):
            return "connection refused"
        return str(cause)[:200] or type(cause).__name__


class _ProbeFailed(Exception):
    """Ends a probe. aiohttp would retry after its own errors, which hides dropped connections."""


class _Response(aiohttp.ClientResponse):
    """Checks the certificate's expiry, reads the headers, and drops the connection."""

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        transport = connection.transport
        if transport is None:
            raise _ProbeFailed("no HTTP response")
        try:
            if session := transport.get_extra_info("ssl_object"):
                end = x509.load_der_x509_certificate(session.getpeercert(True)).not_valid_after_utc
                if end < datetime.datetime.now(datetime.UTC):
                    raise _ProbeFailed(f"its certificate expired on {end:%Y-%m-%d}")
            return await super().start(connection)
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientResponseError) as error:
            raise _ProbeFailed("no HTTP response") from error
        except aiohttp.ClientOSError as error:
            raise _ProbeFailed(error) from error
        finally:
            transport.abort()  # a graceful end of TLS would wait for a hanging proxy


async def _request(url: URL, resolver: ConfiguredHosts) -> str:
    if not url.raw_host:
        return "the URL has no host"
    session = aiohttp.ClientSession(
        # Clients may trust a CA that this node lacks, and the request contains nothing secret.
        connector=aiohttp.TCPConnector(ssl=False, force_close=True, resolver=resolver),
        headers={"User-Agent": "quorepo-url-probe"},
        skip_auto_headers=("Accept", "Accept-Encoding"),
        auto_decompress=False,
        response_class=_Response,
        timeout=aiohttp.ClientTimeout(),  # the caller's is the only one
        max_line_size=_LINE_BYTES_MAX,
        max_field_size=_LINE_BYTES_MAX,
    )
    async with session, session.get(url.with_user(None), allow_redirects=False) as response:
        status = response.status
    wants_certificate = status == 400 and url.scheme == "https"  # nginx with ssl_verify_client
    return "" if status in _ANSWERS or wants_certificate else f"HTTP {status}"


class UrlProbe:
    """Periodically requests this node's advertised HTTP URL, and tracks whether it responds. While
    it does not, `failure` has the cause.
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._resolver = ConfiguredHosts()
        self._marker = answered_marker(config)
        self._failed: collections.deque[bool] = collections.deque(maxlen=_WINDOW)
        self.state = UrlState.UNKNOWN
        self.failure = ""

    def jobs(self) -> list[BackgroundJob]:
        """Returns the job that probes the advertised URL, if the node is behind a proxy."""
        job = BackgroundJob("url probe", self._step, _INTERVAL_S, starts_immediately=True)
        return [job] if is_behind_proxy(self._config) else []

    async def _step(self) -> None:
        failure = await probe_url(self._config.advertise.http_url, _TIMEOUT_S, self._resolver)
        # On disk, because a reboot is when a proxy most often fails to start.
        has_answered = await asyncio.to_thread(exists, self._marker, on_error=False)
        self._failed.append(bool(failure))
        if failure:
            if sum(self._failed) >= _FAILURES_MIN:
                self.state = UrlState.DOWN if has_answered else UrlState.UNCONFIRMED
                self.failure = failure
            return
        if self.state == UrlState.DOWN and any(list(self._failed)[-_SUCCESSES_MIN:]):
            return
        if self.state != UrlState.UP:
            self._failed.clear()
        self.state = UrlState.UP
        self.failure = ""
        if not has_answered:
            try:
                await asyncio.to_thread(self._marker.touch, 0o600)
            except OSError as error:
                raise NeedsOperator(f"cannot create {self._marker}: {error.strerror}") from error

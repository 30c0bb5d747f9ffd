"""Serves git's smart HTTP protocol, and adapts aiohttp's requests to `Incoming` and `Reply`.

It follows git's Documentation/gitprotocol-http.txt and http-backend.c.

Status codes matter: git shows the text of a 4xx or 5xx response to its first GET, but hides the
text of a failed POST. So a POST gets 200 and an error in git's protocol wherever possible.
"""

import contextlib
import dataclasses
import re
import time
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Protocol
from weakref import WeakKeyDictionary

from aiohttp import HttpVersion11, web

from quorepo.rpc.edge.access.former_paths import advise_new_url, rename_notice
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.fetch.bundles import BundleFile, Bundles
from quorepo.rpc.edge.fetch.fetch import Fetches
from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.http.base_urls import clone_url
from quorepo.rpc.edge.http.byte_ranges import content_range, requested_range
from quorepo.rpc.edge.http.go_import import GoImports, asks_for_go_import
from quorepo.rpc.edge.http.no_cache import NO_CACHE
from quorepo.rpc.edge.http.ready_route import ready_routes
from quorepo.rpc.edge.http.sendfile import send_cached
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.advertisement import (
    RECEIVE_PACK,
    UPLOAD_PACK,
    protocol_version,
    push_client,
)
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.conversation import Conversation
from quorepo.rpc.edge.request.http_body import COMPRESSIONS, Body
from quorepo.rpc.edge.request.http_keys import RECORD
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.record import Change, current_change
from quorepo.rpc.edge.request.reply import (
    SINGLE_WRITE_BYTES_MAX,
    Bytes,
    FilePart,
    FileReply,
    write_answer,
)
from quorepo.rpc.edge.request.request_context import count_sent, current_request
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.writes.push import Pushes
from quorepo.storage.errors import (
    LimitExceeded,
    QuorepoError,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.git.protocol.fetch_answer import refusal
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import normalize_address
from quorepo.storage.names import normalize_path
from quorepo.storage.processes.heartbeat import is_supervisor_hung

_SERVICES = (UPLOAD_PACK, RECEIVE_PACK)

PATH = "{path:(?s:.+)}"  # of any depth, and with any character: normalize_path() checks it
# A larger answer is written first and ended afterwards: only `write` waits for a slow client.
_LAST_BYTES_MAX = 512 * 1024
_EMPTY_BLOCK = b"\0\0\0\xff\xff"  # of deflate (RFC 1951, 3.2.4)
_GIT_ITSELF = re.compile(r"git/\d+\.\d+\.\d")  # libraries say "git/1.0" or "git/2.0 (...)"
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Proto")
_COMMANDS_BYTES_MAX = 16 * 1024 * 1024  # what may stand before a pack: 10,000 refs of 1 KiB
LFS_TYPE = "application/vnd.git-lfs+json"
_BAD_REQUEST = 400
REALM = 'Basic realm="quorepo"'


class Pages(Protocol):
    """The interface of the web UI, which shares its port with git."""

    @property
    def pattern(self) -> str:
        """The route pattern of the web UI's URLs, which is matched before git's routes."""

    async def serve(self, request: web.Request) -> web.StreamResponse | None:
        """Serves a web page. Returns None if the request names no page."""

    def repository_of(self, request: web.Request) -> str:
        """Returns the repository's path in a URL that matches `pattern`. Raises InvalidArgument."""


@dataclasses.dataclass(eq=False, repr=False)
class SmartHttp:
    """The HTTP handlers of git's smart protocol: ref advertisements, fetches and pushes."""

    auditor: Auditor
    bundles: Bundles
    fetches: Fetches
    go_imports: GoImports
    guard: Guard
    logins: Logins
    pages: Pages | None
    pushes: Pushes | None
    refused_logins: RefusedLogins
    stale_reads: StaleReads
    metrics: EdgeMetrics
    limits: StorageLimits
    public_url: str

    def __post_init__(self) -> None:
        # By the task that serves a connection.
        self._conversations: WeakKeyDictionary[object, Conversation] = WeakKeyDictionary()

    def routes(self, readiness: Readiness, others: list[web.RouteDef]) -> list[web.RouteDef]:
        """Returns the routes of health checks, pages and git, then `others`, then a catch-all."""
        return [
            web.get("/healthz", self.health),
            web.options("/healthz", self.health),
            *ready_routes(readiness),
            *([] if self.pages is None else [web.get(self.pages.pattern, self.other)]),
            *self.read_routes(),
            web.post(f"/{PATH}/{RECEIVE_PACK}", self.push, expect_handler=self._expect),
            *others,
            web.route("*", "/{path:(?s:.*)}", self.other, expect_handler=self._expect),
        ]

    def read_routes(self) -> list[web.RouteDef]:
        """Returns the routes that a fetch uses."""
        return [
            web.get(f"/{PATH}/info/refs", self.info_refs),
            web.get(f"/{PATH}/bundles/{{name:[0-9a-f]{{64}}[.]bundle}}", self.bundle),
            web.post(f"/{PATH}/{UPLOAD_PACK}", self.fetch, expect_handler=self._expect),
        ]

    async def health(self, _request: web.Request) -> web.Response:
        """Serves /healthz, the liveness probe: 200 unless the node's supervisor hangs."""
        if is_supervisor_hung():
            return web.Response(status=503, text="the supervisor hangs; restart this node\n")
        return web.Response(text="ok\n")

    async def other(self, request: web.Request) -> web.StreamResponse:
        """Serves every request that matches no git route: a go-import page, a web page, or an error
        with advice.
        """
        if asks_for_go_import(request):
            return await self.go_imports.page(request)
        if self.pages is not None and (page := await self.pages.serve(request)) is not None:
            return page
        last = request.path.rpartition("/")[2]
        if "/info/lfs/" in request.path:  # git-lfs takes a 403 for missing rights, and shows this
            message = "this request is not part of the Git LFS API that is served here"
            return web.json_response({"message": message}, status=501, content_type=LFS_TYPE)
        if "/objects/" in request.path or last in ("HEAD", "alternates", "packs"):
            return _text(403, "the dumb HTTP protocol is not supported; use git 1.6.6 or newer")
        if request.method not in ("GET", "HEAD", "POST"):
            return _text(
                405, f"method {request.method} is not supported", {"Allow": "GET, HEAD, POST"}
            )
        if request.path.rstrip("/").endswith(".git"):  # a person opened a clone URL
            # Built as a string, because the client may send any host.
            path = request.rel_url.raw_path.rstrip("/")
            url = f"{request.scheme}://{request.host}{path}"
            return _text(404, f"this address is for git, not for a browser: git clone {url}")
        return _text(404, "not found: repositories are served at /<path>.git")

    async def info_refs(self, request: web.Request) -> web.StreamResponse:
        """Serves GET info/refs, the advertisement of refs and capabilities."""
        service = request.query.get("service")
        if service is None:
            return _text(403, "the dumb HTTP protocol is not supported; use git 1.6.6 or newer")
        if service not in _SERVICES:
            return _text(403, f"service {service[:64]!r} is not supported")
        reply = HttpReply(request, service, self.metrics.bytes_sent.labels(service).inc)
        with _record(request, service, is_read=True):
            async with self._admitted(request, service, reply) as (path, _identity):
                return await self._advertise(reply, service, path)

    async def _advertise(self, reply: HttpReply, service: str, path: str) -> web.StreamResponse:
        preamble = _preamble(service)
        request, version, headers = reply.request, _version(reply.request), reply.headers
        headers["Content-Type"] = f"application/x-{service}-advertisement"
        if service == UPLOAD_PACK:
            advertised = await self.fetches.advertise(path, version, preamble, may_be_old=True)
            if (age_ms := self.stale_reads.age_ms) is not None:
                headers["Age"] = str(age_ms // 1000)  # since it was known to hold (RFC 9111, 5.1)
            if version == 2 and request.method == "GET":
                await self.fetches.send_capabilities(path, advertised.body, reply)
                return await reply.finish()
        else:
            assert self.pushes is not None, "a front relays pushes"
            client = push_client(request.headers.get("User-Agent", ""))
            advertised = await self.pushes.advertise(path, version, preamble, client)
        if reply.has_only_keepalives:
            await reply.write(advertised.body)
            return await reply.finish()
        if len(advertised.body) > SINGLE_WRITE_BYTES_MAX:
            await write_answer(reply, [advertised.body])
            return await reply.finish()
        self.metrics.bytes_sent.labels(service).inc(len(advertised.body))
        count_sent(len(advertised.body))
        return web.Response(body=advertised.body, headers=headers)

    async def bundle(self, request: web.Request) -> web.StreamResponse:
        """Serves GET bundles/<digest>.bundle, whole or one range.

        The signed URL is the credential.
        """
        path = normalize_path(request.match_info["path"])
        name, response = request.match_info["name"], web.StreamResponse(headers=NO_CACHE)
        try:
            with self.metrics.in_flight.labels("bundle").track_inprogress():
                async with self.bundles.open(
                    path, name, request.query, request.remote or ""
                ) as file:
                    response.content_type = "application/x-git-bundle"
                    response.headers["Accept-Ranges"] = "bytes"
                    part = requested_range(request, file.size_bytes)
                    if part is None:
                        part = range(file.size_bytes)
                    elif not part:
                        range_headers = NO_CACHE | content_range(part, file.size_bytes)
                        return web.Response(status=416, headers=range_headers)
                    else:
                        response.set_status(206)
                        response.headers.update(content_range(part, file.size_bytes))
                    response.content_length = len(part)
                    await response.prepare(request)
                    if request.method == "GET":
                        await self._send_bundle(request, file, part)
        except QuorepoError:
            if response.prepared and request.transport is not None:
                request.transport.abort()  # the error would pass for a part of the bundle
            raise
        return response

    async def _send_bundle(self, request: web.Request, file: BundleFile, part: range) -> None:
        metric = self.metrics.bytes_sent.labels("bundle")

        def sent(size_bytes: int) -> None:
            metric.inc(size_bytes)
            count_sent(size_bytes)

        with Phase("send"):
            async for piece in file.pieces(part):
                if isinstance(piece, bytes):
                    await request.writer.write(piece)
                    sent(len(piece))
                else:
                    await send_cached(request, piece, sent)

    async def fetch(self, request: web.Request) -> web.StreamResponse:
        """Serves POST git-upload-pack, one request of a fetch or clone."""
        return await self._serve(request, UPLOAD_PACK, self._fetch)

    async def push(self, request: web.Request) -> web.StreamResponse:
        """Serves POST git-receive-pack, a push."""
        return await self._serve(request, RECEIVE_PACK, self._push)

    async def _fetch(
        self, identity: Identity, path: str, incoming: Incoming, reply: HttpReply
    ) -> None:
        notice = f"{identity.warning}\n" if identity.warning else ""
        if (ctx := current_request()) and ctx.former_path:
            url_of = partial(clone_url, reply.request, self.public_url)
            notice += rename_notice(ctx.former_path, path, url_of)

        await self.fetches.upload_pack(
            path,
            _version(reply.request),
            incoming,
            reply,
            has_url=True,
            may_be_old=True,
            warning=self.stale_reads.warning(),
            notice=notice,
        )

    async def _push(
        self, identity: Identity, path: str, incoming: Incoming, reply: HttpReply
    ) -> None:
        assert self.pushes is not None, "a front relays pushes"
        await self.pushes.receive_pack(identity, path, incoming, reply)

    async def _serve(
        self,
        request: web.Request,
        service: str,
        serve: Callable[[Identity, str, Incoming, HttpReply], Awaitable[None]],
    ) -> web.StreamResponse:
        reply = HttpReply(request, service, self.metrics.bytes_sent.labels(service).inc)
        with _record(request, service) as change:
            async with self._admitted(request, service, reply) as (path, identity):
                response = await self._answer(reply, service, partial(serve, identity, path))
            if change is not None and response.status >= _BAD_REQUEST:
                change.settle("refused", f"HTTP_{response.status}", response.reason or "")
            return response

    async def _answer(
        self,
        reply: HttpReply,
        service: str,
        serve: Callable[[Incoming, HttpReply], Awaitable[None]],
    ) -> web.StreamResponse:
        request, expected = reply.request, f"application/x-{service}-request"
        if request.content_type != expected:
            return _text(415, f"expected content type {expected!r}, got {request.content_type!r}")
        encoding = request.headers.get("Content-Encoding", "identity").lower()
        if encoding not in ("identity", *COMPRESSIONS):
            return _text(415, f"unsupported content encoding {encoding[:64]!r}; use gzip or none")
        self._refuse_large(request, service)
        metrics = self.metrics
        idle_s = self.limits.request_idle_s
        body = Body(request)
        received = metrics.bytes_received.labels(service).inc
        incoming = Incoming(body, idle_s, received, body.buffered)
        if (ctx := current_request()) is not None:
            ctx.may_report_cancel = True
        with metrics.in_flight.labels(service).track_inprogress():
            await serve(incoming, reply)
        return await reply.finish()

    @contextlib.asynccontextmanager
    async def _admitted(
        self, request: web.Request, service: str, reply: HttpReply | None = None
    ) -> AsyncIterator[tuple[str, Identity]]:
        """Authenticates and authorizes the caller, and yields path and caller inside a context.

        A fetch at a former path gets the present one.
        Raises: what `Logins` and `Guard.authorize` raise, also in the middle of the block.
        """
        asked = request.match_info["path"]
        header, change = request.headers.get("Authorization"), current_change()
        arrived, client = time.perf_counter(), request.remote or ""
        try:
            if service == UPLOAD_PACK:
                identity = await self.logins.for_git(header or "", asked, client)
            else:
                identity = await self.logins.for_push(header or "", asked)
            if change is not None:
                change.identity, change.path = identity, asked
            with self.auditor.request_context(identity, service, "http", client, change) as ctx:
                ctx.phases.arrived(arrived, request.headers.get("traceparent"))
                if _may_share_read_index(request, service):
                    ctx.conversation = self._conversations.setdefault(request.task, Conversation())
                if service == UPLOAD_PACK:
                    path = await self.guard.authorize_fetch(normalize_address(asked))
                else:
                    path = normalize_path(asked)
                    await self.guard.authorize("write", path)
                if identity.warning:
                    ctx.messages += (identity.warning,)
                ctx.keep_alive = reply.keep_alive if reply else None
                try:
                    yield path, identity
                finally:  # work that the request has started may outlive it
                    ctx.keep_alive = None
        except QuorepoError as error:
            advise_new_url(error, partial(clone_url, request, self.public_url))
            # Every git begins by asking without a credential.
            if isinstance(error, Unauthenticated) and (header or request.method != "GET"):
                self.refused_logins.report_error("http", client, asked, error, bool(header))
            if reply and reply.has_only_keepalives:
                # Without the preamble, an old git takes the error for an empty repository.
                await reply.refuse(error, _preamble(service) if request.method == "GET" else b"")
            elif request.writer.output_size and request.transport is not None:
                request.transport.abort()  # a second answer would pass for a part of the first
            raise

    def _refuse_large(self, request: web.Request, service: str) -> None:
        """Refuses a body whose declared length is too large, without reading it.

        A body without a length is refused in the report when it reaches the limit. git shows a
        report, but shows only the status of this answer.

        Raises: LimitExceeded.
        """
        limits = self.limits
        length = request.content_length or 0
        if service == RECEIVE_PACK and length > limits.push_bytes_max + _COMMANDS_BYTES_MAX:
            raise LimitExceeded(
                f"the push has {length} bytes, limits.push_bytes_max is {limits.push_bytes_max}",
                limit="limits.push_bytes_max",
            )

    async def _expect(self, request: web.Request) -> web.StreamResponse | None:
        """Answers `Expect: 100-continue` only if the request's body is wanted."""
        try:
            service = request.path.rpartition("/")[2]
            if service in _SERVICES:
                with _record(request, service, is_read=True):  # it is not done yet
                    async with self._admitted(request, service):
                        self._refuse_large(request, service)
        except QuorepoError as error:
            return error_response(error)
        if request.version < HttpVersion11:  # it would take the first line for the answer
            return None
        if request.headers.get("Expect", "").lower() != "100-continue":
            return _text(417, "only 'Expect: 100-continue' is supported")
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        # What follows is the first line of the real answer.
        request.writer.output_size = 0
        return None


@contextlib.contextmanager
def _record(
    request: web.Request, service: str, *, is_read: bool = False
) -> Iterator[Change | None]:
    """Yields the `Change` that logs and audits a push request; None for a fetch."""
    if service != RECEIVE_PACK:
        yield None
        return
    with Change(
        "push", "http", request.remote or "", request.headers.get("User-Agent", "")
    ) as change:
        change.is_read = is_read
        request[RECORD] = change
        yield change


class StreamedResponse(web.StreamResponse):
    """A streamed HTTP response that sends its headers with the first bytes of the body.

    aiohttp's own `Response` does the same. Headers in a separate packet would wake the client once
    more, which costs more than sending a small response.
    """

    _send_headers_immediately = False


class HttpReply(FileReply):
    """A `Reply` that writes git's output into the body of one HTTP response."""

    def __init__(self, request: web.Request, service: str, on_bytes: Callable[[int], None]) -> None:
        self.request = request
        self._on_bytes = on_bytes
        headers = {**NO_CACHE, "Content-Type": f"application/x-{service}-result"}
        self._response = StreamedResponse(headers=headers)
        self._left = 0  # of what was announced
        self._gzip: zlib._Compress | None = None
        self.headers = self._response.headers
        self.has_only_keepalives = False

    async def keep_alive(self) -> None:
        """Sends an empty gzip block as a keepalive, which the client's HTTP library discards.

        git's protocol has no keepalive within a list of refs. Does nothing if the response cannot
        be gzip, or cannot begin yet.
        """
        request = self.request
        with contextlib.suppress(ConnectionError):  # aiohttp cancels the request
            if not self._response.prepared and _takes_keepalives(request):
                self._gzip, self.has_only_keepalives = zlib.compressobj(0, wbits=31), True
                self.headers["Content-Encoding"] = "gzip"
                self._response.content_length, self._left = None, 0
                await self._response.prepare(request)
            if self._gzip is not None:
                await self._response.write(self._gzip.flush(zlib.Z_SYNC_FLUSH) + _EMPTY_BLOCK)

    async def refuse(self, error: QuorepoError, preamble: bytes) -> None:
        """Sends an error in git's protocol and closes the connection, for when the HTTP status
        cannot report it because keepalives have already begun the response.
        """
        await self.write(preamble + refusal(str(error)))
        await (await self.finish()).write_eof()
        self.request.protocol.force_close()

    def announce(self, size: int) -> None:
        """Sets Content-Length. Without it aiohttp copies all bytes to send them in chunks."""
        if not self._response.prepared:
            self._response.content_length = self._left = size

    async def write(self, data: Bytes) -> bool:
        """Sends bytes; waits while the client is slow. Raises ConnectionError when it is gone.

        Returns whether all of them have left this process.
        """
        if not self._response.prepared:
            await self._response.prepare(self.request)
        if data and self._gzip is not None:
            data = self._gzip.compress(data) + self._gzip.flush(zlib.Z_SYNC_FLUSH)
            self.has_only_keepalives = False
        if data:
            await self._response.write(data)
            self._count(len(data))
        transport = self.request.transport
        return transport is not None and not transport.get_write_buffer_size()

    async def write_last(self, data: Bytes) -> None:
        """Sends the body's last bytes.

        A small write leaves in one piece, with its length if it is the whole answer.
        """
        if len(data) > _LAST_BYTES_MAX or self._gzip is not None:
            await self.write(data)
            return
        if not self._response.prepared:
            self._response.content_length = self._left = len(data)
            await self._response.prepare(self.request)
        await self._response.write_eof(bytes(data))
        self._count(len(data))

    @property
    def supports_sendfile(self) -> bool:
        """Whether `sendfile` can send the body, because it is neither encrypted nor chunked."""
        return self._left > 0 and not self.request.secure

    async def write_file(self, part: FilePart, header: bytes, payload_bytes: int) -> None:
        """Sends a file range in side-band frames, with sendfile. Comes after a `write`."""
        await send_cached(self.request, part, self._count, header, payload_bytes)

    def _count(self, size_bytes: int) -> None:
        self._left -= size_bytes
        self._on_bytes(size_bytes)
        count_sent(size_bytes)

    def close_after(self) -> None:
        """Closes the connection after this response, because request bytes are left unread."""
        self._response.force_close()

    def abort(self) -> None:
        """Aborts the connection, so that the client cannot take the response for complete."""
        if self.request.transport is not None:
            self.request.transport.abort()

    async def finish(self) -> web.StreamResponse:
        """Ends the body, which may be empty, and returns the response for aiohttp."""
        gzip, self._gzip = self._gzip, None
        await self.write(b"" if gzip is None else gzip.flush())
        if self._left > 0:  # it ended early: only the end of the connection tells the client so
            self._response.force_close()
        return self._response


def error_response(error: QuorepoError) -> web.Response:
    """Converts an error to a text response that git shows, for use before the body has begun."""
    headers = {}
    if error.http_status == 401:
        headers["WWW-Authenticate"] = REALM
    if isinstance(error, Unavailable):
        headers["Retry-After"] = "1"
    return _text(error.http_status, str(error), headers)


def _text(status: int, message: str, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(status=status, text=f"{message}\n", headers={**NO_CACHE, **(headers or {})})


def _preamble(service: str) -> bytes:
    return encode(b"# service=" + service.encode() + b"\n") + FLUSH


def _takes_keepalives(request: web.Request) -> bool:
    """Whether the response may begin now, as gzip. In HTTP/1.0 a truncated response would be
    mistaken for an empty one.
    """
    may_begin = request.content.is_eof() and request.version >= HttpVersion11
    codings = request.headers.get("Accept-Encoding", "").replace(" ", "").split(",")
    return may_begin and "gzip" in codings and request.method != "HEAD"


def _version(request: web.Request) -> int:
    return protocol_version(request.headers.get("Git-Protocol", ""))


def _may_share_read_index(request: web.Request, service: str) -> bool:
    """Returns whether a request may share a read index with its neighbour on the connection.

    A library may send a push over a pooled connection that another push has opened earlier.
    """
    is_git = _GIT_ITSELF.match(request.headers.get("User-Agent", "")) is not None
    is_proxied = any(name in request.headers for name in _PROXY_HEADERS)
    return (is_git or service == UPLOAD_PACK) and not is_proxied

"""Handles what all Git LFS requests over HTTP share: authorization, JSON bodies and errors.

The requests go to `PATH.git/info/lfs/`, and follow git-lfs's docs/api.
"""

import asyncio
import contextlib
import dataclasses
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import msgspec
from aiohttp import web

from quorepo.rpc.edge.access.former_paths import advise_new_url
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.audit.auditor import Auditor
from quorepo.rpc.edge.http.base_urls import clone_url
from quorepo.rpc.edge.http.no_cache import NO_CACHE
from quorepo.rpc.edge.http.smart_http import LFS_TYPE, PATH, REALM
from quorepo.rpc.edge.lfs.tokens import SCHEME, Operation, TransferTokens
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.request.http_body import Body
from quorepo.rpc.edge.request.http_keys import RECORD
from quorepo.rpc.edge.request.record import Change
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import (
    InvalidArgument,
    QuorepoError,
    RepositoryNotFound,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.limits import StorageLimits
from quorepo.storage.moments import normalize_address, path_of
from quorepo.storage.names import normalize_path

_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_JSON_BYTES_MAX = 1024 * 1024  # 10,000 files of a batch
RETRY_AFTER_S = 2
_KEEPALIVE_S = 20.0  # git-lfs hangs up after 30 s of silence
_OLD_MIRROR = re.compile(r"git-lfs/quorepo-0\.[0-8]\.")  # it takes an early 409 for a failure
_STORED = b'{"message":"the file is stored now; ask again"}'


@dataclasses.dataclass(eq=False, repr=False)
class LfsEndpoint:
    """Authenticates and authorizes Git LFS requests, reads their JSON and formats their errors.

    Lives in the edge's event loop.
    """

    auditor: Auditor
    guard: Guard
    logins: Logins
    refused_logins: RefusedLogins
    tokens: TransferTokens
    metrics: EdgeMetrics
    limits: StorageLimits
    public_url: str

    def route(
        self, method: str, below: str, handler: _Handler, early_status: int | None = 200
    ) -> web.RouteDef:
        """Returns the route for `PATH/info/lfs/<below>`. It sends errors in git-lfs's format.

        If git-lfs has to wait, the answer begins with `early_status`, and only its JSON tells the
        outcome. A handler that streams its answer needs None.
        """

        async def serve(request: web.Request) -> web.StreamResponse:
            try:
                return await handler(request)
            except QuorepoError as error:
                # git-lfs sends its credential only after a 401.
                if request.headers.get("Authorization") or not isinstance(error, Unauthenticated):
                    self.metrics.errors.labels(error.reason).inc()
                if early_status is None and request.writer.output_size and request.transport:
                    request.transport.abort()  # a second answer would pass for a part of the file
                return _error_answer(error)

        async def serve_patiently(request: web.Request) -> web.StreamResponse:
            agent = request.headers.get("User-Agent", "")
            is_understood = early_status == 200 or not _OLD_MIRROR.match(agent)
            if early_status and agent.startswith("git-lfs/") and is_understood:
                return await _with_keepalives(request, serve, early_status)
            return await serve(request)

        return web.route(method, f"/{PATH}/info/lfs/{below}", serve_patiently)

    @contextlib.asynccontextmanager
    async def admitted(
        self, request: web.Request, operation: Operation, action: str, *, is_change: bool = False
    ) -> AsyncIterator[tuple[str, Identity]]:
        """Authenticates and authorizes an LFS request, runs the block as an audited request, and
        yields the repository's path and the caller.

        An upload needs the right to write, a download the right to read. A download at a former
        path gets the present one.
        `action` names the request in the audit and the record.
        Raises: what `Logins` and `Guard.authorize` raise, also in the middle of the block.
        """
        asked, client = request.match_info["path"], request.remote or ""
        header = request.headers.get("Authorization", "")
        arrived, change = time.perf_counter(), None
        if is_change:
            change = Change(action, "http", client, request.headers.get("User-Agent", ""))
            change.path, request[RECORD] = asked.removesuffix(".git"), change
        with change or contextlib.nullcontext():
            try:
                identity = await self._caller(header, asked, operation, client)
                if change is not None:
                    change.identity = identity
                with self.auditor.request_context(identity, action, "http", client, change) as ctx:
                    ctx.phases.arrived(arrived, request.headers.get("traceparent"))
                    if operation == "download":
                        path = await self.guard.authorize_fetch(normalize_address(asked))
                    else:
                        path = normalize_path(asked)
                        await self.guard.authorize("write", path)
                    yield path, identity
            except Unauthenticated as error:
                if header:  # git-lfs begins by asking without a credential
                    self.refused_logins.report_error("http", client, asked, error)
                raise
            except RepositoryNotFound as error:
                if not header.startswith(SCHEME):  # a transfer token's remote may use SSH
                    advise_new_url(error, partial(clone_url, request, self.public_url))
                raise

    async def _caller(self, header: str, asked: str, operation: Operation, client: str) -> Identity:
        if header.startswith(SCHEME):
            return await self.tokens.holder(header, path_of(asked), operation)
        if operation == "upload":
            return await self.logins.for_push(header, asked)
        return await self.logins.for_git(header, asked, client)

    def incoming(self, request: web.Request, on_bytes: Callable[[int], None]) -> Incoming:
        """Returns a request's body as a stream, with the timeout and minimum rate of a push."""
        body = Body(request)
        incoming = Incoming(body, self.limits.request_idle_s, on_bytes, body.buffered)
        incoming.expect(self.limits.request_bytes_per_s_min)
        return incoming

    async def read_json_body[T](self, request: web.Request, kind: type[T]) -> T:
        """Decodes the request's JSON body as `kind`. Raises InvalidArgument, LimitExceeded."""
        incoming = self.incoming(request, lambda _count: None)
        body = await incoming.read_all(_JSON_BYTES_MAX, "the size of an LFS request")
        try:
            return msgspec.json.decode(body, type=kind)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            why = f"{str(error)[:200]!a}"
            raise InvalidArgument(f"the body is not the JSON of this LFS request: {why}") from None


async def _with_keepalives(
    request: web.Request, serve: _Handler, status: int
) -> web.StreamResponse:
    """Serves a request, and sends spaces ahead of a JSON answer that is late."""
    early = web.StreamResponse(status=status, headers={**NO_CACHE, "Content-Type": LFS_TYPE})

    async def send_spaces() -> None:
        await request.content.wait_eof()
        while True:
            await asyncio.sleep(_KEEPALIVE_S)
            await early.prepare(request)
            await early.write(b" ")

    sending = asyncio.create_task(send_spaces(), name="LFS keepalives")
    # It fails only with the request's body or connection, which the handler notices too.
    sending.add_done_callback(lambda task: task.cancelled() or task.exception())
    try:
        response = await serve(request)
    except Exception:
        if early.prepared and request.transport is not None:
            request.transport.abort()  # a second answer would pass for a part of the first
        raise
    finally:
        sending.cancel()
    if not early.prepared:
        return response
    assert isinstance(response, web.Response)
    await early.write_eof(response.body if isinstance(response.body, bytes) else _STORED)
    return early


def answer(body: object, status: int = 200) -> web.Response:
    """Returns a JSON response with Git LFS's content type. `body` is encoded by msgspec."""
    encoded = msgspec.json.encode(body)
    return web.Response(body=encoded, status=status, content_type=LFS_TYPE, headers=NO_CACHE)


def _error_answer(error: QuorepoError) -> web.Response:
    """Returns the JSON response for an error.

    Unavailable becomes 429, because git-lfs retries a batch after 429 but not after 503.
    """
    message = str(error).encode("utf-8", "backslashreplace").decode()
    may_pass = isinstance(error, Unavailable)
    response = answer({"message": message}, 429 if may_pass else error.http_status)
    if may_pass:
        response.headers["Retry-After"] = str(RETRY_AFTER_S)
    if response.status == 401:  # the helper of `quorepo login` knows git-lfs by the two challenges
        response.headers["WWW-Authenticate"] = response.headers["LFS-Authenticate"] = REALM
    return response

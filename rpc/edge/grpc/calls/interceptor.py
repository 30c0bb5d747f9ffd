"""Wraps every public call with authentication, error mapping and metrics.

Owns authentication, retries, error mapping and the record of changes, so a service only raises
QuorepoError. Health needs no credential: a load balancer has none, and it tells no more than
whether this node serves. Nor does reflection, which is there on loopback only
(`rpc/edge/grpc/transport/grpc_server.py`).
"""

import abc
import asyncio
import contextlib
import dataclasses
import functools
import logging
import math
import sys
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any, NoReturn, Self

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from quorepo.cluster.state.levels import LEVEL
from quorepo.rpc.common.methods import PACKAGE, WARNING_HEADER, method_named
from quorepo.rpc.common.option_levels import has_levels, newest_option, paths_up_to
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.cookies import Cookies
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.refused_logins import RefusedLogins
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.audit.auditor import AuditedRequest, Auditor
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.call_record import address_of, describe, describe_response
from quorepo.rpc.edge.grpc.calls.error_status import Context, abort
from quorepo.rpc.edge.grpc.calls.message_digests import MessageDigests
from quorepo.rpc.edge.health.activity import GET_ACTIVITY, SIGN_IN_SCHEME
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.confirmations import READ_INDEX_TIMEOUT_S
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.client_address import FORWARDED_FOR, TrustedProxies
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.record import Change
from quorepo.rpc.edge.request.request_context import (
    count_received,
    count_sent,
    current_request,
    required_request,
    user_served,
)
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import (
    FatalError,
    InvalidArgument,
    QuorepoError,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.processes.logs import set_logged_request
from quorepo.storage.processes.tasks import shielded
from quorepo.storage.workers.shares import Shares

log = logging.getLogger(__name__)

_OPEN_SERVICES = frozenset(
    {
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
    }
)
# A superseded cluster serves only these, which its operator needs.
_OPERATOR_SERVICES = frozenset(
    {"AuditService", "BackupService", "ClusterService", "ObservationService", "TierService"}
)
_WAITING_METHODS = frozenset({"WaitOperation", "Watch"})  # long on purpose
_DOWNLOAD_MESSAGE_BYTES = 16 * 1024
_WRITE_TIMEOUT_S = 60.0  # a client that reads nothing for so long loses its stream
_HEADER_TIMEOUT_S = 10


def caller() -> Identity:
    """Returns the identity of the current call's sender; it works only inside a service method."""
    return required_request().identity


class HttpBody(abc.ABC):
    """The request messages of a call over HTTP. They are read only once the call has a slot."""

    @abc.abstractmethod
    async def __anext__(self) -> Any:
        """The next message. Raises QuorepoError."""

    @abc.abstractmethod
    async def first(self) -> Any:
        """Returns the first request message of an API call over HTTP, without consuming it. It must
        be small, because nobody has logged in yet.
        """

    def __aiter__(self) -> Self:
        return self


@dataclasses.dataclass(frozen=True, slots=True)
class _Facts:
    """The properties of an API method that decide how the interceptor wraps its calls."""

    name: str
    action: str
    changes: bool = False
    changes_repository: bool = False
    needs_open_slots: bool = False
    audited_as_read: bool = True
    may_need_level: bool = False
    is_for_operators: bool = True


def _facts(path: str) -> _Facts:
    name = path.rpartition("/")[2]
    if not path.startswith(f"/{PACKAGE}."):  # channelz
        return _Facts(name, name)
    method = method_named(path)
    # A push asks for a slot itself, and answers a refusal in git's protocol.
    needs_open_slots = method.changes_repository and method.action != "push"
    # A read needs only this node to know its options.
    may_need_level = method.changes and has_levels(method.descriptor.input_type)
    return _Facts(
        name,
        method.action,
        method.changes,
        method.changes_repository,
        needs_open_slots,
        method.audited_as_read,
        may_need_level,
        method.descriptor.containing_service.name in _OPERATOR_SERVICES,
    )


class Methods(grpc.GenericRpcHandler):
    """The registry of a server's gRPC handlers, by method name.

    It wraps the handlers of all services except health and reflection. gRPC's generated code adds
    handlers to it as if it were the server.

    The alternatives in grpc.aio (1.85) are slower. An interceptor costs a tenth of a small call's
    time. Methods registered with the server cost a third, because each method has a task that waits
    for its next call, and gRPC scans all these tasks twice per call.
    """

    def __init__(
        self,
        auditor: Auditor,
        calls: Shares,
        cookies: Cookies,
        directory: Directory,
        guard: Guard,
        logins: Logins,
        push_slots: PushSlots | None,  # None in a front, which serves no writes
        states: States,
        refused_logins: RefusedLogins,
        retries: Retries | None,  # None in a front
        failures: Failures,
        stopping: asyncio.Event,
        metrics: EdgeMetrics,
        api: ApiSection,
        config: NodeConfig,
    ) -> None:
        self._auditor = auditor
        self._cookies = cookies
        self._directory = directory
        self._guard = guard
        self._logins = logins
        self._push_slots = push_slots
        self._states = states
        self._refused_logins = refused_logins
        self._retries = retries
        self._failures = failures
        self._stopping = stopping
        self._metrics = metrics
        self._config = config
        self._proxies = TrustedProxies(config.listen.trusted_proxies)
        self._handlers: dict[str, Any] = {}
        self.passed_on: dict[str, Any] = {}  # gRPC's handlers of the reads that fronts serve
        self.downloads: set[object] = set()  # the tasks of gRPC streams with large messages
        self._calls = calls
        # Watch enforces api.watchers_max. This also bounds the calls that have not reached it.
        self._watches = Shares(api.watchers_max + api.calls_max)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Returns the handler for an incoming gRPC call, by its method name."""
        path = handler_call_details.method
        return self.passed_on.get(path) or self._handlers.get(path)

    def handler(self, path: str) -> Any:
        """Returns the handler that serves a call in this process."""
        return self._handlers[path]

    def note_message(self, data: bytes) -> None:
        """Marks the current gRPC response stream as a download if the message `data` is large, so
        that a graceful shutdown delays its HTTP/2 GOAWAY until the stream ends.

        After a GOAWAY, gRPC closes the socket with the last call, and a slow client loses the rest.
        """
        task = asyncio.current_task()
        if len(data) >= _DOWNLOAD_MESSAGE_BYTES and task and task not in self.downloads:
            self.downloads.add(task)
            task.add_done_callback(self.downloads.discard)

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Does nothing: generated code also calls `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Wraps and registers the handlers of one service."""
        for name, handler in handlers.items():
            method = f"/{service}/{name}"
            wrapped = handler if service in _OPEN_SERVICES else self._wrap(handler, method)
            self._handlers |= dict.fromkeys(paths_up_to(method, LEVEL), wrapped)

    def _wrap(self, handler: Any, method: str) -> Any:
        facts = _facts(method)
        # Answers have no serializer, because `_encoded` counts their bytes within the context.
        decode = _never_raising(handler.request_deserializer, method)
        received = _all_decoded if handler.request_streaming else _decoded
        unary = handler.unary_unary or handler.stream_unary
        if unary is not None:
            if not method.startswith("/quorepo."):
                unary = self._for_readers_of_all(unary)
            make: Any = (
                grpc.stream_unary_rpc_method_handler
                if handler.request_streaming
                else grpc.unary_unary_rpc_method_handler
            )
            return make(self._unary(unary, received, facts), decode)
        make = (
            grpc.stream_stream_rpc_method_handler
            if handler.request_streaming
            else grpc.unary_stream_rpc_method_handler
        )
        stream = handler.unary_stream or handler.stream_stream
        return make(self._stream(stream, received, facts), decode)

    def _for_readers_of_all(self, behaviour: Any) -> Any:
        """Wraps a channelz handler, which checks no right itself, to require read access to all."""

        async def call(request: Any, context: Context) -> Any:
            await self._guard.authorize("read")
            return await behaviour(request, context)

        return call

    def _unary(self, behaviour: Any, received: Any, facts: _Facts) -> Any:
        """Wraps a service method that returns one message.

        `received` is `_decoded` for a single request, and `_all_decoded` for a stream of them.
        """

        async def call(request: Any, context: Context) -> Any:
            change = self._begin(facts, request, context)
            if received is _all_decoded and not isinstance(request, HttpBody):
                request = Requests(request)

            try:
                ctx = await self._admit(request, context, facts, change)
                with ctx, _CallSlot(self._calls):
                    if received is _decoded and isinstance(request, HttpBody):
                        request = await _only(request, change)
                    request = received(request, change)
                    if facts.may_need_level:
                        request = await self._at_level(request)

                    # Only a write whose id the client chose can be a retry.
                    request_id = getattr(request, "request_id", "")
                    if request_id and change is not None and not change.has_new_id:
                        assert self._retries is not None, "a front serves no writes"
                        handler = functools.partial(behaviour, request, context)
                        response = await self._retries.serve(handler, request, ctx)
                    else:
                        response = await behaviour(request, context)
                    encoded = _encoded(response)

                if ctx.warnings:
                    text = f"warning: {'; '.join(ctx.warnings)}"
                    context.set_trailing_metadata(((WARNING_HEADER, text),))
                if change is not None:
                    describe_response(change, response)
                return encoded
            except grpc.aio.AbortError:  # the call already has its status
                raise
            except asyncio.CancelledError as error:
                self._cancelled(facts.name, change, error)
                raise
            except (Exception, FatalError) as error:  # noqa: BLE001 - the last place before the wire
                await self._fail(context, error, facts, change)
            finally:
                _release_frames(sys.exception())
                finish_record_later(change)

        return call

    def _stream(self, behaviour: Any, received: Any, facts: _Facts) -> Any:
        """Wraps a service method that yields messages. `received` is as in `_unary`."""

        async def call(request: Any, context: Context) -> None:
            change = self._begin(facts, request, context)
            if received is _all_decoded and not isinstance(request, HttpBody):
                request = Requests(request)

            # gRPC sends the headers with the first message. If that write is interrupted, it sends
            # them again with the error, which fails, and the client never hears of the end.
            first_write: asyncio.Task[None] | None = None
            is_buffered = getattr(context, "buffers_writes", False)  # a front has no such problem
            may_download = facts.name != "Watch" and _via(request) != "http"

            try:
                with (
                    await self._admit(request, context, facts, change) as ctx,
                    _CallSlot(self._watches if facts.name == "Watch" else self._calls),
                ):
                    if received is _decoded and isinstance(request, HttpBody):
                        request = await _only(request, change)
                    request = received(request, change)
                    if facts.may_need_level:
                        request = await self._at_level(request)

                    answers = behaviour(request, context)
                    async with contextlib.aclosing(answers) as responses:
                        async for response in responses:
                            ctx.note_read()
                            data = _encoded(response)
                            if may_download:
                                self.note_message(data)

                            if first_write is None and not is_buffered:
                                first_write = asyncio.create_task(write_message(context, data))
                                await shielded(first_write)
                            else:
                                await write_message(context, data)
            except grpc.aio.AbortError:  # the call already has its status
                raise
            except asyncio.CancelledError as error:
                self._cancelled(facts.name, change, error)
                raise
            except (Exception, FatalError) as error:  # noqa: BLE001 - the last place before the wire
                if first_write is not None and not first_write.done():
                    await asyncio.wait([first_write])
                await self._fail(context, error, facts, change)
            finally:
                _release_frames(sys.exception())
                finish_record_later(change)

        return call

    def _client(self, context: Context) -> str:
        metadata = context.invocation_metadata() or ()
        forwarded_for = (str(value) for key, value in metadata if key == FORWARDED_FOR)
        return self._proxies.client(address_of(context.peer()), forwarded_for)

    def _begin(self, facts: _Facts, request: Any, context: Context) -> Change | None:
        """Starts the audit record of a call that may write; returns None if it only reads."""
        if not facts.changes:
            return None
        change = Change(facts.action, _via(request), self._client(context))
        if isinstance(request, Message):
            change.request = request
        set_logged_request(change)  # this task ends with the call
        return change

    async def _admit(
        self, request: Any, context: Context, facts: _Facts, change: Change | None
    ) -> AuditedRequest:
        """Authenticates a call and returns its request context.

        Raises Unauthenticated, or Unavailable if this node does not accept the call now.
        """
        if self._stopping.is_set():
            raise Unavailable("this node is stopping", next_step="use another node")

        if not facts.is_for_operators:
            await self._guard.refuse_if_superseded()

        arrived = time.perf_counter()
        metadata = dict(context.invocation_metadata() or ())
        authorization = metadata.get("authorization")
        text = authorization if isinstance(authorization, str) else None
        via = _via(request)

        try:
            identity = await self._authenticate(text, via, request, facts)

            if identity.warning and via == "grpc" and WARNING_HEADER in metadata:
                await send_headers(context, [(WARNING_HEADER, identity.warning)])
                # No request context exists yet that would notice a revocation during the send.
                identity = self._logins.revalidate(identity)

            if change is not None and identity.is_replicated and self._directory.is_cut_off:
                # This node is cut off, and may have missed a revocation. The write could wait
                # until the partition ends, and then succeed with the revoked credential.
                await self._states.confirm_directory(time_left_s(context, READ_INDEX_TIMEOUT_S))
                identity = self._logins.revalidate(identity)
        except Unauthenticated as error:
            self._refused_logins.report_error(via, self._client(context), "", error, bool(text))
            raise

        if change is not None:
            change.identity = identity
        if facts.needs_open_slots:
            assert self._push_slots is not None, "a front serves no writes"
            self._push_slots.check_open()

        client = self._client(context)
        ctx = self._auditor.request_context(identity, facts.action, via, client, change)
        ctx.phases.arrived(arrived, metadata.get("traceparent"))
        if facts.name in _WAITING_METHODS:
            ctx.phases.enter("idle", time.perf_counter())
        ctx.is_read = facts.audited_as_read
        ctx.deadline = asyncio.get_running_loop().time() + time_left_s(context, math.inf)
        return ctx

    async def _authenticate(
        self, authorization: str | None, via: str, request: Any, facts: _Facts
    ) -> Identity:
        """Returns the identity that the `authorization` header proves. Raises Unauthenticated."""
        header = authorization or ""

        # A browser adds a Basic credential by itself, also for the script of another site.
        if via == "http" and not header.lower().startswith("bearer "):
            raise Unauthenticated("the API takes only `Authorization: Bearer TOKEN`")

        # A web page has no token, so it asks the other nodes for their activity with a ticket.
        if facts.name == GET_ACTIVITY and header.startswith(SIGN_IN_SCHEME):
            return await self._cookies.authenticate_ticket(header.removeprefix(SIGN_IN_SCHEME))

        return await self._logins.by_header(authorization, lambda: self._guests_path(request))

    async def _at_level(self, request: Any) -> Any:
        """Returns the request or stream. Raises if an option needs a higher cluster level."""
        first = request
        if not isinstance(request, Message):
            request = Requests(request)
            # The first message may hold a whole commit, which takes long on a slow link.
            first = await request.first(timeout_s=None)
        level, option = (0, "") if first is None else newest_option(first)
        if level:
            await self._directory.require_level(level, f"the option {option} needs level {level}")
        return request

    async def _guests_path(self, request: Any) -> str:
        if not isinstance(request, HttpBody):
            return await named_repository(request)
        # gRPC bounds the calls that are not checked yet. Over HTTP they share one user's slots.
        with _CallSlot(self._calls):
            first = await request.first()
        return await named_repository(getattr(first, "header", first))

    def _cancelled(self, name: str, change: Change | None, error: asyncio.CancelledError) -> None:
        self._metrics.cancelled_calls.labels(name).inc()
        if change is not None:
            change.failed(error)

    async def _fail(
        self, context: Context, error: Exception | FatalError, facts: _Facts, change: Change | None
    ) -> NoReturn:
        if isinstance(error, FatalError):
            self._failures.on_fatal(error)
            error = QuorepoError(f"this node has to stop: {error}")
        if not isinstance(error, QuorepoError):
            log.exception("call failed", exc_info=error)
            error = QuorepoError("internal error; the node's log has the details")
        if change is not None:
            assert self._retries is not None, "a front serves no writes"
            request_id = getattr(change.request, "request_id", "")
            is_shed = isinstance(error, _TooManyCalls)  # that must stay cheap
            error = await self._retries.final_error(
                error,
                change.identity,
                request_id,
                may_be_retry=bool(request_id) and not (change.has_new_id or is_shed),
                in_storage=facts.changes_repository,
                request_digest=change.request_digest,
            )
            change.failed(error)
        self._metrics.errors.labels(error.reason).inc()
        if isinstance(error, _TooManyCalls):  # as gRPC's own refusal, which clients try again
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, error.message)
        await abort(context, error, self._config)


class _TooManyCalls(Unavailable):
    """Raised when a caller has used up its share of `api.calls_max`."""


class _CallSlot:
    """Holds one slot of api.calls_max during a call. A class is cheaper than `contextmanager`."""

    def __init__(self, calls: Shares) -> None:
        self._calls, self._user = calls, user_served()

    def __enter__(self) -> None:
        if not self._calls.take(self._user):
            raise _TooManyCalls(
                f"this node is busy: it serves {self._calls.taken} calls (api.calls_max)"
            )

    def __exit__(self, *_exception: object) -> None:
        self._calls.release(self._user)


class _Undecodable:
    """Stands in for a request whose bytes could not be decoded."""

    def __init__(self, method: str) -> None:
        self.method = method


def _never_raising(decode: Any, method: str) -> Any:
    """Wraps a decoder so that it returns a marker instead of raising.

    gRPC would report its error as UNKNOWN, which says "it may have happened".
    """

    def decoded(data: bytes) -> Any:
        try:
            return decode(data)
        except DecodeError:
            return _Undecodable(method)

    return decoded


def _release_frames(error: BaseException | None) -> None:
    """Frees a failed call's buffers now, as gRPC keeps its AbortError in a reference cycle."""
    if isinstance(error, grpc.aio.AbortError):
        error.__traceback__ = error.__context__ = None


def finish_record_later(change: Change | None) -> None:
    """Schedules the call's audit record, if it has one, to be finished and logged after the
    response is sent.
    """
    if change is not None:
        asyncio.get_running_loop().call_soon(_finish_record, change)


def _finish_record(change: Change) -> None:
    if change.request is not None:
        describe(change, change.request)
    change.end()


def _via(request: Any) -> str:
    return "http" if isinstance(request, HttpBody) else "grpc"


async def _only(body: HttpBody, change: Change | None) -> Any:
    request = await anext(body, None)
    if request is None or await anext(body, None) is not None:
        raise InvalidArgument("this call takes exactly one message; an empty one in JSON is `{}`")
    if change is not None:
        change.request = request
    return request


def _decoded(request: Any, change: Change | None, digests: MessageDigests | None = None) -> Any:
    """Counts a request, and gives it an id if it has none. Raises if it could not be decoded."""
    if isinstance(request, _Undecodable):
        kind = request.method.rpartition("/")[2]
        raise InvalidArgument(f"the {kind} request can't be decoded")
    count_received(request.ByteSize())
    if change is not None and change.request is None and request.HasField("header"):
        change.request = request.header
    # A push notes its commands itself, which spares hashing its pack.
    if change is not None and change.action != "push" and (ctx := current_request()):
        # Before the digest, so that a retry with this id is the same request.
        if getattr(change.request, "request_id", None) == "":
            change.request.request_id, change.has_new_id = str(new_request_uuid()), True
        digests = digests or MessageDigests(change.action, is_stream=False)
        ctx.request_digest = change.request_digest = digests.add(request)
    return request


async def _all_decoded(requests: AsyncIterator[Any], change: Change | None) -> AsyncIterator[Any]:
    digests = None if change is None else MessageDigests(change.action, is_stream=True)
    async for request in requests:
        yield _decoded(request, change, digests)


def _encoded(response: Message) -> bytes:
    data = response.SerializeToString()
    count_sent(len(data))
    return data


async def send_headers(context: Context, headers: list[tuple[str, str]]) -> None:
    """Sends the headers of a call's answer."""
    try:
        await context.send_initial_metadata(tuple(headers))
    except grpc.aio.InternalError:  # the client has left
        raise asyncio.CancelledError from None


async def write_message(context: Context, response: bytes) -> None:
    """Sends one message of a stream. Raises Unavailable if the client stops reading."""
    try:
        with Phase("send"):
            async with asyncio.timeout(_WRITE_TIMEOUT_S):
                await context.write(response)
    except TimeoutError:
        raise Unavailable(f"nothing was read for {_WRITE_TIMEOUT_S:g} s, stream closed") from None
    except grpc.aio.InternalError:  # the client left during the write; no failure of the node
        raise asyncio.CancelledError from None


class Requests:
    """A stream of requests whose first message can be looked at before the service reads it."""

    def __init__(self, requests: AsyncIterator[Any]) -> None:
        # Not iterated yet: gRPC warns of an iterator that a refused call never reads.
        self._requests = requests
        self._held: Any = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        held, self._held = self._held, None
        return await anext(self._requests) if held is None else held

    async def first(self, timeout_s: float | None = _HEADER_TIMEOUT_S) -> Any:
        """Returns the first message of a gRPC request stream without consuming it; None for an
        empty stream.

        Raises Unavailable if nothing comes.
        """
        try:
            async with asyncio.timeout(timeout_s):
                self._held = await anext(self, None)
        except TimeoutError:
            raise Unavailable(f"no request arrived within {timeout_s} s") from None
        return self._held


async def named_repository(request: Any) -> str:
    """Returns the repository path in a request, or the first one of a batch, for authentication by
    a login callback; empty if there is none.
    """
    if isinstance(request, Requests):
        request = getattr(await request.first(), "header", None)
    request = next(iter(getattr(request, "requests", ())), request)
    path = getattr(request, "repository", getattr(request, "path", ""))
    path = path or getattr(getattr(request, "create_target", None), "path", "")
    return path if isinstance(path, str) else ""

"""Calls any method of the API, which it finds by the request's protobuf type.

It handles what all calls share: the request id, the consistency of a read, the default timeout, and
what the session learns from an answer.
"""

import asyncio
import contextlib
import hashlib
import time
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any

from google.protobuf.message import Message

from quorepo.rpc.client import requests
from quorepo.rpc.client.asynchronous.transport import Transport
from quorepo.rpc.client.attempts import Attempts, outcome_unknown
from quorepo.rpc.client.errors import ApiError, CutStream, InvalidArgument, Unavailable
from quorepo.rpc.client.literals import Consistency
from quorepo.rpc.client.new_options import explaining_refusal
from quorepo.rpc.client.session import Session
from quorepo.rpc.common.methods import Method

_RESUME_DELAY_S = 0.2


class Calls:
    """Sends any API request to the gRPC method that its message type belongs to.

    `Client.call` and the typed methods use it. All calls raise `quorepo.errors.ApiError`.

    The caller's request is never changed: a request id that stayed in it would turn its next use
    into a retry.
    """

    def __init__(self, transport: Transport, session: Session) -> None:
        self._transport = transport
        self._session = session

    @property
    def endpoint_count(self) -> int:
        """The number of endpoints. Consecutive calls go to them in turn."""
        return self._transport.endpoint_count

    def attempts(self, request_id: str, timeout_s: float | None = None) -> Attempts:
        """Creates the retry state to pass to a unary call; without a `request_id`, the call is
        retried like a read.
        """
        return self._transport.attempts(request_id, timeout_s)

    def call(
        self,
        request: Message | Iterable[Message],
        consistency: Consistency | None,
        timeout_s: float | None,
    ) -> Any:
        """Calls the API method that takes `request`, whether it is unary or streaming."""
        method, messages = requests.checked(request)
        if timeout_s is not None and timeout_s <= 0:
            raise InvalidArgument.unsent("timeout_s has to be above 0")
        if method.endless:
            return self.follow(messages[0], timeout_s=timeout_s)
        if method.descriptor.server_streaming:
            return self.stream(*messages, consistency=consistency, timeout_s=timeout_s)
        if not method.descriptor.client_streaming:
            return self.unary(messages[0], consistency=consistency, timeout_s=timeout_s)
        first = self._prepared(method, messages[0], consistency)
        return self.upload(first, lambda: (first, *messages[1:]), timeout_s=timeout_s)

    async def unary(
        self,
        request: Message,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
        attempts: Attempts | None = None,
    ) -> Any:
        """Makes the unary call that takes `request`, with retries, and returns its response.

        `attempts` replaces the method's default retry state.
        """
        method = requests.method_of(request)
        requires_revision = requests.requires_revision(request)
        request = self._prepared(method, request, consistency)
        attempts = attempts or self._attempts(method, request, timeout_s)
        attempts.has_callers_revision = requires_revision
        with explaining_refusal(request):
            answer = await self._transport.unary(method, request, attempts)
        requests.keep_unknown_outcomes(request, answer, attempts)
        self._session.learn(method, request, answer)
        return answer

    async def upload(
        self,
        first: Message,
        messages: Callable[[], Iterable[Message]],
        *,
        whole: Message | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Makes a client-streaming call, with retries, and returns its response; `first` is the
        stream's first message, which holds the request id.
        """
        method, header = requests.method_of(first), requests.header_of(first)
        attempts = self._attempts(method, header, timeout_s)
        with explaining_refusal(header):
            answer = await self._transport.upload(method, header, messages, attempts, whole=whole)
        self._session.learn(method, header, answer)
        return answer

    async def stream(
        self,
        request: Message,
        *more: Message,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Any]:
        """Makes a server-streaming call, and yields its responses.

        `more` are further messages of the request.
        """
        method = requests.method_of(request)
        first = self._prepared(method, request, consistency)
        sent = (lambda: iter((first, *more))) if method.descriptor.client_streaming else None
        exchange = self.exchange(
            first, sent, requires_revision=requests.requires_revision(request), timeout_s=timeout_s
        )
        try:
            async with contextlib.aclosing(exchange) as answers:
                async for answer in answers:
                    yield answer
        except ApiError as error:
            if (error.reason, error.conclusion) != ("TRANSPORT", "unknown"):
                raise
            raise outcome_unknown(error, error.request_id, repeatable=method.repeatable) from error

    async def download(
        self, request: Message, what: str, consistency: Consistency | None
    ) -> AsyncGenerator[bytes]:
        """Yields the chunks of a streaming call that ends with their SHA-256.

        Raises CutStream, which names `what`, if they arrived damaged or incomplete.
        """
        digest = hashlib.sha256()
        expected_digest: bytes | None = None
        async for message in self.stream(request, consistency=consistency):
            part = message.WhichOneof("part")
            if part == "chunk":
                digest.update(message.chunk)
                yield message.chunk
            elif part == "trailer":
                expected_digest = message.trailer.sha256
        if expected_digest != digest.digest():
            raise CutStream(f"{what} arrived damaged or incomplete", reason="CUT_STREAM")

    async def exchange(
        self,
        first: Message,
        messages: Callable[[], Any] | None,
        *,
        repeatable: bool = True,
        requires_revision: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Any]:
        """Makes a streaming call and yields its responses, but sends the messages as they are,
        without filling in a request id or a consistency.
        """
        method, header = requests.method_of(first), requests.header_of(first)
        attempts = self._attempts(method, header, timeout_s)
        attempts.has_callers_revision = requires_revision
        if attempts.changes:  # the stream may break off before it reports the revision
            self._session.moved(requests.repository_of(method, header))
        with explaining_refusal(header):
            stream = self._transport.stream(
                method, header, attempts, messages=messages, repeatable=repeatable,
                timeout_s=timeout_s,
            )  # fmt: skip
            async with contextlib.aclosing(stream) as answers:
                async for answer in answers:
                    self._session.learn(method, header, answer)
                    yield answer

    async def follow(
        self, request: Message, *, timeout_s: float | None = None
    ) -> AsyncGenerator[Any]:
        """Yields the responses of a streaming call that never ends, such as a watch for events.

        After a disconnect it continues from the last `cursor`, on any node.

        Args:
            timeout_s: ends the iteration after so long; None: never.
        """
        asked = self._prepared(requests.method_of(request), request, None)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            left_s = None if deadline is None else deadline - time.monotonic()
            if left_s is not None and left_s <= 0:
                return
            try:
                stream = self.exchange(asked, None, timeout_s=left_s)
                async with contextlib.aclosing(stream) as answers:
                    async for answer in answers:
                        requests.resume_after(asked, answer)
                        yield answer
            except ApiError as error:
                if deadline is not None and error.code == "DEADLINE_EXCEEDED":
                    return
                if not asked.cursor or not _will_pass(error):
                    raise
            await asyncio.sleep(_RESUME_DELAY_S)

    def _prepared(self, method: Method, request: Message, consistency: Consistency | None) -> Any:
        """A copy with a request id and a consistency, where the request can have them."""
        copy = method.request()
        copy.CopyFrom(request)
        header = requests.header_of(copy)
        if method.changes:
            requests.set_request_ids(header)
        elif hasattr(header, "consistency") and not header.consistency.WhichOneof("level"):
            path = requests.repository_of(method, header)
            header.consistency.CopyFrom(self._session.wanted(path, consistency))
        return copy

    def _attempts(self, method: Method, header: Any, timeout_s: float | None) -> Attempts:
        return self._transport.attempts(
            requests.request_id_of(header),
            timeout_s or method.timeout_s,
            changes=method.changes and not requests.is_read_only(header),
            repeatable=method.repeatable,
        )


def _will_pass(error: ApiError) -> bool:
    """Whether the error that broke an open stream is temporary.

    A stream that cannot be reopened has already used up its attempts.
    """
    if isinstance(error, Unavailable):
        return bool(error.metadata)  # what a node said: it stops, or nothing was read for long
    return error.reason == "TRANSPORT"

"""`client.transfers`: git's own protocol through the API, for applications that speak it."""

import hashlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.errors import ApiError, CutStream, OutcomeUnknown
from quorepo.v1 import transfer_pb2 as pb

_CHUNK_BYTES = 256 * 1024


class Transfers:
    """The client's methods for fetching and pushing with git's own protocol over gRPC.

    They call TransferService. All raise `quorepo.errors.ApiError`.

    Each call is one request of git's stateless protocol, as over smart HTTP. A body is bytes, the
    path of a file, or an iterator of pieces of any size; an iterator is sent once only.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def upload_pack_refs(
        self, repository: str, *, git_protocol: str = "version=2", timeout_s: float | None = None
    ) -> bytes:
        """Returns a fetch's advertisement: the capabilities in protocol 2, the refs in 0 and 1.

        Raises:
            NotFound, InvalidArgument, Unavailable
            CutStream: it arrived damaged or incomplete.
        """
        header = pb.TransferHeader(repository=repository, advertise=True, git_protocol=git_protocol)
        return await self._refs(pb.UploadPackRequest, header, timeout_s)

    async def upload_pack(
        self,
        repository: str,
        body: bytes | os.PathLike[str] | AsyncIterator[bytes],
        *,
        git_protocol: str = "version=2",
        timeout_s: float | None = None,
    ) -> AsyncIterator[bytes]:
        """Sends one request of a fetch, and yields the response in chunks.

        What git's protocol has words for is part of the answer: a want that is not there.

        Raises:
            NotFound, InvalidArgument, LimitExceeded, Unavailable
            CutStream: it arrived damaged or incomplete: fetch again.
        """
        header = pb.TransferHeader(repository=repository, git_protocol=git_protocol)
        async for chunk in self._exchange(pb.UploadPackRequest, header, body, timeout_s):
            yield chunk

    async def receive_pack_refs(self, repository: str, *, timeout_s: float | None = None) -> bytes:
        """Returns a push's advertisement: the refs and the server's capabilities.

        Raises:
            NotFound, PermissionDenied, Unavailable
            CutStream: it arrived damaged or incomplete.
        """
        header = pb.TransferHeader(repository=repository, advertise=True)
        return await self._refs(pb.ReceivePackRequest, header, timeout_s)

    async def receive_pack(
        self,
        repository: str,
        body: bytes | os.PathLike[str] | AsyncIterator[bytes],
        *,
        timeout_s: float | None = None,
        request_id: str | None = None,
    ) -> AsyncIterator[bytes]:
        """Sends a push, and yields git's status report in chunks, if the push asked for one.

        A refused ref and a bad pack are part of the report. If a ref's outcome is unknown, it has
        no line there, and OutcomeUnknown is raised after the report.
        Nothing is pushed before the first chunk is asked for. Reads of this client are linearizable
        for the repository from then on.

        Raises:
            PermissionDenied, InvalidArgument, Unavailable: nothing was changed.
            OutcomeUnknown: the push may have been done or may be done yet; repeat it with the
                error's `request_id`.
        """
        request_id = codecs.request_uuid(request_id)
        header = pb.TransferHeader(repository=repository, request_id=request_id)
        answer = self._exchange(pb.ReceivePackRequest, header, body, timeout_s)
        try:
            async for chunk in answer:
                yield chunk
        except ApiError as error:
            if error.reason not in ("TRANSPORT", "CUT_STREAM"):
                raise
            raise _unknown(error, request_id) from error

    async def _refs(self, kind: Any, header: pb.TransferHeader, timeout_s: float | None) -> bytes:
        received = bytearray()
        async for chunk in self._exchange(kind, header, b"", timeout_s):
            received += chunk
        return bytes(received)

    async def _exchange(
        self,
        kind: Any,
        header: pb.TransferHeader,
        body: bytes | os.PathLike[str] | AsyncIterator[bytes],
        timeout_s: float | None,
    ) -> AsyncIterator[bytes]:
        """Sends a request, yields the chunks of its answer, and then checks their digest."""
        request = _Body(kind, header, body)
        digest = hashlib.sha256()
        expected_digest: bytes | None = None

        try:
            async for message in self._calls.exchange(
                kind(header=header),
                request.messages,
                repeatable=request.repeatable,
                timeout_s=timeout_s,
            ):
                if message.WhichOneof("part") == "trailer":
                    expected_digest = message.trailer.sha256
                else:
                    digest.update(message.chunk)
                    yield message.chunk
        except ApiError:
            if request.failure is not None:
                raise request.failure from None
            raise
        if request.failure is not None:
            raise request.failure
        if expected_digest != digest.digest():
            raise CutStream("the answer arrived damaged or incomplete", reason="CUT_STREAM")


class _Body:
    """A git request's body, which each attempt sends as a stream of gRPC messages."""

    def __init__(
        self,
        kind: Any,
        header: pb.TransferHeader,
        body: bytes | os.PathLike[str] | AsyncIterator[bytes],
    ) -> None:
        self._kind = kind
        self._header = header
        self._body = body
        self.repeatable = isinstance(body, bytes | os.PathLike)
        self.failure: Exception | None = None  # of the caller's own iterator or file

    async def messages(self) -> AsyncIterator[Any]:
        """Yields the request's header, chunks and digest; only the header if it asks for refs."""
        yield self._kind(header=self._header)
        if self._header.advertise:
            return
        digest = hashlib.sha256()
        try:
            async for piece in self._pieces():
                digest.update(piece)
                for start in range(0, len(piece), _CHUNK_BYTES):
                    yield self._kind(chunk=piece[start : start + _CHUNK_BYTES])
        except Exception as error:  # noqa: BLE001  raised to the caller in `_exchange`
            # Without its digest the node does not act upon the stream.
            self.failure = error
            return
        yield self._kind(sha256=digest.digest())

    async def _pieces(self) -> AsyncIterator[bytes]:
        if isinstance(self._body, bytes):
            yield self._body
        elif isinstance(self._body, os.PathLike):
            for read in _file_pieces(self._body):
                yield read
        else:
            async for piece in self._body:
                yield piece


def _file_pieces(path: os.PathLike[str]) -> Iterator[bytes]:
    with Path(path).open("rb") as file:
        while piece := file.read(_CHUNK_BYTES):
            yield piece


def _unknown(cause: ApiError, request_id: str) -> OutcomeUnknown:
    again = f"push again with request_id {request_id!r}"
    return OutcomeUnknown(
        f"{cause}; the push may have been done or may be done yet: {again}",
        reason="OUTCOME_UNKNOWN",
        code=cause.code,
        conclusion="unknown",
        metadata={**cause.metadata, "next_step": again, "request_id": request_id},
        request_id=request_id,
    )

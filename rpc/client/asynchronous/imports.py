"""`client.imports`: repositories made from a bundle or from another git server."""

import builtins
import hashlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.choices import choice
from quorepo.rpc.client.errors import ApiError, NotFound, from_reason
from quorepo.rpc.client.literals import LfsImportMode
from quorepo.rpc.client.requests import method_of
from quorepo.rpc.client.types import LongRunningOperation, Page, Revision
from quorepo.v1 import import_pb2 as pb

_CHUNK_BYTES = 256 * 1024
_BUNDLE_TIMEOUT_S = 3600.0
_WAIT_S = 20.0  # one WaitOperation; then the next one
_LFS_MODES = {
    "existing": pb.LFS_IMPORT_MODE_UNSPECIFIED,
    "try": pb.LFS_IMPORT_MODE_TRY,
    "require": pb.LFS_IMPORT_MODE_REQUIRE,
    "skip": pb.LFS_IMPORT_MODE_SKIP,
}


class Imports:
    """The client's methods for importing a repository from a bundle or another git server.

    They call ImportService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def from_bundle(
        self,
        path: str,
        bundle: bytes | os.PathLike[str],
        *,
        allow_missing_lfs: bool = False,
        timeout_s: float = _BUNDLE_TIMEOUT_S,
        request_id: str | None = None,
    ) -> Revision:
        """Creates a repository from a git bundle, given as bytes or as a file.

        Args:
            allow_missing_lfs: accepts LFS pointers, whose files follow later or are lost.

        Raises:
            AlreadyExists, InvalidArgument, LimitExceeded
            PermissionDenied: a rule refuses a ref, or LFS files are missing.
        """
        header = pb.CreateRepositoryFromBundleRequest.Header(
            request_id=codecs.request_uuid(request_id),
            path=path,
            allow_missing_lfs=allow_missing_lfs,
        )
        answer = await self._calls.upload(
            pb.CreateRepositoryFromBundleRequest(header=header),
            lambda: _messages(header, bundle),
            timeout_s=timeout_s,
        )
        return codecs.revision(answer.revision)

    async def start(
        self,
        path: str,
        url: str,
        *,
        authorization: str = "",
        lfs: LfsImportMode = "existing",
        request_id: str | None = None,
    ) -> LongRunningOperation:
        """Starts to import a repository from another git server; follow it with `wait` or `get`.

        Args:
            url: https://…, without user, password and query.
            authorization: value of the Authorization header for it.
            lfs: the LFS files without which the import fails: those that the source has
                ("existing"), all ("require") or none ("try"). The operation's `lfs.warning` names
                the missing ones. "skip" fetches no files.

        Raises:
            AlreadyExists, InvalidArgument, SourceNotAllowed
        """
        request = pb.ImportRepositoryRequest(
            request_id=codecs.request_uuid(request_id),
            path=path,
            url=url,
            authorization=authorization,
            lfs=choice("lfs", _LFS_MODES, lfs),
        )
        answer: pb.ImportRepositoryResponse = await self._calls.unary(request)
        return codecs.long_running_operation(answer.operation)

    async def get(self, name: str) -> LongRunningOperation:
        """Returns a background import's progress.

        Asks the endpoints until one knows the operation.

        Raises:
            NotFound: no endpoint knows it; nothing was made so far.
        """
        answer = await self._ask(pb.GetOperationRequest(name=name))
        return codecs.long_running_operation(answer.operation)

    async def wait(self, name: str) -> LongRunningOperation:
        """Waits until an import has created its repository, and returns the operation.

        If an error's `conclusion` is "unknown", repeat `start` with the same request id.

        Raises:
            ApiError: the import's own error, such as SourceFailed; "REJECTED" if it was cancelled.
            NotFound: the node that ran it has restarted, or does not answer.
        """
        request = pb.WaitOperationRequest(name=name, timeout_s=_WAIT_S)
        while True:
            try:
                answer = await self._ask(request)
            except ApiError as error:
                error.conclusion = "unknown"  # the import continues without us
                raise

            operation = codecs.long_running_operation(answer.operation)
            if operation.state == "done":
                return operation
            if operation.state != "running":
                raise _error_of(operation)

    async def list(self) -> builtins.list[LongRunningOperation]:
        """Lists the background imports of one node: the next endpoint in the round robin."""
        return [operation async for page in self.pages() for operation in page.items]

    async def pages(
        self, token: str | None = None, *, page_size: int = 1000
    ) -> AsyncIterator[Page[LongRunningOperation]]:
        """Yields pages of a node's background imports.

        Give the client one endpoint: each page asks the next.
        """
        request = pb.ListOperationsRequest(page_size=page_size, page_token=token or "")
        while True:
            answer: pb.ListOperationsResponse = await self._calls.unary(request)
            operations = tuple(map(codecs.long_running_operation, answer.operations))
            yield Page(operations, answer.next_page_token)
            if not answer.next_page_token:
                return
            request.page_token = answer.next_page_token

    async def cancel(self, name: str) -> LongRunningOperation:
        """Cancels a background import, unless it is being committed, and returns its state.

        Raises:
            NotFound
        """
        answer = await self._ask(pb.CancelOperationRequest(name=name))
        return codecs.long_running_operation(answer.operation)

    async def _ask(self, request: Message) -> Any:
        """Asks the endpoints in turn until one knows the operation, since only one node does."""
        for left in range(self._calls.endpoint_count - 1, -1, -1):
            try:
                attempts = self._calls.attempts("", method_of(request).timeout_s)
                return await self._calls.unary(request, attempts=attempts)
            except NotFound:
                if not left:
                    raise
        raise AssertionError("a client has at least one endpoint")


def _error_of(operation: LongRunningOperation) -> ApiError:
    """Returns the error of an import that has ended without being done."""
    if operation.state == "cancelled":
        reason, message = "REJECTED", f"the import of {operation.path!r} was cancelled"
    else:
        reason = operation.error_reason or "OUTCOME_UNKNOWN"
        message = operation.error_message or f"the import's state is {operation.state}"
    return from_reason(reason, message, operation.request_id)


def _messages(
    header: pb.CreateRepositoryFromBundleRequest.Header, bundle: bytes | os.PathLike[str]
) -> Iterator[Message]:
    """Yields the messages of one upload attempt: the header, the bundle's chunks, its SHA-256."""
    kind = pb.CreateRepositoryFromBundleRequest
    digest = hashlib.sha256()
    yield kind(header=header)
    for piece in _pieces(bundle):
        digest.update(piece)
        yield kind(chunk=piece)
    yield kind(sha256=digest.digest())


def _pieces(bundle: bytes | os.PathLike[str]) -> Iterator[bytes]:
    if isinstance(bundle, bytes):
        for start in range(0, len(bundle), _CHUNK_BYTES):
            yield bundle[start : start + _CHUNK_BYTES]
        return
    with Path(bundle).open("rb") as file:
        while piece := file.read(_CHUNK_BYTES):
            yield piece

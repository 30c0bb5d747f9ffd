"""`client.lfs`: a repository's files and locks of Git LFS."""

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.lfs_types import LfsFile, LfsLock
from quorepo.rpc.client.literals import Consistency
from quorepo.v1 import lfs_pb2 as pb

_CHUNK_BYTES = 256 * 1024


class Lfs:
    """The client's methods for Git LFS files and locks.

    They call LfsService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def files(
        self, repository: str, *, page_size: int = 1000, consistency: Consistency | None = None
    ) -> Listing[LfsFile]:
        """Lists the LFS files that a repository stores, sorted by id."""
        call = PagedCall(
            self._calls,
            pb.ListLfsFilesResponse,
            lambda: pb.ListLfsFilesRequest(repository=repository, page_size=page_size),
            lambda answer: (from_message(LfsFile, row) for row in answer.files),
            consistency,
        )
        return Listing(call)

    async def upload(
        self,
        repository: str,
        file: str | os.PathLike[str],
        *,
        oid_sha256: str,
        timeout_s: float | None = None,
    ) -> None:
        """Uploads an LFS file, whose content must have this SHA-256, in hex. A retry is harmless.

        Raises:
            InvalidArgument: the content has another SHA-256; nothing was stored.
            OSError: the file cannot be read.
        """
        first = pb.UploadLfsFileRequest()
        first.header.repository, first.header.oid_sha256 = repository, oid_sha256
        first.header.size = os.stat(file).st_size

        def messages() -> Iterator[pb.UploadLfsFileRequest]:
            yield first
            digest = hashlib.sha256()
            with Path(file).open("rb") as content:
                while chunk := content.read(_CHUNK_BYTES):
                    digest.update(chunk)
                    yield pb.UploadLfsFileRequest(chunk=chunk)
            yield pb.UploadLfsFileRequest(sha256=digest.digest())

        await self._calls.upload(first, messages, timeout_s=timeout_s)

    def locks(
        self, repository: str, *, page_size: int = 1000, consistency: Consistency | None = None
    ) -> Listing[LfsLock]:
        """Lists a repository's LFS locks, sorted by path."""
        call = PagedCall(
            self._calls,
            pb.ListLfsLocksResponse,
            lambda: pb.ListLfsLocksRequest(repository=repository, page_size=page_size),
            lambda answer: (from_message(LfsLock, row) for row in answer.locks),
            consistency,
        )
        return Listing(call)

    async def unlock(
        self, repository: str, path: str, *, force: bool = False, request_id: str | None = None
    ) -> LfsLock:
        """Removes the caller's lock on a file. With `force` an admin removes any user's lock."""
        request = pb.DeleteLfsLockRequest(
            request_id=codecs.request_uuid(request_id),
            repository=repository,
            file_path=path,
            force=force,
        )
        answer: pb.DeleteLfsLockResponse = await self._calls.unary(request)
        return from_message(LfsLock, answer.lock)

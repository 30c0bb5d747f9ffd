"""`client.lfs`: a repository's files of Git LFS."""

from __future__ import annotations

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import taken
from quorepo.rpc.client.lfs_types import LfsFile
from quorepo.rpc.client.literals import Consistency
from quorepo.v1 import lfs_pb2 as pb


class Lfs:
    """Calls of LfsService. All raise `quorepo.errors.ApiError`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def files(
        self, repository: str, *, page_size: int = 1000, consistency: Consistency | None = None
    ) -> Listing[LfsFile]:
        """The files that a repository stores, in the order of their ids; page by page."""
        call = PagedCall(
            self._calls,
            pb.ListLfsFilesResponse,
            lambda: pb.ListLfsFilesRequest(repository=repository, page_size=page_size),
            lambda answer: (taken(LfsFile, row) for row in answer.files),
            consistency,
        )
        return Listing(call)

"""LfsService of quorepo.v1: a repository's files of Git LFS."""

from __future__ import annotations

import dataclasses

from quorepo.cluster.state.lfs_lookups import lfs_files_page
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.conversions import PageKey, page_size, revision_message, timestamp
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.grpc.views import Views
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.storage.errors import PermissionDenied
from quorepo.v1 import lfs_pb2, lfs_pb2_grpc

_PAGE_SIZE = 100


@dataclasses.dataclass(eq=False, repr=False)
class LfsService(lfs_pb2_grpc.LfsServiceServicer):
    """See protos/quorepo/v1/lfs.proto."""

    guard: Guard
    reads: Reads
    views: Views
    api: ApiSection

    async def ListLfsFiles(
        self, request: lfs_pb2.ListLfsFilesRequest, context: Context
    ) -> lfs_pb2.ListLfsFilesResponse:
        """An upload makes no revision, so each page is as fresh as the request asks."""
        await self.guard.authorize("read", request.repository)
        key = PageKey("lfs files", request.repository)
        after = key.key(request.page_token)
        size = page_size(request.page_size, _PAGE_SIZE, self.api.page_size_max)
        view = await self.views.open(context, request.repository, request.consistency)
        if view.hides_refs:  # an id opens its file, also one that only a hidden ref reaches
            raise PermissionDenied(
                "with git.hidden_refs, only an admin of / may list all LFS files",
                next_step="list the files of a commit: `git lfs ls-files`, or ListBlobs",
            )
        rows = await self.reads.in_group(
            view.group, lambda state: lfs_files_page(state, view.repository_id, after, size + 1)
        )
        return lfs_pb2.ListLfsFilesResponse(
            files=[
                lfs_pb2.LfsFile(
                    oid_sha256=row.oid.hex(), size=row.size, upload_time=timestamp(row.arrived_ms)
                )
                for row in rows[:size]
            ],
            next_page_token=key.token(rows[size - 1].oid) if len(rows) > size else "",
            revision=revision_message(view),
        )

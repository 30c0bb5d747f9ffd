"""LfsService of quorepo.v1: a repository's files and locks of Git LFS."""

import dataclasses
from collections.abc import AsyncIterator

from quorepo.cluster.state.machine.lookups.lfs import lfs_files_page
from quorepo.cluster.state.machine.lookups.locks import LockRow, locks_from
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.open_past import SINCE_CREATION_MS
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.byte_streams import ByteRequest
from quorepo.rpc.edge.grpc.services.common.conversions import (
    PageKey,
    page_size,
    revision_message,
    timestamp,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import count_that_fit
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.lfs.locks import LfsLocks
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import parse_request_id
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import PermissionDenied
from quorepo.storage.limits import StorageLimits
from quorepo.storage.names import normalize_path
from quorepo.v1 import lfs_pb2, lfs_pb2_grpc

_PAGE_SIZE = 100


@dataclasses.dataclass(eq=False, repr=False)
class LfsService(lfs_pb2_grpc.LfsServiceServicer):
    """Serves the API's calls for Git LFS files and locks. See protos/quorepo/v1/lfs.proto."""

    guard: Guard
    lfs_files: LfsFiles
    lfs_locks: LfsLocks
    states: States
    views: Views
    metrics: EdgeMetrics
    api: ApiSection
    limits: StorageLimits

    async def ListLfsFiles(
        self, request: lfs_pb2.ListLfsFilesRequest, context: Context
    ) -> lfs_pb2.ListLfsFilesResponse:
        """Returns a page of a repository's LFS files. Uploads make no revision, so each page is as
        fresh as asked.
        """
        await self.guard.authorize("read", normalize_path(request.repository))  # no past
        key = PageKey("lfs files", request.repository)
        after = key.key(request.page_token)
        size = page_size(request.page_size, _PAGE_SIZE, self.api.page_size_max)
        view = await self.views.open(context, request.repository, request.consistency)
        # An id confirms guessed content, also of a file that only a hidden or a former ref reaches.
        if view.hides_refs or view.since_ms > SINCE_CREATION_MS:
            raise PermissionDenied(
                "with git.hidden_refs, only an admin of / may list all LFS files"
                if view.hides_refs
                else "the list of all LFS files includes past files, which this user may not read",
                next_step="list the files of a commit: `git lfs ls-files`, or ListBlobs",
            )
        # A fork also has the files that its source deleted or overwrote before the fork.
        hides = view.row.forked_from and not self.guard.may(caller(), "admin")
        since_ms = view.row.created_ms + 1 if hides else 0
        rows = await self.states.in_group(
            view.group, lambda db: lfs_files_page(db, view.repository_id, after, size + 1, since_ms)
        )
        files = [
            lfs_pb2.LfsFile(
                oid_sha256=row.oid.hex(), size=row.size, upload_time=timestamp(row.arrived_ms)
            )
            for row in rows[:size]
        ]
        size = count_that_fit(files)
        return lfs_pb2.ListLfsFilesResponse(
            files=files[:size],
            next_page_token=key.token(rows[size - 1].oid) if len(rows) > size else "",
            revision=revision_message(view),
        )

    async def UploadLfsFile(
        self, requests: AsyncIterator[lfs_pb2.UploadLfsFileRequest], context: Context
    ) -> lfs_pb2.UploadLfsFileResponse:
        """Receives and stores an LFS file, as an upload over HTTP does."""
        request = ByteRequest(requests, "UploadLfsFile")
        header = await request.header()
        path = normalize_path(header.repository)
        await self.guard.authorize("write", path)
        file = LfsFile.checked(header.oid_sha256, header.size)
        received = self.metrics.bytes_received.labels("lfs").inc
        incoming = Incoming(request.chunks(), self.limits.request_idle_s, received)
        incoming.expect(self.limits.request_bytes_per_s_min)
        await self.lfs_files.receive(path, file, incoming)
        return lfs_pb2.UploadLfsFileResponse()

    async def ListLfsLocks(
        self, request: lfs_pb2.ListLfsLocksRequest, context: Context
    ) -> lfs_pb2.ListLfsLocksResponse:
        """Returns a page of a repository's LFS locks. Locks make no revision, so each page is as
        fresh as asked.
        """
        await self.guard.authorize("read", normalize_path(request.repository))  # no past
        key = PageKey("lfs locks", request.repository)
        first = key.key(request.page_token).decode(errors="replace")
        size = page_size(request.page_size, _PAGE_SIZE, self.api.page_size_max)
        view = await self.views.open(context, request.repository, request.consistency)
        rows = await self.states.in_group(
            view.group, lambda state: locks_from(state, view.repository_id, first, size + 1)
        )
        locks = list(map(_lock_message, rows[:size]))
        size = count_that_fit(locks)
        return lfs_pb2.ListLfsLocksResponse(
            locks=locks[:size],
            next_page_token=key.token(rows[size].path.encode()) if len(rows) > size else "",
            revision=revision_message(view),
        )

    async def DeleteLfsLock(
        self, request: lfs_pb2.DeleteLfsLockRequest, context: Context
    ) -> lfs_pb2.DeleteLfsLockResponse:
        """Removes a lock. `LfsLocks.unlock` checks the caller's rights."""
        lock = await self.lfs_locks.unlock(
            normalize_path(request.repository),
            path=request.file_path,
            force=request.force,
            request_id=parse_request_id(request.request_id).bytes,
        )
        return lfs_pb2.DeleteLfsLockResponse(lock=_lock_message(lock))


def _lock_message(lock: LockRow) -> lfs_pb2.LfsLock:
    return lfs_pb2.LfsLock(
        id=lock.lock_id, path=lock.path, owner=lock.owner, lock_time=timestamp(lock.locked_ms)
    )

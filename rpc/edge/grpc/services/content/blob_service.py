"""BlobService of quorepo.v1: reads blobs by object id or path: whole, streamed or in batches."""

import contextlib
import dataclasses
import hashlib
from collections.abc import AsyncIterator
from typing import Any

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey, page_size, revision_message
from quorepo.rpc.edge.grpc.services.common.message_groups import INLINE_BYTES_MAX, Group
from quorepo.rpc.edge.grpc.services.common.read_messages import (
    decoded_page,
    encoded_page,
    read_timeout_s,
    tree_start,
    truncate_to_fit,
)
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.archives import download_lfs_files
from quorepo.rpc.edge.reads.blob_chunks import BlobChunks
from quorepo.rpc.edge.reads.history import HistoryReads, tree_of
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, LimitExceeded, NotFound
from quorepo.storage.history import queries
from quorepo.storage.history.archives.archive_lfs import damaged_lfs_file
from quorepo.storage.history.history_source import History
from quorepo.storage.history.queries import Page
from quorepo.storage.lfs_pointer import POINTER_BYTES, parse_pointer
from quorepo.storage.packs.packfile import BLOB
from quorepo.v1 import blob_pb2, blob_pb2_grpc

_BATCH_BYTES = 512 * 1024  # content read at a time, a larger blob alone
_BATCH_ITEMS = 64
_PAGE_SIZE = 100

_Item = blob_pb2.BatchGetBlobsRequest.Item
_Response = blob_pb2.BatchGetBlobsResponse


@dataclasses.dataclass(eq=False, repr=False)
class BlobService(blob_pb2_grpc.BlobServiceServicer):
    """Serves the calls that read and list blobs. See protos/quorepo/v1/blob.proto."""

    blob_chunks: BlobChunks
    guard: Guard
    history: HistoryReads
    lfs_files: LfsFiles
    reads: Reads
    views: Views
    api: ApiSection

    def __post_init__(self) -> None:
        self._states = self.reads.states

    async def GetBlob(
        self, request: blob_pb2.GetBlobRequest, context: Context
    ) -> blob_pb2.GetBlobResponse:
        """Returns a blob of at most api.unary_bytes_max in one message."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)
        oid = objects.parse_oid(view, request.oid, "oid")

        at_most = self.api.unary_bytes_max

        def read(history: History) -> blob_pb2.GetBlobResponse:
            size = objects.blob_size(history, view, oid)
            if size > at_most:
                raise LimitExceeded(
                    f"blob {oid.hex()} has {size} bytes, api.unary_bytes_max is {at_most}",
                    limit="api.unary_bytes_max",
                    next_step="use ReadBlob",
                )
            return blob_pb2.GetBlobResponse(
                oid=oid.hex(),
                size=size,
                data=objects.read_blob(view, oid),
                revision=revision_message(view),
            )

        return await self.history.read(view, read)

    async def ReadBlob(
        self, request: blob_pb2.ReadBlobRequest, context: Context
    ) -> AsyncIterator[blob_pb2.ReadBlobResponse]:
        """Streams a blob in chunks. It waits for a slow client."""
        await self.guard.authorize("read", request.repository)
        view = await self.views.open(context, request.repository, request.consistency)
        oid = objects.parse_oid(view, request.oid, "oid")
        size = await self.history.read(view, lambda history: objects.blob_size(history, view, oid))
        pointer = None
        if request.lfs and size in POINTER_BYTES:
            blob = await self._states.in_thread(lambda: objects.read_blob(view, oid))
            pointer = parse_pointer(blob)
        digest = hashlib.sha256()
        chunks: AsyncIterator[bytes]
        async with contextlib.AsyncExitStack() as stack:
            if pointer is None:
                chunks = self.blob_chunks.of(view, oid, size)
            elif pointer.size:
                await download_lfs_files(self.reads, view, {pointer.oid: pointer.size})
                file = await stack.enter_async_context(self.lfs_files.open_in(view, pointer.oid))
                size, chunks = file.size, file.pieces()
            else:  # git-lfs uploads no empty file
                size, chunks = 0, self.blob_chunks.of(view, oid, 0)
            yield blob_pb2.ReadBlobResponse(
                header=blob_pb2.ReadBlobResponse.Header(
                    oid=oid.hex(), size=size, revision=revision_message(view)
                )
            )
            async for chunk in chunks:
                digest.update(chunk)
                yield blob_pb2.ReadBlobResponse(chunk=chunk)
        if pointer and pointer.size and digest.digest() != pointer.oid:
            raise damaged_lfs_file(self._states.layout(view.group), pointer.oid)
        yield blob_pb2.ReadBlobResponse(
            trailer=blob_pb2.ReadBlobResponse.Trailer(sha256=digest.digest())
        )

    async def BatchGetBlobs(
        self, request: blob_pb2.BatchGetBlobsRequest, context: Context
    ) -> AsyncIterator[blob_pb2.BatchGetBlobsResponse]:
        """Streams blobs, up to api.batch_bytes_max in all. Small ones are read in groups."""
        await self.guard.authorize("read", request.repository)
        self._check_items(request)

        view = await self.views.open(context, request.repository, request.consistency)
        batch = await self.history.read(view, lambda history: _Batch(history, view, request))
        yield _Response(
            header=_Response.Header(items=len(request.items), revision=revision_message(view))
        )

        digest = hashlib.sha256()
        bytes_max = self.api.batch_bytes_max
        total_bytes = 0
        group: Group[_Response.Blob] = Group()
        while batch.position < len(request.items):
            for blob in await self._states.in_thread(batch.next_blobs):
                has_content = not (blob.missing or blob.content_left_out)
                if has_content:
                    total_bytes += blob.size
                if total_bytes > bytes_max:
                    raise LimitExceeded(
                        f"the blobs exceed api.batch_bytes_max ({bytes_max}) together",
                        limit="api.batch_bytes_max",
                        next_step="split it into several requests, or set blob_bytes_max",
                    )

                digest.update(blob.data)
                has_chunks = has_content and len(blob.data) < blob.size
                if request.grouped and not has_chunks:
                    is_full = group.add(blob)
                    if is_full:
                        yield _group(group)
                    continue

                # The collected blobs go first, to keep the order of the request.
                if group:
                    yield _group(group)
                yield _Response(blob=blob)
                if has_chunks:
                    oid = bytes.fromhex(blob.oid)
                    async for chunk in self.blob_chunks.of(view, oid, blob.size):
                        digest.update(chunk)
                        yield _Response(chunk=chunk)

        if group:
            yield _group(group)
        yield _Response(trailer=_Response.Trailer(sha256=digest.digest()))

    def _check_items(self, request: blob_pb2.BatchGetBlobsRequest) -> None:
        api = self.api
        if len(request.items) > api.batch_objects_max:
            raise LimitExceeded(
                f"{len(request.items)} items, api.batch_objects_max is {api.batch_objects_max}",
                limit="api.batch_objects_max",
                next_step="split it into several requests",
            )

        for item in request.items:
            if bool(item.oid) == bool(item.path):
                raise InvalidArgument("each item needs an oid or a path, and not both")

    async def ListBlobs(
        self, request: blob_pb2.ListBlobsRequest, context: Context
    ) -> blob_pb2.ListBlobsResponse:
        """Returns a page of the files in a commit's tree, with their sizes."""
        await self.guard.authorize("read", request.repository)
        folder = objects.normal_path(request.path)
        flags = str(request.lfs_pointers_only)
        key = PageKey("blobs", request.repository, request.commit, folder, flags)
        token = decoded_page(key, request.page_token, ("tree", "after", "commit"))
        size = page_size(request.page_size, _PAGE_SIZE, self.api.page_size_max)
        view = await self.views.open_page(context, request.repository, request.consistency, token)
        start: dict[str, Any] = {}

        def prepare(history: History) -> queries.Blobs:
            start.update(tree_start(history, view, request.commit, folder, token))
            return queries.Blobs(
                tree=bytes.fromhex(start["tree"]),
                folder=folder,
                after=bytes.fromhex(start["after"]),
                limit=size,
                lfs_only=request.lfs_pointers_only,
            )

        def finish(history: History, found: Page[queries.SizedBlob]) -> blob_pb2.ListBlobsResponse:
            made = blob_pb2.ListBlobsResponse(
                tree_oid=start["tree"], revision=revision_message(view)
            )
            for blob in found.items:
                _fill_blob_info(made.blobs.add(), blob)
            count = truncate_to_fit(made.blobs, sum(len(blob.entry.path) for blob in found.items))
            if found.more or count < len(found.items):
                following = {**start, "after": found.items[count - 1].entry.path.hex()}
                made.next_page_token = encoded_page(key, following, view)
            return made

        timeout_s = read_timeout_s(self.api, context)
        return await self.history.ask(view, queries.Blobs, prepare, finish, timeout_s)


class _Batch:
    """The blobs of a request, read group by group in a reader thread."""

    def __init__(
        self, history: History, view: RepositoryView, request: blob_pb2.BatchGetBlobsRequest
    ) -> None:
        self.position = 0
        self._view = view
        self._history = history
        self._items = request.items
        self._bytes_max = request.blob_bytes_max if request.HasField("blob_bytes_max") else None
        self._root = b""
        if any(item.path for item in request.items):
            self._root = tree_of(history, view, request.commit, b"")[1]
            history.expect([item.path for item in request.items])
        self._oids = {
            index: objects.parse_oid(view, item.oid, f"items[{index}].oid")
            for index, item in enumerate(request.items)
            if item.oid
        }
        self._nameable = history.readable_ids(self._oids.values())

    def next_blobs(self) -> list[_Response.Blob]:
        """Reads the next batch of blobs; small ones come with their content."""
        found: list[_Response.Blob] = []
        left = _BATCH_BYTES
        for index in range(self.position, min(len(self._items), self.position + _BATCH_ITEMS)):
            found.append(self._blob(index, self._items[index]))
            left -= len(found[-1].data)
            if left <= 0:
                break
        self.position += len(found)  # only now: a load makes this method begin again
        return found

    def _blob(self, index: int, item: _Item) -> _Response.Blob:
        blob = _Response.Blob(index=index, path=item.path)
        try:
            if item.path:
                oid = objects.entry_at(self._history, self._root, item.path).oid
            else:
                oid = self._oids[index]
        except NotFound:
            blob.missing = True
            return blob
        packs = self._view.packs
        located = packs.locate(oid) if item.path or oid in self._nameable else None
        if located is None or packs.type_at(*located) != BLOB:
            blob.missing = True
            return blob
        blob.oid = oid.hex()
        blob.size = packs.object_size(oid)
        if self._bytes_max is not None and blob.size > self._bytes_max:
            blob.content_left_out = True
        elif blob.size <= INLINE_BYTES_MAX:
            blob.data = objects.read_blob(self._view, oid)
        return blob


def _group(group: Group[_Response.Blob]) -> _Response:
    return _Response(group=_Response.BlobGroup(blobs=group.take()))


def _fill_blob_info(info: blob_pb2.BlobInfo, blob: queries.SizedBlob) -> None:
    info.path, info.mode, oid = blob.entry
    info.oid = oid.hex()
    info.size = blob.size
    if blob.pointer:
        info.lfs_pointer.oid_sha256 = blob.pointer.oid.hex()
        info.lfs_pointer.size = blob.pointer.size

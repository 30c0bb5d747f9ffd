"""RepositoryService's calls that stream a repository's content as one file."""

import contextlib
import dataclasses
import hashlib
from collections.abc import AsyncIterator

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.services.common.conversions import (
    revision_message,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import check_count, read_timeout_s
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.archives import Archive, lfs_contents
from quorepo.rpc.edge.reads.history import HistoryReads, head_of, resolve_commit
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
)
from quorepo.storage.history import streams
from quorepo.storage.history.history_source import History
from quorepo.storage.history.revisions import shown
from quorepo.storage.moments import normalize_address
from quorepo.v1 import repository_pb2

_PREFIX_BYTES_MAX = 1024
_FORMATS = {
    repository_pb2.ARCHIVE_FORMAT_UNSPECIFIED: "tar",
    repository_pb2.ARCHIVE_FORMAT_TAR: "tar",
    repository_pb2.ARCHIVE_FORMAT_TAR_GZ: "tar.gz",
    repository_pb2.ARCHIVE_FORMAT_ZIP: "zip",
}


@dataclasses.dataclass(eq=False, repr=False)
class DownloadCalls:
    """Streams archives and bundles."""

    guard: Guard
    history: HistoryReads
    reads: Reads
    views: Views
    api: ApiSection

    async def GetArchive(
        self, request: repository_pb2.GetArchiveRequest, context: Context
    ) -> AsyncIterator[repository_pb2.GetArchiveResponse]:
        """Streams a tar or zip archive of a commit's files, like `git archive`."""
        await self.guard.authorize("read", request.path)
        kind = _FORMATS.get(request.format)
        if kind is None:
            raise InvalidArgument(f"format {request.format} is unknown")
        _check_prefix(request.prefix)
        folder = objects.normal_path(request.folder)
        await self.reads.sources.refresh_revision(normalize_address(request.path), request.commit)
        view = await self.views.open(context, request.path, request.consistency)
        api = self.api

        def prepare(history: History) -> streams.Archive:
            asked = Archive(request.commit, folder, kind, request.prefix)
            return asked.stream(history, view, api.archive_bytes_max)

        stream = await self.history.read(view, prepare)
        if request.lfs:
            timeout_s = read_timeout_s(api, context)
            stream.lfs = await lfs_contents(self.history, self.reads, view, stream.tree, timeout_s)
        yield repository_pb2.GetArchiveResponse(
            header=repository_pb2.GetArchiveResponse.Header(
                commit_oid=stream.comment,
                tree_oid=stream.tree.hex(),
                revision=revision_message(view),
            )
        )
        digest, size = hashlib.sha256(), 0
        parts = self.history.stream(
            view, streams.Archive, lambda _: stream, read_timeout_s(self.api, context)
        )
        async with contextlib.aclosing(parts):
            async for part in parts:
                assert isinstance(part, bytes)
                digest.update(part)
                size += len(part)
                yield repository_pb2.GetArchiveResponse(chunk=part)
        yield repository_pb2.GetArchiveResponse(
            trailer=repository_pb2.GetArchiveResponse.Trailer(sha256=digest.digest(), size=size)
        )

    async def CreateBundle(
        self, request: repository_pb2.CreateBundleRequest, context: Context
    ) -> AsyncIterator[repository_pb2.CreateBundleResponse]:
        """Streams a Git bundle of some refs and their history."""
        await self.guard.authorize("read", request.path)
        api = self.api
        check_count(api, len(request.exclusions), "exclusions")
        view = await self.views.open(context, request.path, request.consistency)

        def prepare(history: History) -> streams.Bundle:
            view.charge_all_refs()
            refs = dict(view.refs)
            head = head_of(view)
            if head is not None:
                refs = {b"HEAD": head, **refs}
            names = list(dict.fromkeys(request.refs)) or list(refs)
            for name in names:
                if name not in refs:
                    raise NotFound(
                        f"ref {shown(name)} of {view.path!r} does not exist", missing="ref"
                    )
            exclusions = [resolve_commit(history, view, name) for name in request.exclusions]
            return streams.Bundle(
                refs=[(name, refs[name]) for name in names],
                exclusions=exclusions,
                bundle_bytes_max=api.bundle_bytes_max,
            )

        stream = await self.history.read(view, prepare)
        yield repository_pb2.CreateBundleResponse(
            header=repository_pb2.CreateBundleResponse.Header(
                refs=len(stream.refs), revision=revision_message(view)
            )
        )
        digest, size = hashlib.sha256(), 0
        parts = self.history.stream(
            view, streams.Bundle, lambda _: stream, read_timeout_s(self.api, context)
        )
        async with contextlib.aclosing(parts):
            async for part in parts:
                assert isinstance(part, bytes)
                digest.update(part)
                size += len(part)
                yield repository_pb2.CreateBundleResponse(chunk=part)
        yield repository_pb2.CreateBundleResponse(
            trailer=repository_pb2.CreateBundleResponse.Trailer(sha256=digest.digest(), size=size)
        )


def _check_prefix(prefix: bytes) -> None:
    """Raises InvalidArgument for a prefix that is too long or could escape on unpacking."""
    parts = prefix.removesuffix(b"/").split(b"/")
    if len(prefix) > _PREFIX_BYTES_MAX or b"\0" in prefix:
        raise InvalidArgument(f"prefix must have at most {_PREFIX_BYTES_MAX} bytes and no zero")
    if prefix and any(part in (b"", b".", b"..") for part in parts):
        raise InvalidArgument(
            f"prefix {shown(prefix)} must be relative, without empty, '.' or '..' parts"
        )

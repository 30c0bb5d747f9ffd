"""ImportService of quorepo.v1: repositories made from a bundle or from another server.

An operation is known to the node that runs it; the others pass requests about it on to that node.
"""

import re
from collections.abc import AsyncIterator
from typing import Any, cast

from google.protobuf.message import Message

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.rpc.config.sections import NodeSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.common.byte_streams import ByteRequest
from quorepo.rpc.edge.grpc.services.common.conversions import (
    PageKey,
    page_size,
    revision_of,
    timestamp,
)
from quorepo.rpc.edge.grpc.services.common.folder_targets import FolderTargets
from quorepo.rpc.edge.members.peer_channels import PeerChannels, was_forwarded
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Origin, Origins
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.request.uploads import Incoming, Upload
from quorepo.rpc.edge.writes.new_repositories import Content, CreatedRepository, NewRepositories
from quorepo.rpc.features.imports.fetching import Source
from quorepo.rpc.features.imports.lfs_import import LfsMode
from quorepo.rpc.features.imports.running import Imports, Operation
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.bundle_header import BundleHeaderParser
from quorepo.storage.limits import StorageLimits
from quorepo.storage.names import normalize_path, slash_warnings
from quorepo.v1 import common_pb2, import_pb2, import_pb2_grpc

PB = import_pb2
_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000
_WAIT_S_MAX = 600.0
_PACK_HEADER_BYTES = 12
_MESSAGE_CHARACTERS_MAX = 1000
_ASK_S = 5.0  # for another node to say what it knows
_NAME_IN_URL = re.compile(r"https?://[^?#]*/([\w-]{1,60})(?:\.git)?/?")
_OfOperation = PB.GetOperationRequest | PB.WaitOperationRequest | PB.CancelOperationRequest
_LFS_MODES: dict[int, LfsMode] = {
    PB.LFS_IMPORT_MODE_UNSPECIFIED: "existing",
    PB.LFS_IMPORT_MODE_TRY: "try",
    PB.LFS_IMPORT_MODE_REQUIRE: "require",
    PB.LFS_IMPORT_MODE_SKIP: "skip",
}
_STATES = {
    "running": PB.LongRunningOperation.STATE_RUNNING,
    "done": PB.LongRunningOperation.STATE_DONE,
    "failed": PB.LongRunningOperation.STATE_FAILED,
    "cancelled": PB.LongRunningOperation.STATE_CANCELLED,
}


class ImportService(import_pb2_grpc.ImportServiceServicer):
    """Creates repositories from bundles or other servers. See protos/quorepo/v1/import.proto."""

    def __init__(
        self,
        disk: DiskReserve,
        folder_targets: FolderTargets,
        guard: Guard,
        imports: Imports,
        new_repositories: NewRepositories,
        peers: PeerChannels,
        states: States,
        origins: Origins,
        metrics: EdgeMetrics,
        limits: StorageLimits,
        node: NodeSection,
    ) -> None:
        self._disk = disk
        self._folder_targets = folder_targets
        self._guard = guard
        self._imports = imports
        self._peers = peers
        self._states = states
        self._origins = origins
        self._metrics = metrics
        self._limits = limits
        self._node = node
        self._new = new_repositories
        self._directory = states.reader(GROUP_DIRECTORY)

    async def CreateRepositoryFromBundle(
        self, requests: AsyncIterator[PB.CreateRepositoryFromBundleRequest], context: Context
    ) -> PB.CreateRepositoryFromBundleResponse:
        """Imports a bundle. Idempotent by request id; continues without its client once
        proposed."""
        request = ByteRequest(requests, "CreateRepositoryFromBundle")
        header = await request.header()
        path = await self._authorized_target(header.path)
        origin = self._origins.of(header)
        with self._new.recording_outcome("bundle", path) as log_fields:
            made = await self._new.created_earlier(path, origin)
            on_bytes = self._metrics.bytes_received.labels("bundle").inc
            incoming = Incoming(request.chunks(), self._limits.request_idle_s, on_bytes)
            if made is not None:  # only its last message tells a retry from another bundle
                await incoming.discard(self._limits.push_bytes_max)
                made = await self._new.created_earlier(path, origin) or made
            else:
                self._new.check_space()
                refuses = not header.allow_missing_lfs
                made = await self._from_bundle(path, origin, incoming, refuses_pointers=refuses)
                log_fields["bytes"] = incoming.received_bytes
        return PB.CreateRepositoryFromBundleResponse(
            path=made.path, revision=revision_of(made.revision)
        )

    async def _authorized_target(self, target: str, name: str = "") -> str:
        """Returns the new repository's normalized path. `name` is its name at the source."""
        path = normalize_path(target)
        await self._folder_targets.check(caller(), target, name)
        await self._guard.authorize("create", path)

        if ctx := current_request():
            for warning in slash_warnings(target):
                ctx.warn(warning)
        return path

    async def _from_bundle(
        self, path: str, origin: Origin, incoming: Incoming, *, refuses_pointers: bool
    ) -> CreatedRepository:
        limits = self._limits
        parser = BundleHeaderParser(
            refs_max=limits.refs_per_push_max, ref_name_bytes_max=limits.ref_name_bytes_max
        )
        while not parser.finished:
            piece = await incoming.read()
            if not piece:
                parser.close()
            incoming.push_back(parser.feed(piece))
        refs = await self._new.importable(parser.refs, origin)
        content = Content.with_head_id(parser.object_format, refs, parser.head_id)
        is_empty = not parser.refs and parser.head_id is None
        if not is_empty:
            await self._new.check_refs(content)
        async with Upload(self._states.layout(GROUP_STORAGE), self._disk) as upload:
            await upload.receive(incoming, limits.push_bytes_max)
            if (
                is_empty
                and upload.size_bytes == _PACK_HEADER_BYTES + content.object_format.hash_bytes
            ):
                return await self._new.make_empty(path, content, origin)
            return await self._new.make(
                path,
                content,
                upload.path,
                origin,
                _no_progress,
                pointers="refuse" if refuses_pointers else "warn",
            )

    async def ImportRepository(
        self, request: PB.ImportRepositoryRequest, context: Context
    ) -> PB.ImportRepositoryResponse:
        """Starts an import from a URL; idempotent by request id."""
        path = await self._authorized_target(request.path, _name_in(request.url))
        if request.lfs not in _LFS_MODES:
            raise InvalidArgument(f"lfs {request.lfs} is unknown")
        operation = await self._imports.start(
            path,
            Source(request.url, request.authorization.strip()),
            self._origins.of(request),
            _LFS_MODES[request.lfs],
        )
        return PB.ImportRepositoryResponse(
            operation=_message(operation), revision=_revision(operation)
        )

    async def GetOperation(
        self, request: PB.GetOperationRequest, context: Context
    ) -> PB.GetOperationResponse:
        """Returns an import's progress, from the node that runs it."""
        answer, why = await self._elsewhere(
            "GetOperation", request, PB.GetOperationResponse, context, _ASK_S
        )
        if answer is not None:
            return cast(PB.GetOperationResponse, answer)
        operation = await self._imports.get(request.name, caller(), why)
        return PB.GetOperationResponse(operation=_message(operation), revision=_revision(operation))

    async def ListOperations(
        self, request: PB.ListOperationsRequest, context: Context
    ) -> PB.ListOperationsResponse:
        """Lists the imports of this node."""
        key = PageKey("operations")
        after = key.key(request.page_token).decode("utf-8", "replace")
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        known = sorted(self._imports.all(caller()), key=_order)
        rest = [operation for operation in known if _order(operation) > after]
        more = len(rest) > size
        return PB.ListOperationsResponse(
            operations=[_message(operation) for operation in rest[:size]],
            next_page_token=key.token(_order(rest[size - 1]).encode()) if more else "",
        )

    async def WaitOperation(
        self, request: PB.WaitOperationRequest, context: Context
    ) -> PB.WaitOperationResponse:
        """Waits until an import has finished, but no longer than the request's timeout or
        deadline.
        """
        if not 0 <= request.timeout_s <= _WAIT_S_MAX:
            raise InvalidArgument(f"timeout_s must be 0 to {_WAIT_S_MAX:g}")
        wait_s = time_left_s(context, request.timeout_s or _WAIT_S_MAX)
        answer, why = await self._elsewhere(
            "WaitOperation", request, PB.WaitOperationResponse, context, wait_s + _ASK_S
        )
        if answer is not None:
            return cast(PB.WaitOperationResponse, answer)
        operation = await self._imports.get(request.name, caller(), why)
        await self._imports.wait(operation, wait_s)
        return PB.WaitOperationResponse(
            operation=_message(operation), revision=_revision(operation)
        )

    async def CancelOperation(
        self, request: PB.CancelOperationRequest, context: Context
    ) -> PB.CancelOperationResponse:
        """Cancels an import, unless it has ended or is already proposed to Raft."""
        if caller().reads_all:  # other callers find only the running imports that they may cancel
            await self._guard.authorize("create")
        answer, why = await self._elsewhere(
            "CancelOperation", request, PB.CancelOperationResponse, context, _WAIT_S_MAX
        )
        if answer is not None:
            return cast(PB.CancelOperationResponse, answer)
        operation = await self._imports.cancel(request.name, caller(), why)
        return PB.CancelOperationResponse(
            operation=_message(operation), revision=_revision(operation)
        )

    async def _elsewhere(
        self, method: str, request: _OfOperation, kind: Any, context: Context, timeout_s: float
    ) -> tuple[Message | None, str]:
        """Forwards the call if another node runs the operation.

        Returns its answer, or None and a clause for the error message that says why there is none.
        """
        node = self._imports.node_of(request.name)
        if node == self._node.name or was_forwarded(context):
            return None, ""
        rows = await self._states.in_thread(self._directory.nodes)
        address = next((row.grpc_address for row in rows if row.name == node), "")
        if not address:
            return None, f": {node} is not a member"
        answer: Message | None = await self._peers.forward(
            address,
            f"/quorepo.v1.ImportService/{method}",
            request,
            kind,
            context,
            time_left_s(context, timeout_s),
        )
        return answer, "" if answer else f", and node {node} does not know it or does not answer"


def _name_in(url: str) -> str:
    """Returns the repository's name in a URL; empty unless it is a plain name."""
    found = _NAME_IN_URL.fullmatch(url)
    return found[1] if found else ""


def _order(operation: Operation) -> str:
    """Returns a stable sort key that puts the oldest operation first."""
    return f"{operation.start_ms:016d} {operation.name}"


def _message(operation: Operation) -> PB.LongRunningOperation:
    error, lfs = operation.error, operation.lfs
    message = PB.LongRunningOperation(
        name=operation.name,
        state=_STATES[operation.state],
        phase=operation.phase,
        bytes_done=operation.bytes_done,
        objects=operation.objects,
        error_reason="" if error is None else error.reason,
        error_message="" if error is None else str(error)[:_MESSAGE_CHARACTERS_MAX],
        path=operation.path,
        request_id=operation.name.rpartition("/")[2],
        lfs=PB.LfsImport(files=lfs.files, files_missing=lfs.missing, warning=lfs.warning),
        warnings=operation.ctx.warnings if operation.ctx else (),
    )
    if (revision := _revision(operation)) is not None:
        message.revision.CopyFrom(revision)
    if operation.start_ms:
        message.start_time.CopyFrom(timestamp(operation.start_ms))
    if operation.end_ms:
        message.end_time.CopyFrom(timestamp(operation.end_ms))
    return message


def _revision(operation: Operation) -> common_pb2.Revision | None:
    """Returns the imported repository's revision; None until it is created."""
    return None if operation.revision is None else revision_of(operation.revision)


def _no_progress(_text: str) -> None:
    """Discards progress, which a unary answer cannot carry."""

"""CommitService of quorepo.v1: commits, the trees under them, and their history."""

from __future__ import annotations

from quorepo.rpc.edge_context import EdgeContext
from quorepo.rpc.grpc.commit_signatures import split_commit, split_tag
from quorepo.rpc.grpc.commit_trees import TreeMethods
from quorepo.rpc.grpc.commit_walks import WalkMethods, commit_named
from quorepo.rpc.grpc.conversions import open_view, revision_message
from quorepo.rpc.grpc.error_status import Context
from quorepo.rpc.grpc.interceptor import caller
from quorepo.rpc.grpc.read_messages import commit_message, tag_message
from quorepo.rpc.reads.history import HistoryReads, resolve
from quorepo.rpc.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.pack_set import TAG, TYPE_NAMES
from quorepo.v1 import commit_pb2, commit_pb2_grpc

__all__ = ["CommitService"]


class CommitService(TreeMethods, WalkMethods, commit_pb2_grpc.CommitServiceServicer):
    """See protos/quorepo/v1/commit.proto."""

    def __init__(self, edge: EdgeContext, history: HistoryReads) -> None:
        self._edge = edge
        self._history = history

    async def GetCommit(
        self, request: commit_pb2.GetCommitRequest, context: Context
    ) -> commit_pb2.GetCommitResponse:
        """One commit."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        view = await open_view(self._edge, context, request.repository, request.consistency)

        def read(history: History) -> commit_pb2.GetCommitResponse:
            oid = commit_named(history, view, request.commit)
            commit = commit_message(view, oid)
            return commit_pb2.GetCommitResponse(commit=commit, revision=revision_message(view))

        return await self._history.read(view, read, small=True)

    async def GetTag(
        self, request: commit_pb2.GetTagRequest, context: Context
    ) -> commit_pb2.GetTagResponse:
        """One annotated tag."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        view = await open_view(self._edge, context, request.repository, request.consistency)

        def read(history: History) -> commit_pb2.GetTagResponse:
            tag = tag_message(history, _tag_named(history, view, request.tag))
            return commit_pb2.GetTagResponse(tag=tag, revision=revision_message(view))

        return await self._history.read(view, read, small=True)

    async def GetSignedBytes(
        self, request: commit_pb2.GetSignedBytesRequest, context: Context
    ) -> commit_pb2.GetSignedBytesResponse:
        """Whole or not at all: a part can't be verified."""
        self._edge.authenticator.authorize(caller(), "read", request.repository)
        view = await open_view(self._edge, context, request.repository, request.consistency)
        at_most = self._edge.config.api.unary_bytes_max

        def content(oid: bytes) -> bytes:
            size = view.packs.object_size(oid)
            if size > at_most:
                raise LimitExceeded(
                    f"object {oid.hex()} has {size} bytes, api.unary_bytes_max is {at_most}",
                    limit="api.unary_bytes_max",
                    next_step="fetch it and verify it with git",
                )
            return view.packs.get(oid)[1]

        def read(history: History) -> commit_pb2.GetSignedBytesResponse:
            if request.HasField("tag"):
                oid = _tag_named(history, view, request.tag)
                payload, signature = split_tag(content(oid))
            else:
                oid = commit_named(history, view, request.commit)
                payload, signature = split_commit(content(oid), len(oid))
            return commit_pb2.GetSignedBytesResponse(
                oid=oid.hex(), payload=payload, signature=signature, revision=revision_message(view)
            )

        return await self._history.read(view, read, small=True)


def _tag_named(history: History, view: RepositoryView, revision: bytes) -> bytes:
    oid = resolve(history, view, revision)
    kind = history.objects.object_type(oid)
    if kind != TAG:
        raise InvalidArgument(
            f"object {oid.hex()} is a {TYPE_NAMES[kind].decode()}, not an annotated tag",
            next_step="ask for a tag whose ref has a peeled_oid",
        )
    return oid

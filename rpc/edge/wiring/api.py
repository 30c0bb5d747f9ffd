"""Builds the API's read services and its table of handlers, for the edge and for each front."""

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.grpc.calls.interceptor import Methods
from quorepo.rpc.edge.grpc.services.content.blob_service import BlobService
from quorepo.rpc.edge.grpc.services.content.commit_service import CommitService
from quorepo.rpc.edge.grpc.services.content.diff_service import DiffService
from quorepo.rpc.edge.grpc.services.content.lfs_service import LfsService
from quorepo.rpc.edge.grpc.services.refs.ref_log import RefLog
from quorepo.rpc.edge.grpc.services.refs.ref_service import RefService, RefWriteParts
from quorepo.rpc.edge.grpc.services.repositories.repository_downloads import DownloadCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_fsck import FsckCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_queries import QueryCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_service import RepositoryService
from quorepo.rpc.edge.grpc.transport.grpc_server import add_service
from quorepo.rpc.edge.request.node_counts import NodeCalls, NodeCounts
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.rpc.edge.request.uploads import BodyMemory
from quorepo.rpc.edge.wiring.read_path import ReadParts
from quorepo.storage.workers.shares import Shares


def share_request_limits(config: NodeConfig, counts: NodeCounts, front_count: int) -> Shares:
    """Makes the limits on request bodies and on concurrent API calls apply to the edge and its
    fronts together, instead of to each process.

    Returns the slots for API calls.
    """
    BodyMemory.counts = counts
    calls_max = config.api.calls_max
    return NodeCalls(calls_max, counts) if front_count else Shares(calls_max)


def wrapped_methods(
    parts: ReadParts,
    services: list[object],
    calls: Shares,
    *,
    push_slots: PushSlots | None,
    retries: Retries | None,
) -> Methods:
    """Returns the handlers of all methods of `services`, for gRPC and HTTP, wrapped with
    authentication, limits, auditing and metrics.

    Only writes need the keyword arguments.
    """
    methods = Methods(
        auditor=parts.access.auditor,
        calls=calls,
        cookies=parts.access.cookies,
        directory=parts.replica.directory,
        guard=parts.access.guard,
        logins=parts.access.logins,
        push_slots=push_slots,
        states=parts.replica.states,
        refused_logins=parts.access.refused_logins,
        retries=retries,
        failures=parts.base.failures,
        stopping=parts.base.stopping,
        metrics=parts.base.metrics,
        api=parts.config.api,
        config=parts.config,
    )
    for service in services:
        add_service(service, methods)
    return methods


def content_services(parts: ReadParts) -> list[object]:
    """Returns the services for commits, blobs, diffs and LFS."""
    config, access, content = parts.config, parts.access, parts.content
    return [
        CommitService(content.foreign, access.guard, content.history, content.views, config.api),
        BlobService(
            blob_chunks=content.blob_chunks,
            guard=access.guard,
            history=content.history,
            lfs_files=parts.lfs.files,
            reads=parts.replica.reads,
            views=content.views,
            api=config.api,
        ),
        DiffService(content.foreign, access.guard, content.history, content.views, config.api),
        LfsService(
            guard=access.guard,
            lfs_files=parts.lfs.files,
            lfs_locks=parts.lfs.locks,
            states=parts.replica.states,
            views=content.views,
            metrics=parts.base.metrics,
            api=config.api,
            limits=config.limits,
        ),
    ]


def ref_service(parts: ReadParts, write_parts: RefWriteParts | None) -> RefService:
    """Returns the service for refs. Without `write_parts`, as in a front, it only reads."""
    ref_log = RefLog(
        guard=parts.access.guard,
        history=parts.content.history,
        states=parts.replica.states,
        views=parts.content.views,
        visible_refs=parts.access.visible_refs,
        api=parts.config.api,
        limits=parts.config.limits,
    )
    return RefService(
        core=parts.base.core,
        foreign=parts.content.foreign,
        fork_walks=parts.access.fork_walks,
        guard=parts.access.guard,
        history=parts.content.history,
        reads=parts.replica.reads,
        ref_log=ref_log,
        write_parts=write_parts,
        views=parts.content.views,
        visible_refs=parts.access.visible_refs,
        origins=parts.base.origins,
        api=parts.config.api,
        limits=parts.config.limits,
    )


def repository_service(parts: ReadParts, write_calls: list[object]) -> RepositoryService:
    """Returns the service for repositories. Without `write_calls`, as in a front, it only reads."""
    config, replica, access, content = parts.config, parts.replica, parts.access, parts.content
    queries = QueryCalls(
        guard=access.guard,
        reads=replica.reads,
        views=content.views,
        visible_refs=access.visible_refs,
        visible_repositories=access.visible_repositories,
        advertise=config.advertise,
    )
    fsck = FsckCalls(access.guard, content.history, replica.reads, content.views, config.api)
    downloads = DownloadCalls(
        access.guard, content.history, replica.reads, content.views, config.api
    )
    return RepositoryService(  # type: ignore[abstract]  # its constructor sets the handlers
        queries, fsck, downloads, *write_calls, reads_only=not write_calls
    )

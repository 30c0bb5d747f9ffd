"""Builds the API's read services, and wraps handlers, for the edge and for each front."""

from __future__ import annotations

from quorepo.rpc.edge.grpc.calls.interceptor import Methods
from quorepo.rpc.edge.grpc.services.content.blob_service import BlobService
from quorepo.rpc.edge.grpc.services.content.commit_service import CommitService
from quorepo.rpc.edge.grpc.services.content.diff_service import DiffService
from quorepo.rpc.edge.grpc.services.content.lfs_service import LfsService
from quorepo.rpc.edge.grpc.services.refs.ref_log import RefLog
from quorepo.rpc.edge.grpc.services.refs.ref_service import RefService, RefWriteParts
from quorepo.rpc.edge.grpc.services.repositories.repository_creation import CreationCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_deletion import DeletionCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_downloads import DownloadCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_fsck import FsckCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_maintenance import MaintenanceCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_queries import QueryCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_service import RepositoryService
from quorepo.rpc.edge.grpc.services.repositories.repository_updates import UpdateCalls
from quorepo.rpc.edge.grpc.transport.grpc_server import add_service
from quorepo.rpc.edge.wiring.read_path import ReadPath


def wrapped_methods(parts: ReadPath, services: list[object]) -> Methods:
    """Returns the services' handlers. gRPC and HTTP use the same ones."""
    methods = Methods(
        auditor=parts.auditor,
        calls=parts.calls,
        cookies=parts.cookies,
        directory=parts.directory,
        guard=parts.guard,
        logins=parts.logins,
        push_slots=parts.push_slots,
        states=parts.states,
        refused_logins=parts.refused_logins,
        retries=parts.retries,
        failures=parts.failures,
        stopping=parts.stopping,
        metrics=parts.metrics,
        api=parts.config.api,
        config=parts.config,
    )
    for service in services:
        add_service(service, methods)
    return methods


def read_services(parts: ReadPath) -> list[object]:
    """Returns the services that read repositories, which a front has too."""
    config = parts.config
    return [
        CommitService(parts.foreign, parts.guard, parts.history, parts.views, config.api),
        BlobService(
            blob_chunks=parts.blob_chunks,
            guard=parts.guard,
            history=parts.history,
            lfs_files=parts.lfs_files,
            states=parts.states,
            views=parts.views,
            api=config.api,
        ),
        DiffService(parts.foreign, parts.guard, parts.history, parts.views, config.api),
        LfsService(
            guard=parts.guard,
            lfs_files=parts.lfs_files,
            lfs_locks=parts.lfs_locks,
            states=parts.states,
            views=parts.views,
            metrics=parts.metrics,
            api=config.api,
            limits=config.limits,
        ),
        _ref_service(parts),
        _repository_service(parts),
    ]


def _ref_service(parts: ReadPath) -> RefService:
    config = parts.config
    ref_log = RefLog(
        guard=parts.guard,
        history=parts.history,
        states=parts.states,
        views=parts.views,
        visible_refs=parts.visible_refs,
        api=config.api,
        limits=config.limits,
    )
    return RefService(
        core=parts.core,
        foreign=parts.foreign,
        fork_walks=parts.fork_walks,
        guard=parts.guard,
        history=parts.history,
        reads=parts.reads,
        ref_log=ref_log,
        write_parts=RefWriteParts(
            lfs_checker=parts.lfs_checker,
            ref_restores=parts.ref_restores,
            ref_updates=parts.ref_updates,
            repository_rules=parts.repository_rules,
            entry_limit=parts.entry_limit,
            transactions=parts.transactions,
        ),
        views=parts.views,
        visible_refs=parts.visible_refs,
        origins=parts.origins,
        api=config.api,
        limits=config.limits,
    )


def _repository_service(parts: ReadPath) -> RepositoryService:
    return RepositoryService(  # type: ignore[abstract]  # its constructor sets the handlers
        _creation_calls(parts),
        QueryCalls(
            guard=parts.guard,
            reads=parts.reads,
            views=parts.views,
            visible_refs=parts.visible_refs,
            visible_repositories=parts.visible_repositories,
            advertise=parts.config.advertise,
        ),
        UpdateCalls(
            access_changes=parts.access_changes,
            core=parts.core,
            expiries=parts.expiries,
            folder_moves=parts.folder_moves,
            folder_targets=parts.folder_targets,
            guard=parts.guard,
            quotas=parts.quotas,
            reads=parts.reads,
            retries=parts.retries,
            repositories=parts.repositories,
            repository_rules=parts.repository_rules,
            restrictions=parts.restrictions,
            path_warnings=parts.path_warnings,
            views=parts.views,
            visible_repositories=parts.visible_repositories,
            origins=parts.origins,
        ),
        DeletionCalls(
            expiries=parts.expiries,
            guard=parts.guard,
            purges=parts.purges,
            reads=parts.reads,
            retries=parts.retries,
            repositories=parts.repositories,
            repository_rules=parts.repository_rules,
            restrictions=parts.restrictions,
            path_warnings=parts.path_warnings,
            views=parts.views,
            visible_repositories=parts.visible_repositories,
            origins=parts.origins,
        ),
        MaintenanceCalls(
            guard=parts.guard,
            erasures=parts.erasures,
            reads=parts.reads,
            retries=parts.retries,
            maintenance=parts.maintenance,
            tasks=parts.tasks,
            origins=parts.origins,
        ),
        FsckCalls(parts.guard, parts.history, parts.reads, parts.views, parts.config.api),
        DownloadCalls(
            guard=parts.guard,
            history=parts.history,
            reads=parts.reads,
            views=parts.views,
            api=parts.config.api,
        ),
    )


def _creation_calls(parts: ReadPath) -> CreationCalls:
    return CreationCalls(
        access_changes=parts.access_changes,
        commit_names=parts.commit_names,
        expiries=parts.expiries,
        fork_space=parts.fork_space,
        large_entries=parts.large_entries,
        folder_targets=parts.folder_targets,
        guard=parts.guard,
        minter=parts.minter,
        reads=parts.reads,
        retries=parts.retries,
        repositories=parts.repositories,
        repository_rules=parts.repository_rules,
        restrictions=parts.restrictions,
        path_warnings=parts.path_warnings,
        separate_forks=parts.separate_forks,
        views=parts.views,
        visible_refs=parts.visible_refs,
        tasks=parts.tasks,
        origins=parts.origins,
        limits=parts.config.limits,
    )

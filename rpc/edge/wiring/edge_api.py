"""Builds the API's services that only the edge has."""

from __future__ import annotations

import os

from quorepo.rpc.edge.access.access_list import AccessList
from quorepo.rpc.edge.events.event_paths import EventPaths
from quorepo.rpc.edge.grpc.services.access.access_service import AccessCalls, AccessService
from quorepo.rpc.edge.grpc.services.access.path_usage import PathUsage
from quorepo.rpc.edge.grpc.services.access.removal_warnings import RemovalWarnings
from quorepo.rpc.edge.grpc.services.access.rule_service import RuleService
from quorepo.rpc.edge.grpc.services.access.user_service import UserService
from quorepo.rpc.edge.grpc.services.cluster.audit_service import AuditService
from quorepo.rpc.edge.grpc.services.cluster.backup_service import BackupService
from quorepo.rpc.edge.grpc.services.cluster.cluster_service import ClusterService
from quorepo.rpc.edge.grpc.services.cluster.observation_service import ObservationService
from quorepo.rpc.edge.grpc.services.cluster.tier_service import TierService
from quorepo.rpc.edge.grpc.services.integrations.callback_service import CallbackService
from quorepo.rpc.edge.grpc.services.integrations.event_service import EventService
from quorepo.rpc.edge.grpc.services.integrations.mirror_service import MirrorService
from quorepo.rpc.edge.grpc.services.integrations.webhook_service import WebhookService
from quorepo.rpc.edge.grpc.services.operations.merge_calls import MergeCalls
from quorepo.rpc.edge.grpc.services.operations.operation_service import OperationService
from quorepo.rpc.edge.grpc.services.operations.operation_steps import OperationSteps
from quorepo.rpc.edge.grpc.services.repositories.import_service import ImportService
from quorepo.rpc.edge.health.profiler import Profiler
from quorepo.rpc.edge.lfs.committed_files import CommittedFiles
from quorepo.rpc.edge.webhooks.mistakes import WebhookWarnings
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.storage.processes.sampler import FOLDER_VARIABLE


def edge_services(parts: MaintenanceParts) -> list[object]:
    """Returns the services that only the edge has, except for the transfers."""
    config = parts.config
    event_paths = EventPaths(parts.directory, parts.guard, parts.visible_repositories)
    return [
        EventService(
            event_paths=event_paths,
            guard=parts.guard,
            reads=parts.reads,
            visible_refs=parts.visible_refs,
            visible_repositories=parts.visible_repositories,
            readiness=parts.readiness,
            stopping=parts.stopping,
            metrics=parts.metrics,
            api=config.api,
        ),
        ImportService(
            directory=parts.directory,
            disk=parts.disk,
            folder_targets=parts.folder_targets,
            guard=parts.guard,
            imports=parts.imports,
            new_repositories=parts.new_repositories,
            peers=parts.peers,
            states=parts.states,
            origins=parts.origins,
            metrics=parts.metrics,
            limits=config.limits,
            node=config.node,
        ),
        _operation_service(parts),
        *_access_services(parts),
        *_cluster_services(parts),
    ]


def _operation_service(parts: MaintenanceParts) -> OperationService:
    config = parts.config
    operations = Operations(
        commit_keys=parts.commit_keys,
        directory=parts.directory,
        fork_walks=parts.fork_walks,
        fsck=parts.fsck,
        push_slots=parts.push_slots,
        queries=parts.queries,
        reads=parts.reads,
        transactions=parts.transactions,
        workers=parts.workers,
        tasks=parts.tasks,
        metrics=parts.metrics,
        api=config.api,
        limits=config.limits,
        node=config.node,
        workers_config=config.workers,
    )
    files = CommittedFiles(
        directory=parts.directory,
        lfs_files=parts.lfs_files,
        states=parts.states,
        rule_checker=parts.rule_checker,
        workers=parts.workers,
        limits=config.limits,
    )
    steps = OperationSteps(
        disk=parts.disk,
        foreign=parts.foreign,
        committed_files=files,
        guard=parts.guard,
        history=parts.history,
        lfs_checker=parts.lfs_checker,
        operations=operations,
        visible_refs=parts.visible_refs,
        origins=parts.origins,
        clock=parts.clock,
        limits=config.limits,
    )
    merges = MergeCalls(
        parts.directory,
        parts.foreign,
        parts.guard,
        operations,
        steps,
        parts.views,
        parts.visible_refs,
        config.api,
    )
    return OperationService(
        disk=parts.disk,
        guard=parts.guard,
        history=parts.history,
        merges=merges,
        operations=operations,
        reads=parts.reads,
        steps=steps,
        views=parts.views,
        visible_refs=parts.visible_refs,
        metrics=parts.metrics,
        api=config.api,
        limits=config.limits,
    )


def _access_services(parts: MaintenanceParts) -> list[object]:
    config = parts.config
    integrations = parts.integrations
    access_list = AccessList(parts.directory, parts.owners, parts.users_file)
    access_calls = AccessCalls(
        access_changes=parts.access_changes,
        directory=parts.directory,
        integrations=integrations,
        users_file=parts.users_file,
        origins=parts.origins,
        removals=RemovalWarnings(access_list, parts.directory, integrations, parts.states),
    )
    return [
        AccessService(
            access_calls=access_calls,
            core=parts.core,
            directory=parts.directory,
            guard=parts.guard,
            issuer_keys=parts.issuer_keys,
            minter=parts.minter,
            states=parts.states,
            users_file=parts.users_file,
            advertise=parts.config.advertise,
        ),
        UserService(
            access_calls=access_calls,
            access_changes=parts.access_changes,
            directory=parts.directory,
            guard=parts.guard,
            integrations=integrations,
            node_reports=parts.node_reports,
            states=parts.states,
            users_file=parts.users_file,
            auth=config.auth,
        ),
        RuleService(
            access_calls=access_calls,
            directory=parts.directory,
            guard=parts.guard,
            integrations=integrations,
            path_usage=PathUsage(
                parts.guard, parts.quotas, parts.states, parts.visible_repositories
            ),
            reads=parts.reads,
            server_keys=parts.commit_keys.server,
            visible_refs=parts.visible_refs,
        ),
        *_outbound_services(parts, access_calls),
    ]


def _outbound_services(parts: MaintenanceParts, access_calls: AccessCalls) -> list[object]:
    config = parts.config
    return [
        CallbackService(access_calls, parts.directory, parts.guard, parts.owners, config.callbacks),
        WebhookService(
            access_calls=access_calls,
            deliverer=parts.deliverer,
            directory=parts.directory,
            guard=parts.guard,
            mistakes=WebhookWarnings(parts.states, config.advertise, config.git),
            owners=parts.owners,
            pages=parts.webhook_pages,
            callbacks_config=config.callbacks,
        ),
        MirrorService(
            access_calls=access_calls,
            access_changes=parts.access_changes,
            commit_names=parts.commit_names,
            directory=parts.directory,
            guard=parts.guard,
            owners=parts.owners,
            permits=parts.permits,
            pulls=parts.pulls,
            retries=parts.retries,
            states=parts.states,
            origins=parts.origins,
            stopping=parts.stopping,
            config=config.imports,
        ),
    ]


def _cluster_services(parts: MaintenanceParts) -> list[object]:
    config = parts.config
    return [
        AuditService(
            parts.guard, parts.peers, parts.states, parts.trail, parts.visible_refs, config.node
        ),
        ObservationService(
            activity=parts.activity,
            guard=parts.guard,
            peers=parts.peers,
            profiler=Profiler(config.node.name, os.environ.get(FOLDER_VARIABLE)),
            node=config.node,
        ),
        TierService(
            activity=parts.activity,
            core=parts.core,
            guard=parts.guard,
            origins=parts.origins,
            peers=parts.peers,
            reads=parts.reads,
            release_at_fronts=parts.fronts.release_packs,
            workers=parts.workers,
            config=config,
        ),
        BackupService(parts.core, parts.guard, config.backup, config),
        ClusterService(
            cluster_status=parts.cluster_status,
            core=parts.core,
            directory=parts.directory,
            guard=parts.guard,
            history_cuts=parts.history_cuts,
            members=parts.members,
            own_status=parts.own_status,
            tasks=parts.tasks,
            time_rewind=parts.time_rewind,
            origins=parts.origins,
        ),
    ]

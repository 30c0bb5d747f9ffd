"""Builds the edge's public API: the read services, which fronts also run, and all other
services.
"""

import dataclasses
import os

from quorepo.rpc.edge.events.event_paths import EventPaths
from quorepo.rpc.edge.grpc.calls.interceptor import Methods
from quorepo.rpc.edge.grpc.services.access.access_service import AccessService
from quorepo.rpc.edge.grpc.services.access.path_usage import PathUsage
from quorepo.rpc.edge.grpc.services.access.rule_service import RuleService
from quorepo.rpc.edge.grpc.services.access.user_service import UserService
from quorepo.rpc.edge.grpc.services.cluster.audit_service import AuditService
from quorepo.rpc.edge.grpc.services.cluster.backup_service import BackupService
from quorepo.rpc.edge.grpc.services.cluster.cluster_service import ClusterService
from quorepo.rpc.edge.grpc.services.cluster.observation_service import ObservationService
from quorepo.rpc.edge.grpc.services.cluster.tier_service import TierService
from quorepo.rpc.edge.grpc.services.content.transfer_service import TransferService
from quorepo.rpc.edge.grpc.services.integrations.callback_service import CallbackService
from quorepo.rpc.edge.grpc.services.integrations.event_service import EventService
from quorepo.rpc.edge.health.profiler import Profiler
from quorepo.rpc.edge.wiring.api import (
    content_services,
    ref_service,
    repository_service,
    share_request_limits,
    wrapped_methods,
)
from quorepo.rpc.edge.wiring.api_writes import (
    operation_service,
    ref_write_parts,
    repository_write_calls,
)
from quorepo.rpc.edge.wiring.edge import EdgeParts
from quorepo.rpc.edge.wiring.health import HealthParts
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.shares import Shares


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class ApiParts:
    """The services of the public API (quorepo.v1), and the handlers that gRPC and HTTP call."""

    calls: Shares
    transfers: TransferService
    services: list[object]
    methods: Methods


def wire_api(edge: EdgeParts, health: HealthParts, feature_services: list[object]) -> ApiParts:
    """Builds the services of the edge's public gRPC API, and the handlers of these and of
    `feature_services`.
    """
    config, base, fronts = edge.config, edge.base, edge.fronts
    transfers = TransferService(
        edge.fetch.fetches, edge.access.guard, edge.writes.pushes, base.metrics, config.limits
    )
    services = [
        *content_services(edge),
        ref_service(edge, ref_write_parts(edge)),
        repository_service(edge, repository_write_calls(edge)),
        operation_service(edge),
        _event_service(edge, health),
        *_access_services(edge, health),
        *_cluster_services(edge, health),
        transfers,
        *feature_services,
    ]

    calls = share_request_limits(config, fronts.counts, fronts.count)
    methods = wrapped_methods(
        edge, services, calls, push_slots=edge.pools.push_slots, retries=edge.writes.retries
    )
    return ApiParts(calls, transfers, services, methods)


def _event_service(edge: EdgeParts, health: HealthParts) -> EventService:
    event_paths = EventPaths(
        edge.replica.directory, edge.access.guard, edge.access.visible_repositories
    )
    return EventService(
        event_paths=event_paths,
        guard=edge.access.guard,
        reads=edge.replica.reads,
        visible_refs=edge.access.visible_refs,
        visible_repositories=edge.access.visible_repositories,
        readiness=health.readiness,
        stopping=edge.base.stopping,
        metrics=edge.base.metrics,
        api=edge.config.api,
    )


def _access_services(edge: EdgeParts, health: HealthParts) -> list[object]:
    config, replica, access, policy = edge.config, edge.replica, edge.access, edge.policy
    integrations = policy.integrations
    return [
        AccessService(
            access_calls=policy.access_calls,
            core=edge.base.core,
            directory=replica.directory,
            folder_targets=policy.folder_targets,
            guard=access.guard,
            issuer_keys=edge.external.issuer_keys,
            minter=policy.minter,
            states=replica.states,
            users_file=edge.base.users_file,
            advertise=config.advertise,
        ),
        UserService(
            access_calls=policy.access_calls,
            access_changes=access.access_changes,
            directory=replica.directory,
            guard=access.guard,
            integrations=integrations,
            node_reports=health.node_reports,
            states=replica.states,
            users_file=edge.base.users_file,
            auth=config.auth,
        ),
        RuleService(
            access_calls=policy.access_calls,
            directory=replica.directory,
            guard=access.guard,
            integrations=integrations,
            path_usage=PathUsage(
                access.guard, edge.checks.quotas, replica.states, access.visible_repositories
            ),
            reads=replica.reads,
            server_keys=edge.checks.commit_keys.server,
            visible_refs=access.visible_refs,
        ),
        CallbackService(
            policy.access_calls,
            replica.directory,
            access.guard,
            edge.external.owners,
            config.callbacks,
        ),
    ]


def _cluster_services(edge: EdgeParts, health: HealthParts) -> list[object]:
    return [
        AuditService(
            edge.access.guard,
            edge.external.peers,
            edge.replica.states,
            edge.access.trail,
            edge.access.visible_refs,
            edge.config.node,
        ),
        ObservationService(
            activity=health.activity,
            guard=edge.access.guard,
            peers=edge.external.peers,
            profiler=Profiler(edge.config.node.name, os.environ.get(FOLDER_VARIABLE)),
            node=edge.config.node,
        ),
        TierService(
            activity=health.activity,
            core=edge.base.core,
            guard=edge.access.guard,
            origins=edge.base.origins,
            peers=edge.external.peers,
            reads=edge.replica.reads,
            release_at_fronts=edge.fronts.release_packs,
            workers=edge.pools.workers,
            config=edge.config,
        ),
        BackupService(edge.base.core, edge.access.guard, edge.config.backup, edge.config),
        ClusterService(
            cluster_status=health.cluster_status,
            core=edge.base.core,
            directory=edge.replica.directory,
            guard=edge.access.guard,
            history_cuts=edge.maintenance.history_cuts,
            members=health.members,
            own_status=health.own_status,
            tasks=edge.base.tasks,
            time_rewind=edge.maintenance.time_rewind,
            origins=edge.base.origins,
        ),
    ]

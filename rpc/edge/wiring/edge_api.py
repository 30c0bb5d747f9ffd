"""Builds the edge's public API: the read services, which fronts also run, and all other
services.
"""

import dataclasses
import os

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.access_list import AccessList
from quorepo.rpc.edge.events.event_paths import EventPaths
from quorepo.rpc.edge.fronts.pool import Fronts
from quorepo.rpc.edge.grpc.calls.interceptor import Methods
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
from quorepo.rpc.edge.grpc.services.content.transfer_service import TransferService
from quorepo.rpc.edge.grpc.services.integrations.callback_service import CallbackService
from quorepo.rpc.edge.grpc.services.integrations.event_service import EventService
from quorepo.rpc.edge.health.profiler import Profiler
from quorepo.rpc.edge.wiring.access import AccessParts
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
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.checks import CheckParts, PolicyParts
from quorepo.rpc.edge.wiring.external import ExternalParts
from quorepo.rpc.edge.wiring.health import HealthParts
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts
from quorepo.rpc.edge.wiring.outbound import ImportParts, MirrorParts, WebhookParts
from quorepo.rpc.edge.wiring.pools import PoolParts
from quorepo.rpc.edge.wiring.read_path import ContentParts, FetchParts, LfsParts
from quorepo.rpc.edge.wiring.write_path import CreationParts, WriteParts
from quorepo.rpc.features.imports.service import ImportService
from quorepo.rpc.features.mirrors.service import MirrorService
from quorepo.rpc.features.webhooks.mistakes import WebhookWarnings
from quorepo.rpc.features.webhooks.service import WebhookService
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.shares import Shares


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class ApiParts:
    """The services of the public API (quorepo.v1), and the handlers that gRPC and HTTP call."""

    calls: Shares
    transfers: TransferService
    services: list[object]
    methods: Methods


def wire_api(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    fronts: Fronts,
    pools: PoolParts,
    external: ExternalParts,
    access: AccessParts,
    content: ContentParts,
    fetch: FetchParts,
    policy: PolicyParts,
    checks: CheckParts,
    writes: WriteParts,
    lfs: LfsParts,
    creation: CreationParts,
    importing: ImportParts,
    mirrors: MirrorParts,
    webhooks: WebhookParts,
    maintenance: MaintenanceParts,
    health: HealthParts,
) -> ApiParts:
    """Builds all services of the edge's public gRPC API.

    It comes after the other steps, because the API uses them all.
    """
    ref_writes = ref_write_parts(config, base, replica, access, content, checks, writes)
    repository_writes = repository_write_calls(
        config, base, replica, pools, access, content, policy, checks, writes, creation, webhooks,
        maintenance,
    )  # fmt: skip
    access_calls = _access_calls(base, replica, external, access, policy)
    transfers = TransferService(
        fetch.fetches, access.guard, writes.pushes, base.metrics, config.limits
    )
    services = [
        *content_services(config, base, replica, access, content, lfs),
        ref_service(config, base, replica, access, content, ref_writes),
        repository_service(config, replica, access, content, repository_writes),
        _event_service(config, base, replica, access, health),
        _import_service(config, base, replica, access, policy, creation, importing, health),
        operation_service(config, base, replica, pools, access, content, checks, writes, lfs),
        *_access_services(
            config, base, replica, external, access, policy, checks, health, access_calls
        ),
        *_outbound_services(
            config, base, replica, external, access, checks, writes, mirrors, webhooks, access_calls
        ),
        *_cluster_services(config, base, replica, fronts, pools, access, maintenance, health),
        transfers,
    ]

    calls = share_request_limits(config, fronts.counts, fronts.count)
    methods = wrapped_methods(
        config,
        base,
        replica,
        access,
        services,
        calls,
        push_slots=pools.push_slots,
        retries=writes.retries,
    )
    return ApiParts(calls, transfers, services, methods)


def _event_service(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    health: HealthParts,
) -> EventService:
    event_paths = EventPaths(replica.directory, access.guard, access.visible_repositories)
    return EventService(
        event_paths=event_paths,
        guard=access.guard,
        reads=replica.reads,
        visible_refs=access.visible_refs,
        visible_repositories=access.visible_repositories,
        readiness=health.readiness,
        stopping=base.stopping,
        metrics=base.metrics,
        api=config.api,
    )


def _import_service(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    policy: PolicyParts,
    creation: CreationParts,
    importing: ImportParts,
    health: HealthParts,
) -> ImportService:
    return ImportService(
        disk=replica.disk,
        folder_targets=policy.folder_targets,
        guard=access.guard,
        imports=importing.imports,
        new_repositories=creation.new_repositories,
        peers=health.peers,
        states=replica.states,
        origins=base.origins,
        metrics=base.metrics,
        limits=config.limits,
        node=config.node,
    )


def _access_calls(
    base: BaseParts,
    replica: ReplicaParts,
    external: ExternalParts,
    access: AccessParts,
    policy: PolicyParts,
) -> AccessCalls:
    integrations = policy.integrations
    access_list = AccessList(replica.directory, external.owners, base.users_file)
    return AccessCalls(
        access_changes=access.access_changes,
        directory=replica.directory,
        integrations=integrations,
        users_file=base.users_file,
        origins=base.origins,
        removals=RemovalWarnings(access_list, replica.directory, integrations, replica.states),
    )


def _access_services(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    external: ExternalParts,
    access: AccessParts,
    policy: PolicyParts,
    checks: CheckParts,
    health: HealthParts,
    access_calls: AccessCalls,
) -> list[object]:
    integrations = policy.integrations
    return [
        AccessService(
            access_calls=access_calls,
            core=base.core,
            directory=replica.directory,
            folder_targets=policy.folder_targets,
            guard=access.guard,
            issuer_keys=external.issuer_keys,
            minter=policy.minter,
            states=replica.states,
            users_file=base.users_file,
            advertise=config.advertise,
        ),
        UserService(
            access_calls=access_calls,
            access_changes=access.access_changes,
            directory=replica.directory,
            guard=access.guard,
            integrations=integrations,
            node_reports=health.node_reports,
            states=replica.states,
            users_file=base.users_file,
            auth=config.auth,
        ),
        RuleService(
            access_calls=access_calls,
            directory=replica.directory,
            guard=access.guard,
            integrations=integrations,
            path_usage=PathUsage(
                access.guard, checks.quotas, replica.states, access.visible_repositories
            ),
            reads=replica.reads,
            server_keys=checks.commit_keys.server,
            visible_refs=access.visible_refs,
        ),
    ]


def _outbound_services(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    external: ExternalParts,
    access: AccessParts,
    checks: CheckParts,
    writes: WriteParts,
    mirrors: MirrorParts,
    webhooks: WebhookParts,
    access_calls: AccessCalls,
) -> list[object]:
    return [
        CallbackService(
            access_calls, replica.directory, access.guard, external.owners, config.callbacks
        ),
        WebhookService(
            access_calls=access_calls,
            deliverer=webhooks.deliverer,
            directory=replica.directory,
            guard=access.guard,
            mistakes=WebhookWarnings(replica.states, config.advertise, config.git),
            owners=external.owners,
            pages=webhooks.pages,
            callbacks_config=config.callbacks,
        ),
        MirrorService(
            access_calls=access_calls,
            access_changes=access.access_changes,
            commit_names=checks.commit_names,
            directory=replica.directory,
            guard=access.guard,
            owners=external.owners,
            authorizer=mirrors.authorizer,
            pulls=mirrors.pulls,
            retries=writes.retries,
            states=replica.states,
            origins=base.origins,
            stopping=base.stopping,
            config=config.imports,
        ),
    ]


def _cluster_services(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    fronts: Fronts,
    pools: PoolParts,
    access: AccessParts,
    maintenance: MaintenanceParts,
    health: HealthParts,
) -> list[object]:
    return [
        AuditService(
            access.guard,
            health.peers,
            replica.states,
            access.trail,
            access.visible_refs,
            config.node,
        ),
        ObservationService(
            activity=health.activity,
            guard=access.guard,
            peers=health.peers,
            profiler=Profiler(config.node.name, os.environ.get(FOLDER_VARIABLE)),
            node=config.node,
        ),
        TierService(
            activity=health.activity,
            core=base.core,
            guard=access.guard,
            origins=base.origins,
            peers=health.peers,
            reads=replica.reads,
            release_at_fronts=fronts.release_packs,
            workers=pools.workers,
            config=config,
        ),
        BackupService(base.core, access.guard, config.backup, config),
        ClusterService(
            cluster_status=health.cluster_status,
            core=base.core,
            directory=replica.directory,
            guard=access.guard,
            history_cuts=maintenance.history_cuts,
            members=health.members,
            own_status=health.own_status,
            tasks=base.tasks,
            time_rewind=maintenance.time_rewind,
            origins=base.origins,
        ),
    ]

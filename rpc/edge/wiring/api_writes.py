"""Builds the API's handlers that change refs and repositories. Only the edge has them."""

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.grpc.services.operations.merge_calls import MergeCalls
from quorepo.rpc.edge.grpc.services.operations.operation_service import OperationService
from quorepo.rpc.edge.grpc.services.operations.operation_steps import OperationSteps
from quorepo.rpc.edge.grpc.services.refs.ref_restore import RefRestores
from quorepo.rpc.edge.grpc.services.refs.ref_service import RefWriteParts
from quorepo.rpc.edge.grpc.services.refs.ref_updates import RefUpdates
from quorepo.rpc.edge.grpc.services.repositories.repository_creation import CreationCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_deletion import DeletionCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_erasure import RepositoryErasures
from quorepo.rpc.edge.grpc.services.repositories.repository_maintenance import MaintenanceCalls
from quorepo.rpc.edge.grpc.services.repositories.repository_purge import RepositoryPurges
from quorepo.rpc.edge.grpc.services.repositories.repository_updates import UpdateCalls
from quorepo.rpc.edge.lfs.committed_files import CommittedFiles
from quorepo.rpc.edge.paths.folder_moves import FolderMoves
from quorepo.rpc.edge.wiring.access import AccessParts
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.checks import CheckParts, PolicyParts
from quorepo.rpc.edge.wiring.maintenance import MaintenanceParts
from quorepo.rpc.edge.wiring.outbound import WebhookParts
from quorepo.rpc.edge.wiring.pools import PoolParts
from quorepo.rpc.edge.wiring.read_path import ContentParts, LfsParts
from quorepo.rpc.edge.wiring.write_path import CreationParts, WriteParts
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.rpc.edge.writes.unattended_forks import UnattendedForks


def ref_write_parts(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    content: ContentParts,
    checks: CheckParts,
    writes: WriteParts,
) -> RefWriteParts:
    """Builds the components with which the API's RefService changes refs and HEAD."""
    ref_restores = RefRestores(
        guard=access.guard,
        reads=replica.reads,
        entry_limit=writes.entry_limit,
        transactions=writes.transactions,
        views=content.views,
        visible_refs=access.visible_refs,
        origins=base.origins,
        limits=config.limits,
    )
    ref_updates = RefUpdates(
        fork_walks=content.fork_walks,
        guard=access.guard,
        reads=replica.reads,
        retries=writes.retries,
        entry_limit=writes.entry_limit,
        transactions=writes.transactions,
        visible_refs=access.visible_refs,
        origins=base.origins,
        metrics=base.metrics,
        config=config,
        limits=config.limits,
        workers_config=config.workers,
    )
    return RefWriteParts(
        entry_limit=writes.entry_limit,
        lfs_checker=checks.lfs_checker,
        ref_restores=ref_restores,
        ref_updates=ref_updates,
        repository_rules=checks.repository_rules,
        transactions=writes.transactions,
    )


def repository_write_calls(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    access: AccessParts,
    content: ContentParts,
    policy: PolicyParts,
    checks: CheckParts,
    writes: WriteParts,
    creation: CreationParts,
    webhooks: WebhookParts,
    maintenance: MaintenanceParts,
) -> list[object]:
    """Returns the handlers of the calls of `RepositoryService` that change something."""
    purges = RepositoryPurges(
        maintenance.purge_entries, access.guard, replica.reads, base.origins, config.backup
    )
    return [
        _creation_calls(config, base, replica, access, content, policy, checks, writes, creation),
        _update_calls(base, replica, access, content, policy, checks, writes, webhooks),
        _deletion_calls(base, replica, access, content, policy, checks, writes, creation, purges),
        _maintenance_calls(config, base, replica, pools, access, writes, maintenance, purges),
    ]


def _creation_calls(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    content: ContentParts,
    policy: PolicyParts,
    checks: CheckParts,
    writes: WriteParts,
    creation: CreationParts,
) -> CreationCalls:
    return CreationCalls(
        access_changes=access.access_changes,
        commit_names=checks.commit_names,
        expiries=creation.expiries,
        fork_space=creation.fork_space,
        large_entries=writes.large_entries,
        folder_targets=policy.folder_targets,
        guard=access.guard,
        minter=policy.minter,
        reads=replica.reads,
        retries=writes.retries,
        repositories=writes.repositories,
        repository_rules=checks.repository_rules,
        restrictions=policy.restrictions,
        path_warnings=policy.path_warnings,
        separate_forks=creation.separate_forks,
        views=content.views,
        visible_refs=access.visible_refs,
        tasks=base.tasks,
        unattended_forks=UnattendedForks(base.tasks),
        origins=base.origins,
        limits=config.limits,
    )


def _update_calls(
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    content: ContentParts,
    policy: PolicyParts,
    checks: CheckParts,
    writes: WriteParts,
    webhooks: WebhookParts,
) -> UpdateCalls:
    folder_moves = FolderMoves(
        access_changes=access.access_changes,
        core=base.core,
        directory=replica.directory,
        guard=access.guard,
        quotas=checks.quotas,
        reads=replica.reads,
        repositories=writes.repositories,
        repository_rules=checks.repository_rules,
        reviews=policy.path_reviews,
    )
    return UpdateCalls(
        access_changes=access.access_changes,
        core=base.core,
        folder_moves=folder_moves,
        path_reviews=policy.path_reviews,
        folder_targets=policy.folder_targets,
        guard=access.guard,
        quotas=checks.quotas,
        reads=replica.reads,
        retries=writes.retries,
        repositories=writes.repositories,
        repository_rules=checks.repository_rules,
        restrictions=policy.restrictions,
        path_warnings=policy.path_warnings,
        views=content.views,
        visible_repositories=access.visible_repositories,
        origins=base.origins,
    )


def _deletion_calls(
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    content: ContentParts,
    policy: PolicyParts,
    checks: CheckParts,
    writes: WriteParts,
    creation: CreationParts,
    purges: RepositoryPurges,
) -> DeletionCalls:
    return DeletionCalls(
        expiries=creation.expiries,
        guard=access.guard,
        path_reviews=policy.path_reviews,
        purges=purges,
        reads=replica.reads,
        retries=writes.retries,
        repositories=writes.repositories,
        repository_rules=checks.repository_rules,
        restrictions=policy.restrictions,
        path_warnings=policy.path_warnings,
        views=content.views,
        visible_repositories=access.visible_repositories,
        origins=base.origins,
    )


def _maintenance_calls(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    access: AccessParts,
    writes: WriteParts,
    maintenance: MaintenanceParts,
    purges: RepositoryPurges,
) -> MaintenanceCalls:
    erasures = RepositoryErasures(
        core=base.core,
        purges=purges,
        reads=replica.reads,
        retries=writes.retries,
        maintenance=maintenance.consolidation,
        workers=pools.workers,
        clock=base.clock,
        limits=config.limits,
    )
    return MaintenanceCalls(
        guard=access.guard,
        erasures=erasures,
        reads=replica.reads,
        retries=writes.retries,
        maintenance=maintenance.consolidation,
        tasks=base.tasks,
        origins=base.origins,
    )


def operation_service(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    access: AccessParts,
    content: ContentParts,
    checks: CheckParts,
    writes: WriteParts,
    lfs: LfsParts,
) -> OperationService:
    """Returns the service that creates commits, merges and tags on the server."""
    operations = Operations(
        commit_keys=checks.commit_keys,
        directory=replica.directory,
        fork_walks=content.fork_walks,
        fsck=checks.fsck,
        push_slots=pools.push_slots,
        queries=pools.queries,
        reads=replica.reads,
        transactions=writes.transactions,
        workers=pools.workers,
        tasks=base.tasks,
        metrics=base.metrics,
        api=config.api,
        limits=config.limits,
        node=config.node,
        workers_config=config.workers,
    )
    files = CommittedFiles(
        directory=replica.directory,
        lfs_files=lfs.files,
        states=replica.states,
        rule_checker=checks.rule_checker,
        workers=pools.workers,
        limits=config.limits,
    )
    steps = OperationSteps(
        disk=replica.disk,
        foreign=content.foreign,
        committed_files=files,
        guard=access.guard,
        history=content.history,
        lfs_checker=checks.lfs_checker,
        operations=operations,
        visible_refs=access.visible_refs,
        origins=base.origins,
        clock=base.clock,
        limits=config.limits,
    )
    merges = MergeCalls(
        content.foreign,
        access.guard,
        operations,
        steps,
        content.views,
        access.visible_refs,
        config.api,
    )
    return OperationService(
        disk=replica.disk,
        guard=access.guard,
        history=content.history,
        merges=merges,
        operations=operations,
        reads=replica.reads,
        steps=steps,
        views=content.views,
        visible_refs=access.visible_refs,
        metrics=base.metrics,
        api=config.api,
        limits=config.limits,
    )

"""Builds the API's handlers that change refs and repositories. Only the edge has them."""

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
from quorepo.rpc.edge.wiring.edge import EdgeParts
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.rpc.edge.writes.unattended_forks import UnattendedForks


def ref_write_parts(edge: EdgeParts) -> RefWriteParts:
    """Builds the components with which the API's RefService changes refs and HEAD."""
    ref_restores = RefRestores(
        guard=edge.access.guard,
        reads=edge.replica.reads,
        entry_limit=edge.writes.entry_limit,
        transactions=edge.writes.transactions,
        views=edge.content.views,
        visible_refs=edge.access.visible_refs,
        origins=edge.base.origins,
        limits=edge.config.limits,
    )
    ref_updates = RefUpdates(
        fork_walks=edge.access.fork_walks,
        guard=edge.access.guard,
        reads=edge.replica.reads,
        retries=edge.writes.retries,
        entry_limit=edge.writes.entry_limit,
        transactions=edge.writes.transactions,
        visible_refs=edge.access.visible_refs,
        origins=edge.base.origins,
        metrics=edge.base.metrics,
        config=edge.config,
        limits=edge.config.limits,
        workers_config=edge.config.workers,
    )
    return RefWriteParts(
        entry_limit=edge.writes.entry_limit,
        lfs_checker=edge.checks.lfs_checker,
        ref_restores=ref_restores,
        ref_updates=ref_updates,
        repository_rules=edge.checks.repository_rules,
        transactions=edge.writes.transactions,
    )


def repository_write_calls(edge: EdgeParts) -> list[object]:
    """Returns the handlers of the calls of `RepositoryService` that change something."""
    config, base, replica, access = edge.config, edge.base, edge.replica, edge.access
    purges = RepositoryPurges(
        edge.maintenance.purge_entries, access.guard, replica.reads, base.origins, config.backup
    )
    return [
        _creation_calls(edge),
        _update_calls(edge),
        _deletion_calls(edge, purges),
        _maintenance_calls(edge, purges),
    ]


def _creation_calls(edge: EdgeParts) -> CreationCalls:
    return CreationCalls(
        access_changes=edge.access.access_changes,
        commit_names=edge.checks.commit_names,
        expiries=edge.creation.expiries,
        fork_space=edge.creation.fork_space,
        large_entries=edge.writes.large_entries,
        folder_targets=edge.policy.folder_targets,
        guard=edge.access.guard,
        minter=edge.policy.minter,
        reads=edge.replica.reads,
        retries=edge.writes.retries,
        repositories=edge.writes.repositories,
        repository_rules=edge.checks.repository_rules,
        restrictions=edge.policy.restrictions,
        path_warnings=edge.policy.path_warnings,
        separate_forks=edge.creation.separate_forks,
        views=edge.content.views,
        visible_refs=edge.access.visible_refs,
        tasks=edge.base.tasks,
        unattended_forks=UnattendedForks(edge.base.tasks),
        origins=edge.base.origins,
        limits=edge.config.limits,
    )


def _update_calls(edge: EdgeParts) -> UpdateCalls:
    folder_moves = FolderMoves(
        access_changes=edge.access.access_changes,
        core=edge.base.core,
        directory=edge.replica.directory,
        guard=edge.access.guard,
        quotas=edge.checks.quotas,
        reads=edge.replica.reads,
        repositories=edge.writes.repositories,
        repository_rules=edge.checks.repository_rules,
        reviews=edge.policy.path_reviews,
    )
    return UpdateCalls(
        access_changes=edge.access.access_changes,
        core=edge.base.core,
        folder_moves=folder_moves,
        path_reviews=edge.policy.path_reviews,
        folder_targets=edge.policy.folder_targets,
        guard=edge.access.guard,
        quotas=edge.checks.quotas,
        reads=edge.replica.reads,
        retries=edge.writes.retries,
        repositories=edge.writes.repositories,
        repository_rules=edge.checks.repository_rules,
        restrictions=edge.policy.restrictions,
        path_warnings=edge.policy.path_warnings,
        views=edge.content.views,
        visible_repositories=edge.access.visible_repositories,
        origins=edge.base.origins,
    )


def _deletion_calls(edge: EdgeParts, purges: RepositoryPurges) -> DeletionCalls:
    return DeletionCalls(
        expiries=edge.creation.expiries,
        guard=edge.access.guard,
        path_reviews=edge.policy.path_reviews,
        purges=purges,
        reads=edge.replica.reads,
        retries=edge.writes.retries,
        repositories=edge.writes.repositories,
        repository_rules=edge.checks.repository_rules,
        restrictions=edge.policy.restrictions,
        path_warnings=edge.policy.path_warnings,
        views=edge.content.views,
        visible_repositories=edge.access.visible_repositories,
        origins=edge.base.origins,
    )


def _maintenance_calls(edge: EdgeParts, purges: RepositoryPurges) -> MaintenanceCalls:
    erasures = RepositoryErasures(
        core=edge.base.core,
        purges=purges,
        reads=edge.replica.reads,
        retries=edge.writes.retries,
        maintenance=edge.maintenance.consolidation,
        workers=edge.pools.workers,
        clock=edge.base.clock,
        limits=edge.config.limits,
    )
    return MaintenanceCalls(
        guard=edge.access.guard,
        erasures=erasures,
        reads=edge.replica.reads,
        retries=edge.writes.retries,
        maintenance=edge.maintenance.consolidation,
        tasks=edge.base.tasks,
        origins=edge.base.origins,
    )


def operation_service(edge: EdgeParts) -> OperationService:
    """Returns the service that creates commits, merges and tags on the server."""
    config, base, replica, access, content = (
        edge.config,
        edge.base,
        edge.replica,
        edge.access,
        edge.content,
    )
    operations = Operations(
        commit_keys=edge.checks.commit_keys,
        directory=replica.directory,
        fork_walks=access.fork_walks,
        fsck=edge.checks.fsck,
        push_slots=edge.pools.push_slots,
        queries=edge.pools.queries,
        reads=replica.reads,
        transactions=edge.writes.transactions,
        workers=edge.pools.workers,
        tasks=base.tasks,
        metrics=base.metrics,
        api=config.api,
        limits=config.limits,
        node=config.node,
        workers_config=config.workers,
    )
    files = CommittedFiles(
        directory=replica.directory,
        lfs_files=edge.lfs.files,
        states=replica.states,
        rule_checker=edge.checks.rule_checker,
        workers=edge.pools.workers,
        limits=config.limits,
    )
    steps = OperationSteps(
        disk=replica.disk,
        foreign=content.foreign,
        committed_files=files,
        guard=access.guard,
        history=content.history,
        lfs_checker=edge.checks.lfs_checker,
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

"""Builds the components that decide whether a write is allowed. Only the edge has them."""

import dataclasses

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.access_list import AccessList
from quorepo.rpc.edge.access.commit_keys import CommitKeys, ServerKeys
from quorepo.rpc.edge.access.minting import Minter
from quorepo.rpc.edge.access.restrictions import Restrictions
from quorepo.rpc.edge.config_watch import FsckRules
from quorepo.rpc.edge.grpc.services.access.access_service import AccessCalls
from quorepo.rpc.edge.grpc.services.access.removal_warnings import RemovalWarnings
from quorepo.rpc.edge.grpc.services.common.folder_targets import FolderTargets
from quorepo.rpc.edge.integrations import Integrations
from quorepo.rpc.edge.paths.path_warnings import PathWarnings
from quorepo.rpc.edge.paths.review import PathReviews
from quorepo.rpc.edge.wiring.access import AccessParts
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.external import ExternalParts
from quorepo.rpc.edge.wiring.pools import PoolParts
from quorepo.rpc.edge.writes.commit_names import CommitNames
from quorepo.rpc.edge.writes.lfs_checks import LfsChecker
from quorepo.rpc.edge.writes.portable_names import PortableNames
from quorepo.rpc.edge.writes.quotas import Quotas
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.edge.writes.rule_checks import RuleChecker
from quorepo.rpc.edge.writes.transaction_gate import Gate
from quorepo.rpc.edge.writes.verification import Verifier


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class PolicyParts:
    """The components that mint tokens, change access settings, and check a repository's new path
    for wider access and for affected integrations.
    """

    restrictions: Restrictions
    integrations: Integrations
    path_reviews: PathReviews
    path_warnings: PathWarnings
    folder_targets: FolderTargets
    minter: Minter
    access_calls: AccessCalls


def wire_policy(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    external: ExternalParts,
    access: AccessParts,
) -> PolicyParts:
    """Builds the components that mint tokens, change access settings, and check a repository's new
    path for wider access and for affected integrations.
    """
    restrictions = Restrictions(
        access.access_changes, replica.directory, access.guard, replica.states
    )
    integrations = Integrations(replica.directory, external.owners)
    path_reviews = PathReviews(
        replica.directory, access.guard, integrations, external.owners, replica.states
    )
    path_warnings = PathWarnings(replica.directory, integrations)
    folder_targets = FolderTargets(replica.directory, access.guard, access.visible_repositories)
    minter = Minter(
        access_changes=access.access_changes,
        directory=replica.directory,
        guard=access.guard,
        logins=access.logins,
        reads=replica.reads,
        visible_refs=access.visible_refs,
        advertise=config.advertise,
        git=config.git,
    )
    access_list = AccessList(replica.directory, external.owners, base.users_file)
    access_calls = AccessCalls(
        access_changes=access.access_changes,
        directory=replica.directory,
        integrations=integrations,
        users_file=base.users_file,
        origins=base.origins,
        removals=RemovalWarnings(access_list, replica.directory, integrations, replica.states),
    )
    return PolicyParts(
        restrictions,
        integrations,
        path_reviews,
        path_warnings,
        folder_targets,
        minter,
        access_calls,
    )


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class CheckParts:
    """The components that check a write's objects, ref rules and quotas."""

    fsck: FsckRules
    quotas: Quotas
    verifier: Verifier
    commit_keys: CommitKeys
    rule_checker: RuleChecker
    lfs_checker: LfsChecker
    portable_names: PortableNames
    commit_names: CommitNames
    gate: Gate
    repository_rules: RepositoryRules


def wire_checks(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    pools: PoolParts,
    external: ExternalParts,
    access: AccessParts,
    policy: PolicyParts,
) -> CheckParts:
    """Builds the checks of a write's objects, ref rules and quotas, and the gate that runs before
    each ref transaction.
    """
    fsck = FsckRules(config.git)
    verifier = Verifier(access.fork_walks, fsck, replica.reads, pools.workers, config.limits)

    commit_keys = CommitKeys(
        replica.directory, ServerKeys(config.git), base.users_file, pools.workers, config.limits
    )
    commit_keys.server.report_expiry(base.metrics)
    rule_checker = RuleChecker(
        commit_keys, replica.states, pools.workers, base.metrics, config.git, config.limits
    )
    lfs_checker = LfsChecker(
        access.fork_walks,
        access.guard,
        replica.states,
        pools.workers,
        base.metrics,
        config.advertise,
        config.limits,
    )
    portable_names = PortableNames(replica.states, config.git)
    commit_names = CommitNames(
        portable_names,
        replica.reads,
        access.visible_refs,
        pools.workers,
        base.metrics,
        config.limits,
    )

    quotas = Quotas(replica.directory, access.guard, replica.reads, base.tasks, base.metrics)
    gate = Gate(
        callbacks=external.callbacks,
        commit_names=commit_names,
        directory=replica.directory,
        lfs_checker=lfs_checker,
        previews=replica.previews,
        quotas=quotas,
        reads=replica.reads,
        rule_checker=rule_checker,
    )
    repository_rules = RepositoryRules(
        callbacks=external.callbacks,
        directory=replica.directory,
        guard=access.guard,
        previews=replica.previews,
        reads=replica.reads,
        rule_checker=rule_checker,
        visible_refs=access.visible_refs,
        restrictions=policy.restrictions,
        metrics=base.metrics,
    )
    return CheckParts(
        fsck=fsck,
        quotas=quotas,
        verifier=verifier,
        commit_keys=commit_keys,
        rule_checker=rule_checker,
        lfs_checker=lfs_checker,
        portable_names=portable_names,
        commit_names=commit_names,
        gate=gate,
        repository_rules=repository_rules,
    )

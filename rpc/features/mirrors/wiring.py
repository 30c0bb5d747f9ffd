"""Builds the components and the API service of mirrors and forge caches. Only the edge has them."""

import dataclasses

from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.wiring.edge import EdgeParts
from quorepo.rpc.features.imports.wiring import ImportParts
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.cache_filling import CacheFills
from quorepo.rpc.features.mirrors.cache_reads import Caches
from quorepo.rpc.features.mirrors.cache_space import CacheSpace
from quorepo.rpc.features.mirrors.eviction import Eviction
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.forge_logins import ForgeLogins
from quorepo.rpc.features.mirrors.forge_sessions import ForgeSessions
from quorepo.rpc.features.mirrors.freshness import Freshness
from quorepo.rpc.features.mirrors.pulling import PullRuns
from quorepo.rpc.features.mirrors.runner import MirrorRunner
from quorepo.rpc.features.mirrors.sending import MirrorSender
from quorepo.rpc.features.mirrors.service import MirrorService


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class MirrorParts:
    """The components that run pull mirrors, push mirrors and forge caches."""

    sender: MirrorSender
    authorizer: MirrorAuthorizer
    pulls: PullRuns
    folders: FolderRepositories
    cache_space: CacheSpace
    caches: Caches
    runner: MirrorRunner
    service: MirrorService

    def jobs(self) -> list[BackgroundJob]:
        """Returns the background jobs that run the mirrors and free the caches' space."""
        return [self.runner.job(), self.cache_space.job(lambda: self.runner.troubled_paths)]


def wire_mirrors(edge: EdgeParts, imports: ImportParts) -> MirrorParts:
    """Builds the components that run mirrors, and lets authentication and reads query the servers
    that are mirrored.
    """
    config, base, replica, external = edge.config, edge.base, edge.replica, edge.external
    sender = MirrorSender(
        disk=replica.disk,
        files=edge.lfs.files,
        reads=replica.reads,
        workers=edge.pools.workers,
        config=config.imports,
        node=config.node,
        git=config.git,
    )
    authorizer = MirrorAuthorizer(
        edge.access.auditor,
        replica.directory,
        external.owners,
        replica.states,
        external.outbound_policy,
    )
    pulls = _pulls(edge, imports, authorizer)
    folders = FolderRepositories(
        access_changes=edge.access.access_changes,
        directory=replica.directory,
        authorizer=authorizer,
        pulls=pulls,
        reads=replica.reads,
        repositories=edge.writes.repositories,
        repository_rules=edge.checks.repository_rules,
        clock=base.clock,
    )
    cache_space, caches = _wire_caches(edge, authorizer, pulls, folders)
    runner = MirrorRunner(
        access_changes=edge.access.access_changes,
        caches=caches,
        core=base.core,
        folders=folders,
        authorizer=authorizer,
        pulls=pulls,
        reads=replica.reads,
        sender=sender,
        clock=base.clock,
        failures=base.failures,
        metrics=base.metrics,
        node=config.node,
    )
    service = _service(edge, authorizer, pulls)
    return MirrorParts(sender, authorizer, pulls, folders, cache_space, caches, runner, service)


def _service(edge: EdgeParts, authorizer: MirrorAuthorizer, pulls: PullRuns) -> MirrorService:
    return MirrorService(
        access_calls=edge.policy.access_calls,
        access_changes=edge.access.access_changes,
        commit_names=edge.checks.commit_names,
        directory=edge.replica.directory,
        guard=edge.access.guard,
        owners=edge.external.owners,
        authorizer=authorizer,
        pulls=pulls,
        retries=edge.writes.retries,
        states=edge.replica.states,
        origins=edge.base.origins,
        stopping=edge.base.stopping,
        config=edge.config.imports,
    )


def _pulls(edge: EdgeParts, imports: ImportParts, authorizer: MirrorAuthorizer) -> PullRuns:
    return PullRuns(
        core=edge.base.core,
        disk=edge.replica.disk,
        lfs_imports=imports.lfs_imports,
        new_repositories=edge.creation.new_repositories,
        authorizer=authorizer,
        push_slots=edge.pools.push_slots,
        reads=edge.replica.reads,
        repository_rules=edge.checks.repository_rules,
        entry_limit=edge.writes.entry_limit,
        rule_checker=edge.checks.rule_checker,
        transactions=edge.writes.transactions,
        verifier=edge.checks.verifier,
        origins=edge.base.origins,
        config=edge.config.imports,
        limits=edge.config.limits,
        node=edge.config.node,
    )


def _wire_caches(
    edge: EdgeParts, authorizer: MirrorAuthorizer, pulls: PullRuns, folders: FolderRepositories
) -> tuple[CacheSpace, Caches]:
    config, base, replica, access = edge.config, edge.base, edge.replica, edge.access
    sessions = ForgeSessions(
        authorizer=authorizer,
        is_visible=edge.creation.new_repositories.is_visible,
        metrics=base.metrics,
        config=config.imports,
        node=config.node,
    )
    eviction = Eviction(folders, sessions, base.clock, base.metrics)
    cache_space = CacheSpace(
        eviction, edge.checks.quotas, access.guard.contexts, base.clock, config.git
    )
    access.logins.ask_forge = ForgeLogins(folders, sessions, cache_space).identify
    fills = CacheFills(folders, pulls, cache_space, base.clock, base.failures)
    caches = Caches(fills, folders, replica.reads, sessions, base.clock, base.metrics)
    replica.reads.sources = Freshness(
        access_changes=access.access_changes,
        caches=caches,
        directory=replica.directory,
        folders=folders,
        authorizer=authorizer,
        reads=replica.reads,
        clock=base.clock,
        stopping=base.stopping,
        metrics=base.metrics,
        config=config.imports,
        node=config.node,
    )
    return cache_space, caches
